"""A secret that is given in the place of its file's path is refused, and is not in the error."""

import base64
import json
import os
import traceback
from contextlib import chdir
from pathlib import Path
from unittest import mock

import click
from click.testing import CliRunner
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv import tap
from raftkv.cli import main
from raftkv.client import Discovery, Unauthenticated, aio, deferred, native, sync
from raftkv.client.api.environment import client_keywords
from raftkv.config import load_config, parse_config
from raftkv.config.config_file import PATH_KEYS
from raftkv.errors import ConfigurationError
from tests import marks
from tests.unit.cli.command_tree import commands

TIER = marks.long

MARK = "abcdef12"
KEY = f"{MARK}/{MARK:A<34}="
PEM = f"-----BEGIN PRIVATE KEY-----\n{KEY}\n-----END PRIVATE KEY-----\n"
ENCODED = base64.b64encode(PEM.encode()).decode()
#: No file has such a name.
CERTAIN = (
    *(PEM, PEM.replace("\n", "\\n"), PEM.replace("\n", " "), ENCODED),
    *(f"rkv_{MARK:A<43}", f"k1 {KEY}", f"k1 {MARK * 8}\n", f"# the keys\nk1 {KEY}"),
)
#: A new file may have such a name, but a missing one with credentials hardly has.
LIKELY = (
    *(f"ann:{MARK}/x", f"{MARK}-0000-4000-8000-000000000000", f'{{"users": "{MARK}"}}'),
    *(KEY, MARK * 8, f"k1 {KEY[:-1]}"),
)
PASSWORD = MARK  #: any word
CREATED_KEYS = ("controlSocket", "raft.dataDir", "raft.archiveDir", "audit.file")
NODE = {"raft.nodeID": "n", "raft.dataDir": "data", "discovery.source": "etcd:http://127.0.0.1:1/p"}


class SecretTestCase(SynchronousTestCase):
    def setUp(self):
        folder = Path(self.mktemp())
        folder.mkdir()
        self.enterContext(chdir(folder))
        self.enterContext(mock.patch.dict(os.environ, {"RAFTKV_ADDRESSES": "unix:none"}, clear=True))

    def assert_hidden(self, text, where):
        self.assertNotIn(MARK, text, where)
        self.assertNotIn(ENCODED[30:50], text, where)
        self.assertIn("not its content", text, where)

    def assert_refused(self, kind, function, /, *arguments, **keywords):
        """Check the whole traceback, as a log has it."""
        error = self.assertRaises(kind, function, *arguments, **keywords)
        self.assert_hidden("".join(traceback.format_exception(error)), (function, arguments, keywords))


class CommandTests(SecretTestCase):
    def test_every_path(self):
        """Each parameter for a file or folder refuses a secret."""
        for words, command in commands():
            for parameter in command.params:
                if isinstance(parameter.type, click.Path | click.File):
                    for secret in CERTAIN:
                        context = click.Context(command)
                        error = self.assertRaises(click.BadParameter, parameter.type, secret, parameter, context)
                        self.assert_hidden(error.format_message(), (words, parameter.name))

    def test_credentials(self):
        """The options and variables for credentials also refuse a password, Consul's token, and a bare key."""
        for secret in (*CERTAIN, *LIKELY, PASSWORD):
            for line in (
                "get a --token-file",
                "get a --json --key",
                "mirror --from a --to b --from-auth",
                "snapshot status backup --key-file",
                "keys add --",
                "keys use k1 --",
            ):
                self.assert_hidden(CliRunner().invoke(main, [*line.split(), secret]).output, line)
            for name in ("KEY", "TOKEN_FILE"):
                self.assert_hidden(CliRunner().invoke(main, "get a", env={f"RAFTKV_{name}": secret}).output, name)

    def test_files_of_a_source(self):
        """The error about a source's token file does not quote it."""
        for secret in (*CERTAIN, *LIKELY, PASSWORD):
            variables = {"RAFTKV_DISCOVER_TOKEN_FILE": secret}
            output = CliRunner().invoke(main, "get a --discover etcd:https://127.0.0.1:1/p", env=variables).output
            self.assertRegex(output, "token.file")
            self.assertNotIn(MARK, output)

    def test_arguments(self):
        """A private key as an argument is not quoted as an unknown option, nor a token as the name of a node."""
        for line in ("keys add", "config check", "import --json", "certs create", "certs create --"):
            self.assert_hidden(CliRunner().invoke(main, [*line.split(), PEM]).output, line)

    def test_extra_argument(self):
        """An extra argument, such as a password, is named by its position."""
        for line, last in (("login alice", "USER"), ("login alice --json x", "USER"), ("set sum file", "VALUE")):
            output = CliRunner().invoke(main, [*line.split(), PASSWORD]).output
            self.assertNotIn(MARK, output)
            self.assertIn(f"unexpected argument after {last}", output)

    def test_unusual_names(self):
        """A file that exists may have any name, and a new one may have a colon or be a digest."""
        for name in ("keys-12:30", MARK * 8):
            self.assertEqual(CliRunner().invoke(main, ["keys", "create", name]).exit_code, 0)
            self.assertEqual(CliRunner().invoke(main, ["keys", "add", name]).exit_code, 0)

    def test_long_names(self):
        """A new file's name may begin like a token, or have a space and the length of a key."""
        Path("Team keys/production").mkdir(parents=True)
        for name in ("rkv_production_cluster_eu-west-1_2027-01-04_120000.keys", f"Team keys/production/{'a' * 27}"):
            self.assertEqual(CliRunner().invoke(main, ["keys", "create", name]).exit_code, 0, name)

    def test_missing_file(self):
        """The error names the path of a file that has no secret."""
        for path in ("tls.key", "/run/rkv_token", "rkv_tls/a.key", "C:\\certs\\tls.key", "my certs/a:b.key", "a" * 43):
            self.assertIn(repr(path), CliRunner().invoke(main, ["get", "a", "--ca", path]).output)


class ClientTests(SecretTestCase):
    def test_tls(self):
        """Each client refuses the content of a key or certificate, as text and as bytes."""
        for secret in (*CERTAIN, PEM.encode()):
            for files in ({"ca": secret}, {"cert": secret}, {"cert": "tls.crt", "key": secret}):
                Path("tls.crt").touch()
                self.assert_refused(ValueError, sync.KVClient, "https://127.0.0.1:1", **files)
                self.assert_refused(ValueError, aio.KVClient, "https://127.0.0.1:1", **files)
                self.assert_refused(ValueError, deferred.KVClient, "https://127.0.0.1:1", reactor=Clock(), **files)
                self.assert_refused(ValueError, native.NativeClient, "127.0.0.1:1", reactor=Clock(), **files)

    def test_key(self):
        """A key whose file does not exist is not quoted."""
        Path("tls.crt").touch()
        for secret in (*LIKELY, PASSWORD):
            self.assert_refused(ValueError, sync.KVClient, "https://127.0.0.1:1", cert="tls.crt", key=secret)

    def test_discovery(self):
        """A source of addresses refuses the content of its files."""
        for secret in CERTAIN:
            for name in ("token_file", "ca", "cert", "key"):
                self.assert_refused(ValueError, Discovery, "etcd:https://127.0.0.1:1/p", **{"cert": "c", name: secret})

    def test_token_file(self):
        """The variable for a token's file fails at the first request."""
        for secret in (*CERTAIN, *LIKELY, PASSWORD):
            self.assert_refused(Unauthenticated, client_keywords({"RAFTKV_TOKEN_FILE": secret}, {})["token"])


class ConfigurationTests(SecretTestCase):
    def test_every_path(self):
        """Each setting for a path refuses a secret, in the file and in a variable."""
        for key in PATH_KEYS:
            for secret in CERTAIN if key in CREATED_KEYS else (*CERTAIN, *LIKELY):
                os.environ["SECRET"] = secret
                for value in (secret, "${SECRET}"):
                    self.assert_refused(ConfigurationError, parse_config, json.dumps({**NODE, key: value}), "n.yaml")

    def test_section(self):
        """A key in the place of its section is not quoted."""
        text = json.dumps({**NODE, "encryption": f"k1 {KEY}"})
        self.assertNotIn(MARK, str(self.assertRaises(ConfigurationError, parse_config, text, "n.yaml")))

    def test_unusual_names(self):
        """A path that the node creates may have a colon or be a digest."""
        for name in ("node:1", MARK * 8):
            self.assertEqual(parse_config(json.dumps({**NODE, "raft.dataDir": name}), "n.yaml").data_dir, name)

    def test_command_line(self):
        """The options of twistd, and a program that embeds a node, refuse a secret too."""
        self.patch(tap, "install_reactor", lambda: None)
        self.assert_refused(ConfigurationError, load_config, PEM)
        for option in ("--config", "--data-dir", "--tls-dir"):
            self.assert_refused(SystemExit, tap.Options().parseOptions, ["--data-dir=data", f"{option}={PEM}"])
