"""Notices a lost or replaced key file while the node still has its keys in memory, and so can save its data."""

import os
from typing import Final

from twisted.application.service import Service
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from raftkv.errors import ConfigurationError
from raftkv.persistence.key_file import load_keys
from raftkv.persistence.node_keyring import NodeKeyring

CHECK_SECONDS: Final = 2.0  #: between two looks at the file; a problem counts when two of them have seen it


class KeyFileWatch(Service):
    """Checks whether the file of the running keys would be accepted by a start. It puts no key in force."""

    _log = Logger()

    def __init__(self, keyring: NodeKeyring, clock: IReactorTime) -> None:
        self._loop = LoopingCall(self._check)  # importing TimerService would take 20 ms of each start
        self._loop.clock = clock
        self._keyring = keyring
        self._seen = self._problem = ""

    def startService(self) -> None:
        super().startService()
        self._loop.start(CHECK_SECONDS)

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return ["key_file"] if self._problem else []

    def _check(self) -> None:
        before, self._seen = self._seen, self._find_problem()
        if not self._seen:
            self._problem = ""
        elif self._seen == before != self._problem:  # else the file may be half copied
            self._problem = self._seen
            self._log.warn("{reason}; the next start would fail", reason=self._problem, alarm="key_file")

    def _find_problem(self) -> str:
        path = self._keyring.keys.path
        if not path or (os.path.exists(path) and not os.path.isfile(path)):  # a pipe can be read only once
            return ""
        try:
            self._keyring.prepare(load_keys(path))
        except ConfigurationError as error:
            return str(error)
        return ""
