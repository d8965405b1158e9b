"""Reports the state of the node to systemd, for units with ``Type=notify``.

The protocol is that of ``sd_notify(3)``: datagrams to the socket that the environment names.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from raftkv.interfaces import INode

_INTERVAL_SECONDS: Final = 0.5


class SystemdNotifier(Service):
    """Sends ``READY=1`` when the node is ready for the first time, and then its role, the watchdog and the stop.

    Without ``NOTIFY_SOCKET`` in the environment, it does nothing.

    :param reactor: the real reactor.
    :ivar node: the node to report, which changes when a node has found its cluster.
    """

    _log = Logger()
    name = "systemd"

    def __init__(self, reactor: Any, environment: Mapping[str, str] = os.environ) -> None:
        self.node: INode | None = None
        self._reactor = reactor
        self._environment = environment
        self._is_ready = False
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
        status = _describe(self.node.status(), "" if is_ready else reason)
        lines = [*self._watchdog]
        if is_ready and not self._is_ready:
            lines.append("READY=1")
        if status != self._status:
            lines.append(f"STATUS={status}")
        if lines and self._send(*lines):
            self._is_ready = self._is_ready or is_ready
            self._status = status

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
