"""A secret reaches an address without a scheme only over TLS, and an error quotes no secret in an address."""

import contextlib
import json
import os
import socket
import traceback
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from unittest import mock

from click.testing import CliRunner
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.client_calls import take_calls
from raftkv.cli.connection_settings import store_token
from raftkv.client import RaftKVError, native, sync
from raftkv.client.api.environment import client_keywords
from raftkv.client.routing import discovered_route
from raftkv.common.discovery.source_model import SourceFailed
from raftkv.config import parse_config
from raftkv.config.settings_table import SETTINGS
from raftkv.errors import ConfigurationError

SECRET = "hunter2"
SOURCE = "consul:http://127.0.0.1:1/kv"
HANDSHAKE = b"\x16\x03"


class AddressTestCase(SynchronousTestCase):
    def setUp(self):
        folder = Path(self.mktemp()).resolve()
        folder.mkdir()
        self.enterContext(contextlib.chdir(folder))
        self.enterContext(mock.patch.dict(os.environ, {"XDG_CONFIG_HOME": str(folder)}, clear=True))

    def list_in_source(self, *addresses):
        """Let each source return these addresses; return a list that receives the access of each use."""
        uses = []

        def open_source(name, access):
            uses.append(access)
            return SimpleNamespace(addresses=lambda port, default_port: addresses)

        self.patch(discovered_route, "open_source", open_source)
        return uses


class WireTests(AddressTestCase):
    """What a listener receives first. It answers in plain text, like a node without TLS."""

    def setUp(self):
        super().setUp()
        self.received = []
        server = socket.create_server(("127.0.0.1", 0))
        self.loopback = f"127.0.0.1:{server.getsockname()[1]}"
        self.remote = self.loopback.replace(".0.0", "")  # only the resolver knows that 127.1 is this machine
        thread = Thread(target=self.serve, args=(server,), daemon=True)
        thread.start()
        self.addCleanup(self.stop, server, thread)

    def serve(self, server):
        while (connection := server.accept()[0]) and self.received is not None:
            with connection, contextlib.suppress(OSError):
                if data := connection.recv(65536):
                    self.received.append(data)
                    connection.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        connection.close()

    def stop(self, server, thread):
        self.received = None
        with server, socket.create_connection(server.getsockname()):
            thread.join(30)

    def run_command(self, line, **variables):
        return CliRunner().invoke(main, f"{line} --timeout 0.3", env=variables, input=SECRET).output

    def read_with(self, client):
        with client:
            return str(self.assertRaises(RaftKVError, client.get, "a", timeout=2))

    def assert_only_tls(self):
        self.assertEqual({data[:2] for data in self.received}, {HANDSHAKE})

    def test_token(self):
        """The command sends a token only over TLS, and names the remedy for a cluster without it."""
        output = self.run_command(f"get a -a {self.remote}", RAFTKV_TOKEN=SECRET)
        self.assert_only_tls()
        self.assertIn("write http://", output)

    def test_login(self):
        """So it does a password."""
        self.run_command(f"login ann -a {self.remote}")
        self.assert_only_tls()

    def test_mirror(self):
        """So does the mirror."""
        Path("auth").write_text(f"ann:{SECRET}")
        CliRunner().invoke(main, f"mirror --check --from {self.remote} --from-auth auth --to {self.loopback}")
        self.assert_only_tls()

    def test_from_env(self):
        """So does a client of the variables, which names the remedy too."""
        os.environ.update(RAFTKV_ADDRESSES=self.remote, RAFTKV_TOKEN=SECRET)
        message = self.read_with(sync.KVClient.from_env())
        self.assert_only_tls()
        self.assertIn("http://", message)

    def test_discovery(self):
        """The addresses of a source have no scheme either."""
        self.list_in_source(self.remote)
        self.run_command(f"get a --discover {SOURCE}", RAFTKV_TOKEN=SECRET)
        self.run_command(f"login ann --discover {SOURCE}")
        self.read_with(sync.KVClient(discover=SOURCE, token=SECRET))
        self.assert_only_tls()

    def test_plain_text(self):
        """The loopback, ``http://`` and ``http+`` get the token without TLS."""
        self.list_in_source(self.remote)
        for option in (f"-a {self.loopback}", f"-a http://{self.remote}", f"--discover http+{SOURCE}"):
            self.received.clear()
            self.run_command(f"get a {option} --json", RAFTKV_TOKEN=SECRET)
            self.assertIn(SECRET.encode(), b"".join(self.received), option)


class SchemeTests(AddressTestCase):
    def calls(self, *addresses, **options):
        return take_calls({"addresses": addresses, "timeout": 1, **options})

    def test_loopback(self):
        """Only the loopback gets a secret in plain text; not a name that begins like it."""
        os.environ["RAFTKV_TOKEN"] = SECRET
        for scheme, hosts in (
            ("http", ("LOCALHOST", "127.0.0.2", "[::1]")),
            ("https", ("localhost.example", "127.0.0.1.example", "[::2]", "10.0.0.1")),
        ):
            for host in hosts:
                self.assertEqual(self.calls(host).urls, (f"{scheme}://{host}:8080",))

    def test_keywords(self):
        """A secret among the keywords of ``from_env`` counts like one in a variable."""
        variables = {"RAFTKV_ADDRESSES": "kv1"}
        self.assertEqual(client_keywords(variables, {})["addresses"], ["http://kv1:8080"])
        for given in ({"token": SECRET}, {"user": "ann", "password": SECRET}):
            self.assertEqual(client_keywords(variables, given)["addresses"], ["https://kv1:8080"])
        self.assertEqual(client_keywords(variables | {"RAFTKV_TOKEN_FILE": "t"}, {})["addresses"], ["https://kv1:8080"])

    def test_stored_login(self):
        """A login is found for the address with which it was made."""
        store_token(["https://kv1:8080"], SECRET)
        self.assertEqual(self.calls("kv1").urls, ("https://kv1:8080",))
        self.assertEqual(self.calls("kv1").settings.token, SECRET)
        self.assertEqual(self.calls("kv2").urls, ("http://kv2:8080",))

    def test_plain_login(self):
        """A login without TLS needs ``http://`` each time."""
        store_token(["http://kv1:8080"], SECRET)
        self.assertEqual(self.calls("kv1").urls, ("https://kv1:8080",))
        self.assertEqual(self.calls("http://kv1:8080").settings.token, SECRET)

    def test_login_of_a_source(self):
        """With a login and no CA, a source's nodes use TLS, and DNS cannot name a host of another domain."""
        uses = self.list_in_source("kv1:8080")
        store_token([SOURCE], SECRET)
        self.assertEqual(self.calls(discover=SOURCE).urls, ("https://kv1:8080",))
        self.assertTrue(uses[-1].stays_in_domain)

    def test_source_of_the_loopback(self):
        """A source's nodes on this machine need no TLS."""
        self.list_in_source("127.0.0.1:1")
        os.environ["RAFTKV_TOKEN"] = SECRET
        self.assertEqual(self.calls(discover=SOURCE).urls, ("http://127.0.0.1:1",))

    def test_child(self):
        """A child program with its own token uses plain text only if the user has written that."""
        variables = self.calls("kv1", "http://kv2:8080").variables() | {"RAFTKV_TOKEN": SECRET}
        self.assertEqual(client_keywords(variables, {})["addresses"], ["https://kv1:8080", "http://kv2:8080"])

    def test_native_client(self):
        """The client of the RPC port follows the same rule, unless it has ``tls=False``."""
        uses_tls = []
        make = native.client._make_pipeline
        self.patch(native.client, "_make_pipeline", lambda *a, **k: (uses_tls.append(bool(k["tls"])), make(*a, **k))[1])
        for address, keywords in (("kv1:1", {}), ("kv1:1", {"tls": False}), ("127.0.0.1:1", {})):
            native.NativeClient(address, token=SECRET, reactor=MemoryReactorClock(), **keywords).close()
        self.assertEqual(uses_tls, [True, False, False])

    def test_source_of_a_native_client(self):
        """It cannot change to TLS after a lookup, so it refuses other machines."""
        self.list_in_source("kv1:1")
        source = discovered_route.client_source(SOURCE, has_tls=False, ca=None).with_secret()
        self.assertIn(f"https+{SOURCE}", str(self.assertRaises(SourceFailed, source.looking_up("rpc"))))


class ErrorTests(AddressTestCase):
    ADDRESSES = (
        *(
            f"{scheme}ann:{SECRET}{rest}@kv1:8081"
            for scheme in ("", "http://")
            for rest in ("", ",x", " x", "?x", "/x")
        ),
        *(f"http://kv1:8500/{path}?token={token}" for path in ("kv", "ns/a") for token in (SECRET, f"a@{SECRET}")),
    )

    def assert_hidden(self, kind, function, /, *arguments, **keywords):
        error = self.assertRaises(kind, function, *arguments, **keywords)
        self.assertNotIn(SECRET, "".join(traceback.format_exception(error)))

    def test_clients(self):
        """No client quotes a password or a query."""
        for address in self.ADDRESSES:
            self.assert_hidden(ValueError, sync.KVClient, address)
            self.assert_hidden(ValueError, native.NativeClient, address, reactor=Clock())
            os.environ["RAFTKV_ADDRESSES"] = address
            self.assert_hidden(ValueError, sync.KVClient.from_env)

    def test_commands(self):
        """No command does."""
        for address in self.ADDRESSES:
            for done in (
                CliRunner().invoke(main, ["get", "a", "-a", address]),
                CliRunner().invoke(main, ["get", "a"], env={"RAFTKV_ADDRESSES": address}),
                CliRunner().invoke(main, ["mirror", "--from", address, "--to", "127.0.0.1:1"]),
            ):
                self.assertEqual(done.exit_code, 2, done.output)
                self.assertNotIn(SECRET, done.output)

    def test_settings(self):
        """No setting does, whether it takes a text, a list or a map."""
        for setting in SETTINGS:
            for address in (self.ADDRESSES[0], self.ADDRESSES[6], f"consul:{self.ADDRESSES[-4]}"):
                for value in (address, [address], {"n": address}):
                    try:
                        parse_config(
                            json.dumps({"raft.nodeID": "n", "raft.dataDir": "d", setting.key: value}), "n.yaml"
                        )
                    except ConfigurationError as error:
                        self.assertNotIn(SECRET, str(error))

    def test_socket(self):
        """The path of a socket may have an at sign."""
        self.assertEqual(take_calls({"addresses": ["unix:/run/kv@1/s"], "timeout": 1}).urls, ("unix:/run/kv@1/s",))
