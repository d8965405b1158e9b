"""The errors that callers of raftkv can receive.

A failed write may have taken effect if the error is an :class:`OutcomeUnknown`. Each class states once which attributes
it has, and both ports and the clients convert errors by these tables. :class:`ProtocolViolation` closes a connection.
:class:`InvariantViolation` and :class:`StorageError` stop the process.
"""

import sys
from collections.abc import Mapping
from types import UnionType
from typing import ClassVar, Final, Literal

Outcome = Literal["not_applied", "unknown"]

_BRIEF_LENGTH: Final = 80


def brief(value: object) -> str:
    """Return a received value for a message. Its ``repr`` could take 100 MiB, or be nested too deeply for Python."""
    if isinstance(value, (tuple, list, dict)):
        return "a map" if isinstance(value, dict) else "an array"
    if isinstance(value, (str, bytes)) and len(value) > _BRIEF_LENGTH:
        return f"{value[:_BRIEF_LENGTH]!r}…"
    return repr(value)


TO_DO: Final = ". To continue: "  #: between the reason why a node waits for its cluster, and the advice
LOST_MAJORITY_ADVICE: Final = (
    "if the disks of a majority are lost, run raftkv recover on a node that has its data "
    "(the last resort: it can lose writes)"
)
OTHER_HISTORY: Final = "have different histories"  #: in the reason why two members refuse each other
PROCESS_SILENT: Final = "its process does not respond"  #: in the problem with a member that is connected


class RaftKVError(Exception):
    """Base class of the errors that are reported to callers.

    :ivar code: the ``code`` of the error in the HTTP API and on the RPC port.
    :ivar kind: on the RPC port, distinguishes classes with the same code; empty for the most general one.
    :ivar fields: the constructor's arguments in order, which are attributes too, with their types. Without any, the
        constructor takes the message.
    :ivar json_fields: the integers among them that the HTTP API returns beside ``error``.
    :ivar outcome: whether the failed write may have taken effect, or still may; a read is always ``not_applied``.
    :ivar retry_after_seconds: how long to wait before a retry; ``None`` if a retry does not help or need not wait.
    """

    code: ClassVar[str] = "internal"
    kind: ClassVar[str] = ""
    fields: ClassVar[tuple[tuple[str, type | UnionType], ...]] = ()
    json_fields: ClassVar[tuple[str, ...]] = ()
    outcome: Outcome = "not_applied"
    retry_after_seconds: float | None = None

    def json_values(self) -> dict[str, int]:
        """Return the values of :attr:`json_fields`."""
        return {name: getattr(self, name) for name in self.json_fields}


class BadRequest(RaftKVError):
    """The request is malformed; the message names the field, the value and what was expected."""

    code = "bad_request"


class TlsRequired(RaftKVError):
    """The port, or a login from another machine, needs TLS."""

    code = "tls_required"


class Unauthenticated(RaftKVError):
    """The credentials are missing, wrong or expired; the message does not say which."""

    code = "unauthenticated"

    def __str__(self) -> str:
        return super().__str__() or "the credentials are missing, wrong or expired"


class AnonymousRefused(Unauthenticated):
    """The cluster is open, but this node lacks the setting ``auth.anonymous``. Another node may serve the client."""

    kind = "anonymous_refused"


class Forbidden(RaftKVError):
    """The request is not allowed for this user, or from this origin or address.

    :ivar needs: the missing ``right``, with ``namespace`` and ``key``, ``prefix``, or ``start`` and ``end`` if it
        concerns keys; ``None`` if no right would help.
    """

    code = "forbidden"
    needs: dict[str, str] | None = None


class MissingRight(Forbidden):
    """The user lacks the right in ``needs``."""

    kind = "missing_right"
    fields = (("message", str), ("needs", dict))

    def __init__(self, message: str, needs: dict[str, str]) -> None:
        super().__init__(message, needs)
        self.message = message
        self.needs = needs

    def __str__(self) -> str:
        return self.message


class KeyNotFound(RaftKVError):
    """The key does not exist."""

    code = "key_not_found"
    fields = (("key", bytes),)

    def __init__(self, key: bytes) -> None:
        super().__init__(key)
        self.key = key

    def __str__(self) -> str:
        return f"there is no key {self.key.decode('utf-8', 'backslashreplace')!r}"


class NotFound(RaftKVError):
    """The path does not exist, or the member, account or namespace in it."""

    code = "not_found"


class MethodNotAllowed(RaftKVError):
    """The path does not support this method.

    :ivar allowed: the methods that it supports.
    """

    code = "method_not_allowed"
    fields = (("method", str), ("allowed", tuple))

    def __init__(self, method: str, allowed: tuple[str, ...]) -> None:
        super().__init__(method, allowed)
        self.method = method
        self.allowed = allowed

    def __str__(self) -> str:
        return f"{self.method} is not allowed here; allowed: {', '.join(self.allowed)}"


class Conflict(RaftKVError):
    """The request conflicts with the current state, for example with a membership change in progress."""

    code = "conflict"


class OutcomeUnknown(RaftKVError):
    """The write may have taken effect, or still may, for instance because the connection or the leader was lost."""

    code = "unavailable"
    outcome: Outcome = "unknown"

    def __str__(self) -> str:
        return super().__str__() or "the connection was lost after the write was sent; it may have taken effect"


class SequenceTooOld(OutcomeUnknown):
    """The sequence number is older than the responses that are kept for this client."""

    code = "sequence_too_old"

    def __str__(self) -> str:
        return "the sequence number is older than the last 1024 of this client; its response is no longer kept"


class NodeAlone(RaftKVError):
    """The request has the header ``X-Raft-If-Peers``, and the node is a cluster of one."""

    code = "node_alone"

    def __str__(self) -> str:
        return "the node is a cluster of one; compare the histories of your addresses, and omit X-Raft-If-Peers"


class SequenceReused(RaftKVError):
    """The sequence number was used before, for a different request."""

    code = "sequence_reused"

    def __str__(self) -> str:
        return "the sequence number was already used for a different request; use a new one for each write"


class PreconditionFailed(RaftKVError):
    """The condition of a write does not hold.

    :ivar mod_revision: the current mod revision of the key; 0 if it does not exist.
    """

    code = "precondition_failed"
    fields = (("mod_revision", int),)
    json_fields = ("mod_revision",)

    def __init__(self, mod_revision: int) -> None:
        super().__init__(mod_revision)
        self.mod_revision = mod_revision

    def __str__(self) -> str:
        if self.mod_revision == 0:
            return "the condition does not hold: there is no such key"
        return f"the condition does not hold: the key's mod_revision is {self.mod_revision}"


class TooLarge(RaftKVError):
    """A key, value, body or batch exceeds its limit; the message names both sizes and the setting."""

    code = "too_large"


class UnsupportedMediaType(RaftKVError):
    """The content type of the body is not supported."""

    code = "unsupported_media_type"


class Overloaded(RaftKVError):
    """A limit on pending requests was reached; retry later."""

    code = "overloaded"
    retry_after_seconds = 1.0


class LimitReached(Overloaded):
    """The write would exceed a limit by itself, such as the number of leases. Other writes may still succeed."""

    kind = "limit_reached"


class DiskFull(RaftKVError):
    """Too many nodes have a full disk or a full memory to commit a write that needs space.

    Reads, and writes that free space, still succeed.
    """

    code = "disk_full"
    retry_after_seconds = 5.0

    def __str__(self) -> str:
        return super().__str__() or (
            "the disk of the leader, or of too many other nodes, is full; only writes that free space are accepted"
        )


class QuotaExceeded(RaftKVError):
    """The write would exceed a quota of its namespace, such as ``max_keys``. Writes that free space still succeed."""

    code = "quota_exceeded"


class ShareExceeded(QuotaExceeded):
    """The quota is one of sessions, leases, locks, watches or scans, for which etcd has no error."""

    kind = "share_exceeded"


class SnapshotFailed(RaftKVError):
    """There is not enough disk space for a snapshot. The node keeps its previous snapshot and the log."""

    code = "snapshot_failed"


class Compacted(RaftKVError):
    """The requested revision was compacted.

    :ivar compact_revision: the oldest revision that can still be read.
    """

    code = "compacted"
    fields = (("compact_revision", int),)
    json_fields = ("compact_revision",)

    def __init__(self, compact_revision: int) -> None:
        super().__init__(compact_revision)
        self.compact_revision = compact_revision

    def __str__(self) -> str:
        return f"revisions below {self.compact_revision} have been compacted"


class Overflow(RaftKVError):
    """A watch was ended because the client read its events too slowly.

    :ivar revision: the last revision whose events were all sent; resume after it.
    """

    code = "overflow"
    fields = (("revision", int),)
    json_fields = ("revision",)

    def __init__(self, revision: int) -> None:
        super().__init__(revision)
        self.revision = revision

    def __str__(self) -> str:
        return f"the watch was read too slowly; events after revision {self.revision} were not sent"


class FutureRevision(RaftKVError):
    """The requested revision is newer than the store's.

    :ivar revision: the store's revision.
    """

    code = "future_revision"
    fields = (("revision", int),)
    json_fields = ("revision",)

    def __init__(self, revision: int) -> None:
        super().__init__(revision)
        self.revision = revision

    def __str__(self) -> str:
        return f"revision: this revision does not exist yet; the store's is {self.revision}"


class LeaseNotFound(RaftKVError):
    """The lease does not exist or has expired.

    :ivar lease: its id.
    """

    code = "lease_not_found"
    fields = (("lease", int),)

    def __init__(self, lease: int) -> None:
        super().__init__(lease)
        self.lease = lease

    def __str__(self) -> str:
        return f"lease: there is no lease {self.lease}, or it has expired"


class LockHeld(RaftKVError):
    """The lock was not acquired within the time that the caller would wait.

    :ivar name: of the lock, or of the election.
    :ivar lock_prefix: what precedes ``name`` in the name of the lock; ``elections/`` in the calls of an election.
    :ivar token: the holder's fencing token; 0 if the lock is free and the wait was cancelled.
    """

    code = "lock_held"
    lock_prefix = ""
    fields = (("name", bytes), ("token", int))
    json_fields = ("token", "holder")

    def __init__(self, name: bytes, token: int) -> None:
        super().__init__(name, token)
        self.name = name
        self.token = token

    def json_values(self) -> dict[str, int]:
        """Return the holder's token as ``holder``. A script that ignores the status would write with ``token``.

        So that is -1, which no request accepts. It is 0 for a free lock.
        """
        return {"token": -1 if self.token else 0, "holder": self.token}

    def __str__(self) -> str:
        name = self.lock_prefix + self.name.decode("utf-8", "backslashreplace")
        if not self.token:
            return f"the wait for the lock {name!r} has ended, and the lock is free"
        return f"the lock {name!r} is held, with token {self.token}"


class LockNotHeld(RaftKVError):
    """The lock is not held with the fencing token of the request.

    :ivar name: as in :class:`LockHeld`; likewise ``lock_prefix``.
    :ivar token: the current holder's; 0 if the lock is free.
    """

    code = "lock_not_held"
    lock_prefix = ""
    fields = (("name", bytes), ("token", int))
    json_fields = ("token",)
    _advice = ""

    def __init__(self, name: bytes, token: int) -> None:
        super().__init__(name, token)
        self.name = name
        self.token = token

    def inherited_from(self, origin: str) -> LockNotHeld:
        """Add to the message where a write that named no lock got its fence; return the error."""
        self._advice = f"; the write has inherited this fence from {origin}; pass lock=False if it needs no lock"
        if sys.flags.thread_inherit_context:
            self._advice += "; a new thread inherits it too, unless Python runs with -X thread_inherit_context=0"
        return self

    def __str__(self) -> str:
        holder = f"the holder's token is {self.token}" if self.token else "it is free"
        name = self.lock_prefix + self.name.decode("utf-8", "backslashreplace")
        return f"the lock {name!r} is not held with this token: {holder}{self._advice}"


class AnswerNotKept(RaftKVError):
    """A repeated write had been applied before; its response was too large to be kept. The repeat changed nothing.

    :ivar revision: of the original response.
    """

    code = "answer_not_kept"
    fields = (("revision", int),)
    json_fields = ("revision",)

    def __init__(self, revision: int) -> None:
        super().__init__(revision)
        self.revision = revision

    def __str__(self) -> str:
        return f"the write was applied at revision {self.revision}; its response was too large to be kept for a repeat"


class NoLeader(RaftKVError):
    """No leader is known; an election is probably in progress."""

    code = "no_leader"
    retry_after_seconds: float | None = 1.0

    def __str__(self) -> str:
        return super().__str__() or "no leader is known; an election may be in progress"


class NotLeader(NoLeader):
    """This node is not the leader, and the request may not be forwarded (again).

    :ivar leader_hint: id of the leader, as far as this node knows.
    :ivar term: the node's current term.
    """

    kind = "not_leader"
    fields = (("leader_hint", str | None), ("term", int))

    def __init__(self, leader_hint: str | None, term: int) -> None:
        super().__init__(leader_hint, term)
        self.leader_hint = leader_hint
        self.term = term

    def __str__(self) -> str:
        leader = f"the leader is {self.leader_hint}" if self.leader_hint else "no leader is known"
        return f"this node does not lead in term {self.term}; {leader}"


class ProposalDropped(NoLeader):
    """The proposal was dropped before it entered a log, or another leader's entry replaced it."""

    kind = "proposal_dropped"

    def __str__(self) -> str:
        return "the write was dropped before it took effect; it is safe to send it again"


class ShuttingDown(NoLeader):
    """The node is stopping and accepts no new requests."""

    kind = "shutting_down"

    def __str__(self) -> str:
        return "this node is shutting down; ask another one"


class Removed(NoLeader):
    """The node was removed from the cluster and will not serve requests again."""

    code = "removed"
    retry_after_seconds = None

    def __str__(self) -> str:
        return "this node was removed from the cluster; ask another one"


class Fenced(NoLeader):
    """The state of this node differs from the majority's. It serves no requests until it has fetched their state."""

    code = "fenced"

    def __str__(self) -> str:
        return "this node's state differs from the majority's and is being replaced; ask another node"


class StateBehind(NoLeader):
    """The disk or memory of this node is full, so it receives no new entries and cannot serve current data."""

    code = "behind"

    def __str__(self) -> str:
        return "this node's disk or memory is full, so its state is out of date; ask another node"


class DigestTie(NoLeader):
    """The states of the nodes differ, and no majority agrees on one."""

    code = "digest_tie"

    def __str__(self) -> str:
        return "the states of the nodes differ and no majority agrees on one; an operator has to decide"


class RequestTimeout(RaftKVError):
    """No response arrived in time.

    :param message: what was pending, and for how long.
    :param outcome: ``not_applied`` for a read and for a write that was never proposed, else ``unknown``; then the error
        is a :class:`WriteTimeout`.
    """

    code = "timeout"
    fields = (("message", str), ("outcome", str))

    def __new__(cls, message: str, outcome: Outcome) -> RequestTimeout:
        return super().__new__(WriteTimeout if cls is RequestTimeout and outcome == "unknown" else cls)

    def __init__(self, message: str, outcome: Outcome) -> None:
        super().__init__(message, outcome)
        self.message = message
        self.outcome = outcome

    def __str__(self) -> str:
        return self.message


class WriteTimeout(RequestTimeout, OutcomeUnknown):
    """No response to a write arrived in time. It may have taken effect, or still may."""


class OverloadTimeout(RequestTimeout, Overloaded):
    """A limit has refused a request until the client's time was over; the message names the limit."""


BY_CODE: Final[Mapping[tuple[str, str], type[RaftKVError]]] = {
    (each.code, each.kind): each
    for each in list(globals().values())
    if isinstance(each, type) and issubclass(each, RaftKVError)
    if each not in (RaftKVError, WriteTimeout, OverloadTimeout)
}  #: the errors above by ``code`` and ``kind``


def may_concern_one(error: RaftKVError) -> bool:
    """Return whether commands that were refused together could have different outcomes alone.

    Everything that combines independent writes asks this, and then repeats each of them alone. It is false for a
    general overload, which the repeats would make worse, and if the commands may have been applied.
    """
    if error.outcome != "not_applied":
        return False
    return isinstance(error, (BadRequest, TooLarge, LimitReached, DiskFull))


class ConfigurationError(Exception):
    """The configuration, the data directory or a port is unusable; the message says where and what was expected.

    Raised before the process becomes a daemon. The command line prints the message and exits with a non-zero status.
    """


class KeyUnavailable(ConfigurationError):
    """The key of an encrypted file is missing or wrong. The file is not damaged, and must not be repaired."""


class ProtocolViolation(Exception):
    """The peer sent a malformed message; only its connection is closed."""


class InvariantViolation(Exception):
    """Raft's rules or our own were broken. The node must stop: never catch this to continue."""


class StorageError(Exception):
    """A write, sync or read of our own disk failed. The process stops; a failed sync is never retried (fsyncgate).

    :ivar path: the file or directory.
    :ivar operation: the failed operation, such as ``"fdatasync"``.
    """

    def __init__(self, operation: str, path: str, reason: str) -> None:
        super().__init__(operation, path, reason)
        self.operation = operation
        self.path = path
        self.reason = reason

    def __str__(self) -> str:
        return f"{self.operation} of {self.path} failed: {self.reason}"


class NoRoom(StorageError):
    """The disk is full. As after every failed write, the data may be partly on disk."""


class CorruptData(StorageError):
    """Data on our disk is malformed or fails its checksum, at ``offset`` in the file ``path``."""

    def __init__(self, path: str, offset: int, reason: str) -> None:
        super().__init__("read", path, f"at offset {offset}: {reason}")
        self.offset = offset


class DamagedLog(CorruptData):
    """The log lacks records that had been written and may have been committed; other members may still have them."""
