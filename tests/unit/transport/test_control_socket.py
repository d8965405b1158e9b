"""The control socket, on the real reactor."""

import os
import shutil
import socket
import tempfile
from pathlib import Path
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.threads import deferToThread
from twisted.logger import capturedLogs
from twisted.trial.unittest import SkipTest, TestCase

from raftkv.transport.connection_facts import facts_of
from raftkv.transport.control_socket import ControlSocket
from raftkv.transport.sending import limit_silence, set_up_socket


class Greeting(Protocol):
    """Sets up its socket like an HTTP connection, and says whether it is the control socket."""

    transport: Any

    def connectionMade(self) -> None:
        set_up_socket(self.transport)
        limit_silence(self.transport, is_limited=False)
        self.transport.write(b"control" if facts_of(self.transport).is_control else b"other")
        self.transport.loseConnection()


class ControlSocketTests(TestCase):
    """A socket in a folder with a short path."""

    def setUp(self) -> None:
        self.path = Path(tempfile.mkdtemp(), "control.sock")
        self.addCleanup(shutil.rmtree, self.path.parent)

    def start(self, path: Path) -> ControlSocket:
        """Return a started service."""
        from twisted.internet import reactor

        service = ControlSocket(str(path), site=Factory.forProtocol(Greeting), reactor=reactor)
        service.startService()
        self.addCleanup(service.stopService)
        return service

    async def greeting(self, user: int | None = None) -> bytes:
        """Connect as a user, and return all that is received."""
        own = os.geteuid()
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(30)
            os.seteuid(own if user is None else user)
            try:
                client.connect(str(self.path))
            finally:
                os.seteuid(own)
            return await deferToThread(client.recv, 100, socket.MSG_WAITALL)

    async def test_life(self) -> None:
        """It replaces the socket of a killed node, is private, and is removed at the stop."""
        with socket.socket(socket.AF_UNIX) as abandoned:
            abandoned.bind(str(self.path))
        service = self.start(self.path)
        self.assertEqual((await self.greeting(), self.path.stat().st_mode & 0o777), (b"control", 0o600))
        await maybeDeferred(service.stopService)
        self.assertFalse(self.path.exists())

    async def test_other_user(self) -> None:
        """Another user is refused, even if the mode of the file lets it connect."""
        if os.geteuid() != 0:
            raise SkipTest("only root can connect as another user")
        self.start(self.path)
        self.path.parent.chmod(0o711)
        self.path.chmod(0o666)
        self.assertEqual(await self.greeting(65534), b"")

    async def test_unusable_paths(self) -> None:
        """A path that is too long or taken is a warning; the other node's socket and a plain file are kept."""
        self.start(self.path)
        file = self.path.with_name("file")
        file.write_text("kept")
        for path in (self.path, file, self.path.with_name("x" * 120), self.path.with_name("missing") / "x"):
            with capturedLogs() as events:
                self.start(path).stopService()
            self.assertEqual([event["setting"] for event in events if "setting" in event], ["controlSocket"])
        self.assertEqual((await self.greeting(), file.read_text()), (b"control", "kept"))
