"""Addresses, tokens and stored logins."""

import os
from pathlib import Path
from unittest import mock

from click import UsageError, command
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.bench.load import Load
from raftkv.cli.client_calls import ClusterCalls, cluster_command, node_urls, take_calls
from raftkv.cli.connection_settings import store_token, stored_token, take_settings
from raftkv.client.routing.discovered_route import client_source


class ConnectionSettingsTests(SynchronousTestCase):
    """What a command would send, and to which address."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.enterContext(mock.patch.dict(os.environ, {"XDG_CONFIG_HOME": str(self.folder), "RAFTKV_TOKEN": ""}))

    def test_scheme(self) -> None:
        """With a CA, addresses without a scheme use TLS."""
        calls = take_calls({"addresses": ["a,unix:81", "http://c:1", "unix:///d"], "ca_file": "ca.crt", "timeout": 1})
        self.assertEqual(calls.urls, ("https://a:8080", "https://unix:81", "http://c:1", "unix:/d"))

    def test_empty_address(self) -> None:
        """An empty ``-a`` is an error, so that a script does not use the wrong cluster. An empty variable is unset."""
        show = command("show")(cluster_command(lambda calls: print(calls.has_default_urls)))
        for empty in ("", " ", ","):
            self.assertIn("-a is empty", CliRunner().invoke(show, ["-a", empty]).output)
        self.assertEqual(CliRunner().invoke(show, env={"RAFTKV_ADDRESSES": ""}).output, "True\n")

    def test_stored_login(self) -> None:
        """A login is private, and never used for another address, or without TLS."""
        store_token(["https://a:1", "https://b:1"], "rkv_1")
        store_token(["https://c:1"], "rkv_2")
        self.assertEqual((self.folder / "raftkv/logins.json").stat().st_mode & 0o777, 0o600)
        self.assertEqual(stored_token(["https://b:1"]), "rkv_1")
        for urls in (["http://a:1"], ["https://a:1", "https://c:1"], ["https://a:1", "https://d:1"]):
            self.assertIsNone(stored_token(urls))
        store_token(["https://a:1"], None)
        self.assertEqual([stored_token(["https://b:1"]), stored_token(["https://c:1"])], [None, "rkv_2"])

    def test_localhost(self) -> None:
        """A login for 127.0.0.1 is one for localhost, with the same scheme and port."""
        store_token(["http://127.0.0.1:8080"], "rkv_1")
        found = [stored_token([f"http://{host}"]) for host in ("localhost:8080", "localhost:1", "localhost.a:8080")]
        self.assertEqual(found, ["rkv_1", None, None])

    def test_login_is_not_inherited(self) -> None:
        """A child program does not get the token of a login, since its commands would send it to any address."""
        for source in (None, client_source("dns:kv.example", has_tls=False, ca=None)):
            calls = ClusterCalls(["http://a"], take_settings({}), timeout_seconds=1, patience_seconds=0, source=source)
            store_token(calls.login_names, "rkv_1")
            self.assertEqual((calls.settings.token, calls.variables()["RAFTKV_TOKEN"]), ("rkv_1", ""))

    def test_renewed_login(self) -> None:
        """The client of a running command gets the token of a later login."""
        calls = ClusterCalls(["http://a"], take_settings({}), timeout_seconds=1, patience_seconds=0)
        store_token(calls.login_names, "rkv_1")
        token = calls.settings.keywords(calls.urls)["token"]
        store_token(calls.login_names, "rkv_2")
        self.assertEqual(token(), "rkv_2")

    def test_renewed_token_file(self) -> None:
        """The client of a running command, and its child program, read the token file again. A missing one is named."""
        path = self.folder.absolute() / "token"
        self.assertIn("--token-file", str(self.assertRaises(UsageError, take_settings, {"token_file": str(path)})))
        self.folder.mkdir()
        path.write_text("rkv_1")
        settings = take_settings({"token_file": str(path)})
        token = settings.keywords([])["token"]
        path.write_text("rkv_2\n")
        self.assertEqual((token(), settings.variables()["RAFTKV_TOKEN_FILE"]), ("rkv_2", ""))

    def test_secrets_are_not_shown(self) -> None:
        """B71: a secret is neither in an error nor in the arguments of a load generator."""
        os.environ["RAFTKV_TOKEN"] = "canary\nsecond line"
        for shown in (
            self.assertRaises(UsageError, take_settings, {}),
            self.assertRaises(UsageError, take_settings, {"token_file": "rkv_canary"}),
            self.assertRaises(UsageError, node_urls, ["https://alice:canary@a:1"]),
            Load(generator="closed", protocol="rpc", addresses=(), token="canary").to_json(),
        ):
            self.assertNotIn("canary", str(shown))
