"""The default address of the command that ``raftkv deploy`` links on a machine."""

import os
import sys
from pathlib import Path
from unittest import mock

import click
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import client_calls, connection_settings
from raftkv.common.node_urls import DEFAULT_ADDRESSES

SOCKET = "unix:/var/lib/raftkv/control.sock"


@click.command()
@client_calls.cluster_command
def first_url(calls: client_calls.ClusterCalls) -> None:
    click.echo(calls.urls[0], nl=False)


class LinkedCommandTests(SynchronousTestCase):
    """The command was started through the link."""

    def setUp(self) -> None:
        (folder := Path(self.mktemp()).absolute()).mkdir()
        self.link = folder / "link"
        self.link.symlink_to("/opt/raftkv/bin/raftkv")
        self.patch(connection_settings, "_LINK", str(self.link))
        self.patch(sys, "argv", [str(self.link)])
        self.enterContext(mock.patch.dict(os.environ, {"XDG_CONFIG_HOME": str(folder)}, clear=True))

    def url(self, *arguments: str, **variables: str) -> str:
        return CliRunner(env=variables).invoke(first_url, arguments, catch_exceptions=False).output

    def test_default(self) -> None:
        """It is the control socket."""
        self.assertEqual(self.url(), SOCKET)

    def test_other_commands(self) -> None:
        """The full path, and a script of pip in the link's place, keep the usual default."""
        sys.argv = ["/opt/raftkv/bin/raftkv"]
        self.assertEqual(self.url(), DEFAULT_ADDRESSES[0])
        sys.argv = [str(self.link)]
        self.link.unlink()
        self.link.touch()
        self.assertEqual(self.url(), DEFAULT_ADDRESSES[0])

    def test_given_cluster(self) -> None:
        """An address or a source has priority."""
        self.assertEqual(self.url(RAFTKV_ADDRESSES="a:1"), "http://a:1")
        self.patch(client_calls, "_discover", lambda *_, **__: (None, ["http://found:1"]))
        self.assertEqual(self.url("--discover=dns:a"), "http://found:1")

    def test_credentials(self) -> None:
        """A user with a token, a certificate or a stored login does not get the socket's rights."""
        self.assertEqual(self.url(RAFTKV_TOKEN="rkv_1"), DEFAULT_ADDRESSES[0])
        self.assertStartsWith(self.url("--cert", __file__), "https://127.0.0.1")
        connection_settings.store_token(DEFAULT_ADDRESSES, "rkv_1")
        self.assertEqual(self.url(), DEFAULT_ADDRESSES[0])
