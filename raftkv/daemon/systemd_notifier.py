"""Reports the state of the node to systemd, for units with ``Type=notify``.

The protocol is that of ``sd_notify(3)``: datagrams to the socket that the environment names.
"""

import math
import os
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from raftkv.interfaces import INode

_INTERVAL_SECONDS: Final = 0.5
_PATIENCE_SECONDS: Final = 20.0  # the manual promises 30, which leaves time for the start of the process
_SERVED_FILE: Final = "served"  # in the unit's runtime directory; empty until the node has served in this boot


class SystemdNotifier(Service):
    """Sends ``READY=1`` when the node is ready for the first time, and then its role, the watchdog and the stop.

    A first start or a boot must not depend on other machines, so a node that has not served since the boot also sends
    ``READY=1`` after a limited wait. Any other start may be part of a rolling restart, which must not continue.

    Without ``NOTIFY_SOCKET`` in the environment, it does nothing.

    :param reactor: the real reactor.
    :ivar node: the node to report, which changes when a node has found its cluster.
    :ivar is_loading: returns whether the node is reading a snapshot.
    """

    _log = Logger()
    name = "systemd"

    def __init__(self, reactor: Any, environment: Mapping[str, str] = os.environ) -> None:
        self.node: INode | None = None
        self.is_loading: Callable[[], bool] = lambda: False
        self._reactor = reactor
        self._environment = environment
        self._is_started = False
        self._has_served = False
        self._deadline = math.inf
        self._applied_index = 0
        self._status = ""
        self._has_failed = False
        self._watchdog: tuple[str, ...] = ()
        self._loop = LoopingCall(self._report)
        self._loop.clock = reactor

    def startService(self) -> None:
        super().startService()
        if not self._environment.get("NOTIFY_SOCKET"):
            return
        is_watched = "WATCHDOG_USEC" in self._environment
        is_for_us = self._environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        self._watchdog = ("WATCHDOG=1",) if is_watched and is_for_us else ()
        self._deadline = self._reactor.seconds() + _PATIENCE_SECONDS if self._note("") == 0 else math.inf
        self._reactor.addSystemEventTrigger("before", "shutdown", self._stop)
        self._loop.start(_INTERVAL_SECONDS, now=False)  # the node starts after this service

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()

    def _stop(self) -> None:
        """Report the stop. From then on, systemd expects no watchdog messages."""
        if self._loop.running:
            self._loop.stop()
            self._send("STOPPING=1", "STATUS=stopping")

    def _report(self) -> None:
        if self.node is None:
            return
        is_ready, reason = self.node.is_ready()
        if is_ready and not self._has_served:
            self._has_served = True
            self._note("yes\n")
        facts = self.node.status()
        is_started = self._is_started or is_ready or self._has_waited_enough(facts)
        status = _describe(facts, "" if is_ready else reason)
        lines = [*self._watchdog]
        if is_started and not self._is_started:
            lines.append("READY=1")
        if status != self._status:
            lines.append(f"STATUS={status}")
        if lines and self._send(*lines):
            self._is_started = is_started
            self._status = status

    def _has_waited_enough(self, status: Mapping[str, Any]) -> bool:
        """Return whether the limited wait is over. Units that are ordered after this one wait for its own work."""
        before, self._applied_index = self._applied_index, status["applied_index"]
        is_busy = self.is_loading() or before < self._applied_index < status["commit_index"]
        return not is_busy and bool(self._reactor.seconds() >= self._deadline)

    def _note(self, text: str) -> int | None:
        """Append to the file that shows whether the node has served; return its size, or ``None`` without one."""
        if not (folder := self._environment.get("RUNTIME_DIRECTORY", "").partition(":")[0]):
            return None
        path = Path(folder, _SERVED_FILE)
        try:
            with path.open("a") as file:
                file.write(text)
                return file.tell()
        except OSError as error:
            self._log.warn("{path} cannot be written: {reason}", path=str(path), reason=error.strerror)
            return None

    def _send(self, *lines: str) -> bool:
        """Send a datagram; return whether it was accepted."""
        address = self._environment["NOTIFY_SOCKET"]
        if address.startswith("@"):  # in the abstract namespace
            address = "\0" + address[1:]
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto("\n".join(lines).encode(), address)
        except OSError as error:
            if not self._has_failed:
                self._log.warn("systemd cannot be notified: {reason}", reason=error)
            self._has_failed = True
            return False
        return True


def _describe(status: Mapping[str, Any], reason: str) -> str:
    role, term, leader = status["role"], status["term"], status["leader"]
    follows = f", {leader} leads" if leader not in (None, status["node_id"]) else ""
    return f"{role} in term {term}{follows}" + (f"; not ready: {reason}" if reason else "")
