"""Raises an alarm if some members encrypt their files, and others do not.

The encrypted members ask, so a cluster without encryption sends nothing, and a member of an older release is found too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import RaftKVError
from raftkv.persistence.key_file import NO_KEY
from raftkv.persistence.node_keyring import NodeKeyring

EXPECT_ENCRYPTION: Final = "expect_encryption"  #: name of the call that notifies an unencrypted member
CHECK_SECONDS: Final = 10.0
GRACE_SECONDS: Final = 60.0  #: for turning encryption on or off node by node
_NOTICE_SECONDS: Final = 2.5 * CHECK_SECONDS  # so long a notification counts
_ALARM: Final = "unencrypted_member"
_UNSUPPORTED: Final = {"active": NO_KEY, "in_use": ()}  # for the status of a release without encryption


def _is_encrypted(keys: Mapping[str, Any]) -> bool:
    return NO_KEY not in (keys["active"], *keys["in_use"])


class UnencryptedMembers:
    """A participant of the driver.

    :param peers: returns the RPC address of each other member, if it is known.
    :param call: sends a call to an address.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        keyring: NodeKeyring,
        peers: Callable[[], Mapping[str, str]],
        call: Callable[[str, str, dict[str, Any]], Deferred[Any]],
        seconds: Callable[[], float],
    ) -> None:
        self._keyring = keyring
        self._peers = peers
        self._call = call
        self._seconds = seconds
        self._next_check_seconds = seconds() + CHECK_SECONDS
        self._since_seconds: dict[str, float] = {}  # by unencrypted peer
        self._overdue: set[str] = set()
        self._notice_end_seconds = seconds()

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        is_notified = self._seconds() < self._notice_end_seconds
        return [_ALARM] if (self._overdue if _is_encrypted(self._keyring.status()) else is_notified) else []

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {EXPECT_ENCRYPTION: self._notified}

    def tick(self) -> None:
        """Ask the peers if that is due. One that does not answer keeps its last result."""
        if self._seconds() < self._next_check_seconds:
            return
        self._next_check_seconds = self._seconds() + CHECK_SECONDS
        peers = self._peers() if _is_encrypted(self._keyring.status()) else {}
        for name in self._since_seconds.keys() - peers.keys():
            self._forget(name)
        for name, address in peers.items():
            asked = self._call(address, "status", {}).addCallback(self._answered, name, address)
            asked.addErrback(Failure.trap, RaftKVError)  # the peer is down, or its release lacks the notification

    def _answered(self, status: Mapping[str, Any], name: str, address: str) -> Deferred[Any] | None:
        keys, now = status.get("encryption", _UNSUPPORTED), self._seconds()
        if keys is None:  # it has not read its files yet
            return None
        if _is_encrypted(keys):
            self._forget(name)
        elif now - self._since_seconds.setdefault(name, now) >= GRACE_SECONDS:
            if name not in self._overdue:
                self._overdue.add(name)
                self._log.warn("this node encrypts its files, but {peer} has unencrypted ones", peer=name, alarm=_ALARM)
            return self._call(address, EXPECT_ENCRYPTION, {})
        return None

    def _forget(self, name: str) -> None:
        self._since_seconds.pop(name, None)
        self._overdue.discard(name)

    def _notified(self, document: Mapping[str, Any]) -> None:
        if self._seconds() >= self._notice_end_seconds:
            self._log.warn("other members encrypt their files, but this node has unencrypted ones", alarm=_ALARM)
        self._notice_end_seconds = self._seconds() + _NOTICE_SECONDS
