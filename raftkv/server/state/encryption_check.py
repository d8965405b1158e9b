"""Raises an alarm if only some members encrypt their files, or if their keys differ.

The members with keys ask, so a cluster without encryption sends nothing. It also warns if the log or the engine cannot
change to the active key.
"""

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
GRACE_SECONDS: Final = 60.0  #: for changing the key files node by node
_NOTICE_SECONDS: Final = 2.5 * CHECK_SECONDS  # so long a notification counts
_ALARM: Final = "unencrypted_member"
_KEYS_ALARM: Final = "keys_differ"


def _is_encrypted(keys: Mapping[str, Any]) -> bool:
    return NO_KEY not in (keys["active"], *keys["in_use"])


class EncryptionCheck:
    """A participant of the driver.

    :param peers: returns the RPC address of each other member, if it is known.
    :param call: sends a call to an address.
    """

    _log = Logger()
    only_reports = True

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
        self._lacking_since_seconds: dict[str, float] = {}  # by peer, if it or this node lacks the other's active key
        self._with_other_keys: set[str] = set()
        self._is_delayed = False

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        is_notified = self._seconds() < self._notice_end_seconds
        is_mixed = self._overdue if _is_encrypted(self._keyring.status()) else is_notified
        return [name for name, is_raised in ((_ALARM, is_mixed), (_KEYS_ALARM, self._with_other_keys)) if is_raised]

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {EXPECT_ENCRYPTION: self._notified}

    def tick(self) -> None:
        """Ask the peers if that is due."""
        self._report_delay()
        if self._seconds() < self._next_check_seconds:
            return
        self._next_check_seconds = self._seconds() + CHECK_SECONDS
        peers = self._peers() if self._keyring.keys.by_id else {}
        for name in self._since_seconds.keys() - peers.keys():
            self._forget(name)
        for name in {*self._lacking_since_seconds, *self._with_other_keys} - peers.keys():
            self._forget_keys(name)
        for name, address in peers.items():
            asked = self._call(address, "status", {})
            asked.addCallbacks(self._answered, self._not_answered, callbackArgs=(name, address), errbackArgs=(name,))
            asked.addErrback(Failure.trap, RaftKVError)  # the peer is down

    def _report_delay(self) -> None:
        was_delayed, self._is_delayed = self._is_delayed, self._keyring.is_delayed
        if self._is_delayed and not was_delayed:
            self._log.warn(
                "files keep their old encryption key, or stay unencrypted, until the disk has space for {what}",
                what="two segments of the log" if self._keyring.postponed_key else "a copy of the engine's records",
                alarm="encryption_delayed",
            )

    def _not_answered(self, failure: Failure, name: str) -> Failure:
        """An unencrypted peer stays so while it is down. But its key file may be replaced before it starts."""
        self._forget_keys(name)
        return failure

    def _answered(self, status: Mapping[str, Any], name: str, address: str) -> Deferred[Any] | None:
        if status.get("node_id") != name:  # another member has the address of a former one
            self._forget(name)
            self._forget_keys(name)
            return None
        self._compare_keys(status, name)
        keys, now = status["encryption"], self._seconds()
        if keys is None:  # it has not read its files yet
            return None
        if _is_encrypted(keys) or not _is_encrypted(self._keyring.status()):
            self._forget(name)
        elif now - self._since_seconds.setdefault(name, now) >= GRACE_SECONDS:
            if name not in self._overdue:
                self._overdue.add(name)
                self._log.warn("this node encrypts its files, but {peer} has unencrypted ones", peer=name, alarm=_ALARM)
            return self._call(address, EXPECT_ENCRYPTION, {})
        return None

    def _compare_keys(self, status: Mapping[str, Any], name: str) -> None:
        """No step of a rotation gives one id to two keys, so that raises the alarm at once."""
        ours, theirs, now = self._keyring.keys.check_values(), status.get("key_checks"), self._seconds()
        if not ours or not theirs:
            self._forget_keys(name)
            return
        active = {self._keyring.keys.active, status["encryption"]["active"]} - {NO_KEY}
        common = ours.keys() & theirs.keys()
        if unequal := sorted(key_id for key_id in common if ours[key_id] != theirs[key_id]):
            self._raise_keys_alarm(name, f"they have different keys under the ID {', '.join(unequal)}")
        elif not (lacking := sorted(active - common)):
            self._forget_keys(name)
        elif now - self._lacking_since_seconds.setdefault(name, now) >= GRACE_SECONDS:
            self._raise_keys_alarm(name, f"only one of them has the active key {', '.join(lacking)}")

    def _raise_keys_alarm(self, name: str, reason: str) -> None:
        if name not in self._with_other_keys:
            self._with_other_keys.add(name)
            self._log.warn(
                "the key files of this node and {peer} differ: {reason}", peer=name, reason=reason, alarm=_KEYS_ALARM
            )

    def _forget_keys(self, name: str) -> None:
        self._lacking_since_seconds.pop(name, None)
        self._with_other_keys.discard(name)

    def _forget(self, name: str) -> None:
        self._since_seconds.pop(name, None)
        self._overdue.discard(name)

    def _notified(self, document: Mapping[str, Any]) -> None:
        if self._seconds() >= self._notice_end_seconds:
            self._log.warn("other members encrypt their files, but this node has unencrypted ones", alarm=_ALARM)
        self._notice_end_seconds = self._seconds() + _NOTICE_SECONDS
