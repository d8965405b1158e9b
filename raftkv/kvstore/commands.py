"""The commands of the state machine and their results, as tuples.

A command is ``(code, namespace, ...)``. Tuples are fast: one call of msgpack packs or unpacks a whole batch, without an
object for each command. ``namespace`` is always 0: keys carry it as a prefix. Optional elements at the end are left
out if they have their default. The encoding is part of the format of the log, with ``FORMAT_VERSION`` in each payload.

A result is ``(status, ...)``, and is sent to the client unchanged. If the lease or revision in a command does not
exist, nothing changes and the status says so.

A range is ``start, end``: ``start <= key < end``. ``end`` is ``b""`` for no upper end.
"""

import hashlib
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, Final

import msgpack

from raftkv import errors
from raftkv.common.key_text import key_fields
from raftkv.kvstore.callers import ANONYMOUS_USER, AuthorRuns
from raftkv.kvstore.ordered_keys import prefix_end

Command = tuple[Any, ...]
Result = tuple[Any, ...]
Operation = tuple[Any, ...]  #: in a transaction: a PUT, DELETE, DELETE_RANGE, TXN, GET or RANGE
#: Target, operator, key, end of a range (``None`` for the key alone), operand.
Compare = tuple[int, int, bytes, bytes | None, bytes | int | None]

FORMAT_VERSION: Final = 2  # a payload is (2, cluster time, wall time, commands)
AUTHORS_VERSION: Final = 3  # (3, cluster time, wall time, commands, ((author, number of its commands), ...))
AUTHORS_HEAD: Final = b"\x95\x03"  # the first two bytes of such a payload

CODES: Final[set[int]] = set()  #: of all commands; each needs a row in :mod:`raftkv.kvstore.command_table`


def _code(number: int) -> int:
    if number in CODES:
        raise ValueError(f"two commands have the code {number}")
    CODES.add(number)
    return number


# Codes of commands, with their elements and results. They are part of the format; ``ns`` is the namespace.
# (PUT, ns, key, value[, expect[, lease[, ttl_ms]]]) -> (OK, revision), with a ttl (OK, revision, lease)
PUT: Final = _code(1)  # A value of None keeps that of the key, which must exist; ``expect`` is then EXISTS.
DELETE: Final = _code(2)  # (DELETE, ns, key[, expect])               -> (OK, revision, deleted)
SESSION: Final = _code(3)  # (SESSION, client_id, sequence, fingerprint, command) -> the result of the command
EXPIRE_SESSIONS: Final = _code(4)  # (EXPIRE_SESSIONS, before_ms)     -> (OK, number of sessions)
GET: Final = _code(5)  # (GET, ns, key[, revision]), only in a transaction
# (RANGE, ns, start, end, limit, flags[, revision[, sort_by, min_mod, max_mod, min_create, max_create]])
RANGE: Final = _code(6)  # Only in a transaction. The elements after ``revision``, which need the flag COMPLETE.
DELETE_RANGE: Final = _code(7)  # (DELETE_RANGE, ns, start, end)      -> (OK, revision, number of keys)
# (DELETE_RANGE, ns, start, end, PREVIOUS) -> (OK, revision, number of keys, ((key, record), ...))
TXN: Final = _code(8)  # (TXN, ns, compares, success, failure)        -> (OK, revision, succeeded, results)
# (TXN, ns, compares, success, failure, ETCD_RULES)
INCREMENT: Final = _code(9)  # (INCREMENT, ns, key, by)               -> (OK, revision, value)
# (INCREMENT, ns, key, by, ttl_ms) -> (OK, revision, value, lease)
COMPACT: Final = _code(10)  # (COMPACT, ns, revision)                 -> (OK, compact_revision)
GRANT: Final = _code(11)  # (GRANT, ns, ttl_ms[, lease])              -> (OK, lease); with a chosen lease
KEEPALIVE: Final = _code(12)  # (KEEPALIVE, ns, lease)                -> (OK, ttl_ms)
REVOKE: Final = _code(13)  # (REVOKE, ns, lease)                      -> (OK, revision, number of keys)
EXPIRE: Final = _code(14)  # (EXPIRE, limit)                          -> (OK, number, whether more are due)
# (LOCK, ns, name, lease, ttl_ms, wait_ms[, key, value]) -> (OK, token or 0 if waiting, lease, ticket)
LOCK: Final = _code(15)  # (..., key or None, value, label, an unused flag), see :func:`with_label`
UNLOCK: Final = _code(16)  # (UNLOCK, ns, name, token, ticket)        -> (OK, revision, released)
FENCED: Final = _code(17)  # (FENCED, ns, name, token, command)       -> the result of the command
SET_FEATURE_LEVEL: Final = _code(22)  # (SET_FEATURE_LEVEL, level) -> (OK, level)
SET_ALARM: Final = _code(23)  # (SET_ALARM, member, type, active)  -> (OK, whether the list has changed)
FORGET_ANSWERS: Final = _code(28)  # (FORGET_ANSWERS, client_id, keep_bytes) -> (OK, number of answers)
BEGIN_HISTORY: Final = _code(29)  # (BEGIN_HISTORY, history_id, revision, last number) -> (OK, revision)

# See :mod:`raftkv.kvstore.account_commands`. ``None`` removes the object; fields are pairs of name and value.
SET_ROLE: Final = _code(18)  # (SET_ROLE, name, (grants, cluster rights) or None)
SET_USER: Final = _code(19)  # (SET_USER, name, fields or None)
ADD_TOKEN: Final = _code(20)  # (ADD_TOKEN, hash, user, roles or None, expires_ms, note, password version or None)
SET_NAMESPACE: Final = _code(21)  # (SET_NAMESPACE, name, fields or None, force)
SET_OPEN: Final = _code(24)  # (SET_OPEN, whether the cluster is open)
REVOKE_TOKEN: Final = _code(25)  # (REVOKE_TOKEN, id)
EXPIRE_TOKENS: Final = _code(26)  # (EXPIRE_TOKENS, limit)            -> (OK, number of tokens)
FREE_NAMESPACE: Final = _code(27)  # (FREE_NAMESPACE, limit)          -> (OK, whether more is left)
# (FREE_NAMESPACE, limit, True) also frees its sessions

# ``expect``: a mod revision that the key must have, or one of these.
ANY: Final = -1  # no condition
EXISTS: Final = -2  # the key must exist
ABSENT: Final = 0  # the key must not exist

# ``lease`` of a put: the lease that deletes the key at its end, or one of these.
NO_LEASE: Final = 0
KEEP_LEASE: Final = -1  # the current lease of the key

# ``flags`` of a RANGE.
REVERSE: Final = 1  # start with the last key
KEYS_ONLY: Final = 2  # return values as b""
COUNT_ONLY: Final = 4  # return only the number of keys
COMPLETE: Final = 8  # return all records up to the limit (0 for none), or fail with ANSWER_TOO_LARGE

# ``flags`` of a DELETE_RANGE.
PREVIOUS: Final = 1  # return the deleted records

# ``flags`` of a TXN.
ETCD_RULES: Final = 1  # see :func:`transaction`

# Operators and targets of a compare. The target is the position of the field in a record.
EQUAL: Final = 0
NOT_EQUAL: Final = 1
LESS: Final = 2
GREATER: Final = 3
TARGET_VALUE: Final = 0  # of a missing key: None, which is equal only to None, and neither less nor greater
TARGET_CREATE_REVISION: Final = 1  # of a missing key: 0; likewise below
TARGET_MOD_REVISION: Final = 2
TARGET_VERSION: Final = 3
TARGET_LEASE: Final = 4

ELECTION_PREFIX: Final = b"elections/"  #: of an election's lock and key
DEFAULT_LOCK_TTL_MS: Final = 10_000  #: also the time for which a restored cluster grants no lock

BY_KEY: Final = -1  # ``sort_by`` of a RANGE: the key, or one of the targets above

#: The names of targets and operators in the interfaces.
TARGETS: Final[dict[str, int]] = {
    "value": TARGET_VALUE,
    "version": TARGET_VERSION,
    "create_revision": TARGET_CREATE_REVISION,
    "mod_revision": TARGET_MOD_REVISION,
    "lease": TARGET_LEASE,
}
OPERATORS: Final[dict[str, int]] = {"=": EQUAL, "!=": NOT_EQUAL, "<": LESS, ">": GREATER}

# Status codes of results, part of the format.
OK: Final = 0
PRECONDITION_FAILED: Final = 1  # (PRECONDITION_FAILED, mod_revision)
SEQUENCE_TOO_OLD: Final = 2  # (SEQUENCE_TOO_OLD,)
SEQUENCE_REUSED: Final = 3  # (SEQUENCE_REUSED,)
LEASE_NOT_FOUND: Final = 4  # (LEASE_NOT_FOUND, lease): there is no such lease
COMPACTED: Final = 5  # (COMPACTED, compact_revision): the revision was compacted
FUTURE_REVISION: Final = 6  # (FUTURE_REVISION, revision): the revision does not exist yet; the store's
NOT_A_NUMBER: Final = 7  # (NOT_A_NUMBER,): the value for an increment is not a number
OUT_OF_RANGE: Final = 8  # (OUT_OF_RANGE,): the result of an increment exceeds 64 bits
LOCK_HELD: Final = 9  # (LOCK_HELD, token): another client holds the lock, and the command does not wait
LOCK_NOT_HELD: Final = 10  # (LOCK_NOT_HELD, token): the token is not valid; that of the holder, or 0
ANSWER_NOT_KEPT: Final = 11  # (ANSWER_NOT_KEPT, revision): a repeated command, whose result was too large to keep
TRANSACTION_REFUSED: Final = 12  # (TRANSACTION_REFUSED,): two operations write the same key
ANSWER_TOO_LARGE: Final = 13  # (ANSWER_TOO_LARGE,): the operations read more than MAX_READ_BYTES
LEASE_EXISTS: Final = 14  # (LEASE_EXISTS, lease): the chosen lease exists, or its number is in use for a lock
FEATURES_IN_USE: Final = 15  # (FEATURES_IN_USE, names): the level cannot be lowered because of these
ACCOUNT_CONFLICT: Final = 16  # (ACCOUNT_CONFLICT, reason)

# Refusals. Sessions do not keep them, so the command can be sent again.
UNAUTHENTICATED: Final = 17  # (UNAUTHENTICATED, user): the user or the token is not valid any more
FORBIDDEN: Final = 18  # (FORBIDDEN, right, namespace, start, end), see :func:`missing_right`
FOREIGN_LEASE: Final = 19  # (FOREIGN_LEASE, lease[, right]): another user's, or it has a key or lock without the right
NAMESPACE_NOT_FOUND: Final = 20  # (NAMESPACE_NOT_FOUND, name)
RATE_EXCEEDED: Final = 21  # (RATE_EXCEEDED, whose limit, rate, seconds to wait[, its field if not of requests])
QUOTA_EXCEEDED: Final = 22  # (QUOTA_EXCEEDED, namespace, field, limit)
REFUSALS: Final = frozenset(range(UNAUTHENTICATED, QUOTA_EXCEEDED + 1))

SESSION_WINDOW: Final = 1024  # results kept for each client; part of the format, since it must be equal on all nodes
FINGERPRINT_BYTES: Final = 8  # size of the fingerprint of a command in a session; part of the format
MAX_KEPT_ANSWER_BYTES: Final = 16 * 1024  # larger results are not kept for a repeat; part of the format
SMALL_ANSWER_BYTES: Final = 64  # with the fingerprint; larger results can be forgotten; part of the format
MAX_RANGE_BYTES: Final = 1024 * 1024  # of keys and values in one RANGE of a transaction, which ends early then
MAX_READ_BYTES: Final = 4 * 1024 * 1024  # of keys and values that a transaction can read, to fit into a message
RECORD_BYTES: Final = 32  # for each record of a complete range or a deleted one, in addition to key and value
MAX_ALARMS: Final = 1024  # further ones are not stored; part of the format
MAX_LABEL_BYTES: Final = 256  # of the label of a lock's holder
MAX_DEPTH: Final = 16  # of nested transactions; part of the format

# Limits for the unpacker, part of the format. The configurable limits are much lower and are checked before a command
# is proposed, since different limits on the nodes would lead to different states.
MAX_ARRAY_ELEMENTS: Final = 2**20  # commands of a batch, and elements of a command
MAX_BIN_BYTES: Final = 2**30  # a key or a value
_BATCH_LENGTHS: Final = {FORMAT_VERSION: 4, AUTHORS_VERSION: 5}
_ENVELOPE_BYTES: Final = 32  # the largest size of a batch before its commands


def put(key: bytes, value: bytes | None, expect: int = ANY, *, lease: int = NO_LEASE, ttl_ms: int = 0) -> Command:
    """Return a command that sets ``key``, if ``expect`` holds.

    As an operation of a transaction, it has no ``ttl_ms``, and the only condition is ``EXISTS``. If that does not
    hold, nothing of the transaction is executed, and its result is ``(PRECONDITION_FAILED, 0)``.

    :param value: ``None`` to change only the lease; ``expect`` must be ``EXISTS``.
    :param lease: an existing lease, which deletes the key at its end.
    :param ttl_ms: create a new lease for this key with this time to live; 0 for none.
    """
    if ttl_ms:
        return (PUT, 0, key, value, expect, NO_LEASE, ttl_ms)
    if lease or value is None:
        return (PUT, 0, key, value, expect, lease)
    return (PUT, 0, key, value) if expect == ANY else (PUT, 0, key, value, expect)


def plain_put(key: bytes, value: bytes) -> Command:
    """Return a :func:`put` without options, in half the time."""
    return (PUT, 0, key, value)


def delete(key: bytes, expect: int = ANY) -> Command:
    """Return a command that deletes ``key``, if ``expect`` holds."""
    return (DELETE, 0, key) if expect == ANY else (DELETE, 0, key, expect)


def delete_range(start: bytes, end: bytes, flags: int = 0) -> Command:
    """Return a command that deletes all keys of a range in one revision.

    :param flags: ``PREVIOUS`` to return the deleted records. If they are too large for an answer, nothing is
        deleted, and the result is ``(ANSWER_TOO_LARGE,)``.
    """
    return (DELETE_RANGE, 0, start, end, flags) if flags else (DELETE_RANGE, 0, start, end)


def prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the range of all keys with a prefix."""
    return prefix, prefix_end(prefix) or b""


def increment(key: bytes, by: int, ttl_ms: int = 0) -> Command:
    """Return a command that adds to a decimal number. A missing key counts as 0. The key keeps its lease.

    It can be an operation of a transaction.

    :param ttl_ms: if the key does not exist, create a lease for it with this time to live; 0 for none. So a counter
        ends some time after its first increment, however often it is incremented.
    """
    return (INCREMENT, 0, key, by, ttl_ms) if ttl_ms else (INCREMENT, 0, key, by)


def get(key: bytes, revision: int = 0) -> Operation:
    """Return the operation of a transaction that reads a key, at a revision unless it is 0.

    Its result is ``(GET, record or None)``.
    """
    return (GET, 0, key, revision) if revision else (GET, 0, key)


def range_of(start: bytes, end: bytes, limit: int, flags: int = 0, revision: int = 0) -> Operation:
    """Return the operation of a transaction that reads up to ``limit`` (from 1) records of a range.

    Its result is ``(RANGE, ((key, record), ...), number of keys in the range, start of the next page or None)``.
    """
    return (RANGE, 0, start, end, limit, flags, revision) if revision else (RANGE, 0, start, end, limit, flags)


def sorted_range(
    start: bytes,
    end: bytes,
    limit: int = 0,
    flags: int = 0,
    revision: int = 0,
    *,
    sort_by: int = BY_KEY,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> Operation:
    """Return the operation of a transaction that reads a range completely, sorted by any field.

    Its result is ``(RANGE, ((key, record), ...), number of keys in the range, whether there are more records)``. The
    number does not depend on the bounds. Every node visits all keys of the range, unless they are sorted by key and the
    limit is reached before.

    :param limit: largest number of records; 0 for no limit.
    :param flags: ``REVERSE`` for descending order, ``KEYS_ONLY``, ``COUNT_ONLY``.
    :param sort_by: ``BY_KEY`` or a target of a compare. Records with equal fields are in the order of their keys.
    :param min_mod_revision: return only records with at least this mod revision; 0 for no bound, also in the others.
    """
    bounds = (min_mod_revision, max_mod_revision, min_create_revision, max_create_revision)
    command = (RANGE, 0, start, end, limit, flags | COMPLETE)
    if sort_by != BY_KEY or any(bounds):
        return (*command, revision, sort_by, *bounds)
    return (*command, revision) if revision else command


def compare(
    target: int, operator: int, key: bytes, operand: bytes | int | None, *, end: bytes | None = None
) -> Compare:
    """Return a condition of a transaction on a key or, with ``end``, on all keys of a range. It holds for an empty
    range.
    """
    return (target, operator, key, end, operand)


def transaction(
    compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation] = (), flags: int = 0
) -> Command:
    """Return a command that executes one of two lists of operations in one revision.

    The results are those of the executed list: ``(PUT,)``, ``(DELETE, deleted)``, ``(DELETE_RANGE, number of keys)``,
    ``(TXN, succeeded, results)``, and those of :func:`get` and :func:`range_of`. A transaction can also be an operation
    of another one. ``(DELETE_RANGE, number of keys, ((key, record), ...))`` with ``PREVIOUS``, ``(INCREMENT,
    value)``, and with a time to live ``(INCREMENT, value, lease)``.

    :param flags: ``ETCD_RULES`` for the rules of etcd, also in nested transactions. A compare of a missing key's
        value is false, whatever the operator. A range without keys is compared like one missing key. Compares of nested
        transactions see the state before the whole transaction. Deletes may overlap.
    """
    command = (TXN, 0, tuple(compares), tuple(success), tuple(failure))
    return (*command, flags) if flags else command


def compact(revision: int) -> Command:
    """Return a command that discards the history before ``revision``."""
    return (COMPACT, 0, revision)


def grant(ttl_ms: int, lease: int = 0) -> Command:
    """Return a command that creates a lease with a time to live of ``ttl_ms`` (from 1) in cluster time.

    :param lease: the number of the lease, from 1 to 2**63 - 1; 0 for the next one. If it is in use, the result is
        ``(LEASE_EXISTS, lease)``.
    """
    return (GRANT, 0, ttl_ms, lease) if lease else (GRANT, 0, ttl_ms)


def keepalive(lease: int) -> Command:
    """Return a command that extends a lease by its time to live."""
    return (KEEPALIVE, 0, lease)


def revoke(lease: int) -> Command:
    """Return a command that ends a lease, with its keys and locks."""
    return (REVOKE, 0, lease)


def expire(limit: int) -> Command:
    """Return a command that ends up to ``limit`` expired leases and waits for locks.

    Deadlines are compared with the cluster time of the entry when it is applied. So this command is harmless, even if
    it is late or sent by a former leader (B35).
    """
    return (EXPIRE, limit)


def lock(
    name: bytes,
    *,
    ttl_ms: int = 0,
    lease: int = NO_LEASE,
    wait_ms: int = 0,
    key: bytes = b"",
    value: bytes = b"",
) -> Command:
    """Return a command that acquires a lock, or waits for it.

    :param ttl_ms: create a lease with this time to live when the lock is acquired; or else
    :param lease: use an existing lease. Its end releases the lock or ends the wait. If it holds the lock already, the
        command succeeds at once.
    :param wait_ms: how long to wait, in cluster time; 0 to acquire the lock at once or fail.
    :param key: set it to ``value``, with the lease of the lock, in the revision that is the token; ``b""`` for none.
    """
    command = (LOCK, 0, name, lease, ttl_ms, wait_ms)
    return (*command, key, value) if key else command


def with_label(command: Command, label: bytes) -> Command:
    """Return a request for a lock with a text that names its client.

    Call it after :func:`in_session`, since the fingerprint does not depend on the label.

    :param command: a ``LOCK`` without a label, with or without a session or fence.
    """
    if command[0] != LOCK:
        return (*command[:4], with_label(command[4], label))
    return (*command[:6], *(command[6:] or (None, b"")), label, False)


def without_label(command: Command) -> Command:
    """Return a ``LOCK`` as it was before :func:`with_label`."""
    if len(command) <= 8:
        return command
    return command[:6] if command[6] is None else command[:8]


def unlock(name: bytes, *, token: int = 0, ticket: int = 0) -> Command:
    """Return a command that releases a lock or ends a wait. Without ``token`` and ``ticket``, it releases the lock of
    any holder.

    :param token: of the holder.
    :param ticket: of the holder, or of a waiting client.
    """
    return (UNLOCK, 0, name, token, ticket)


def fenced(name: bytes, token: int, command: Command) -> Command:
    """Return a command that is executed only while ``token`` holds the lock (B62)."""
    return (FENCED, 0, name, token, command)


def set_feature_level(level: int) -> Command:
    """Return a command that sets the feature level of the cluster.

    A leader proposes only the highest one; see :mod:`raftkv.kvstore.feature_levels`.
    """
    return (SET_FEATURE_LEVEL, level)


def begin_history(history_id: str, *, revision: int, last_number: int) -> Command:
    """Return the first command of a restored or recovered cluster, see :mod:`raftkv.kvstore.origin`.

    A repeat has no effect.

    :param revision: at which the cluster continues; likewise ``last_number`` for leases and tickets.
    """
    return (BEGIN_HISTORY, history_id, revision, last_number)


def set_alarm(member: int, alarm: int, *, active: bool) -> Command:
    """Return a command that adds an alarm to the list that etcd's API returns, or removes it; without further effect.

    :param member: from 0 to 2**64 - 1.
    :param alarm: its type, from 1 to 255.
    """
    return (SET_ALARM, member, alarm, active)


def in_session(
    client_id: bytes, sequence: int, command: Command, *, pack: Callable[[Command], bytes] = msgpack.packb
) -> Command:
    """Return a command that is applied only once, even if it is sent repeatedly.

    :param sequence: from 0; a new number for each write of the client.
    :param pack: works like ``msgpack.packb``. An existing packer, which threads must not share, is faster.
    """
    fingerprint = hashlib.blake2b(pack(command), digest_size=FINGERPRINT_BYTES).digest()
    return (SESSION, client_id, sequence, fingerprint, command)


def expire_sessions(before_ms: int) -> Command:
    """Return a command that removes the sessions whose last write was before a cluster time."""
    return (EXPIRE_SESSIONS, before_ms)


def forget_answers(client_id: bytes, keep_bytes: int) -> Command:
    """Return a command that replaces the older large results of a session with ``ANSWER_NOT_KEPT``.

    :param client_id: as it is stored.
    :param keep_bytes: the latest large results stay, as far as they have this size together.
    """
    return (FORGET_ANSWERS, client_id, keep_bytes)


def pack_batch(cluster_time_ms: int, wall_time_ms: int, commands: Sequence[Command], authors: AuthorRuns = ()) -> bytes:
    """Return the payload of a log entry.

    :param cluster_time_ms: the cluster time, from the leader. Commands have no other time.
    :param wall_time_ms: Unix time in milliseconds, for display, the end of tokens, and restoring to a point in time.
    :param authors: of the commands.
    """
    packed: bytes = msgpack.packb(
        (AUTHORS_VERSION, cluster_time_ms, wall_time_ms, commands, authors)
        if authors
        else (FORMAT_VERSION, cluster_time_ms, wall_time_ms, commands)
    )
    return packed


def unpack_batch(payload: bytes) -> tuple[int, tuple[Command, ...]]:
    """Return the cluster time and the commands of a payload; otherwise like :func:`unpack_payload`."""
    cluster_time_ms, _, commands, _ = unpack_payload(payload)
    return cluster_time_ms, commands


def may_change_users(payload: bytes) -> bool:
    """Return whether a payload shows that its cluster may have users: it changes or names one, or closes it."""
    if not payload.startswith(AUTHORS_HEAD):
        return False
    try:
        _, _, commands, authors = unpack_payload(payload)
        has_user = any(author[0] > ANONYMOUS_USER for author, _ in authors)
        return has_user or not {SET_USER, SET_OPEN}.isdisjoint(map(itemgetter(0), commands))
    except ValueError, TypeError, LookupError:
        return True  # the state machine reports the malformed entry


def unpack_payload(payload: bytes) -> tuple[int, int, tuple[Command, ...], AuthorRuns]:
    """Return the arguments of :func:`pack_batch`.

    The commands are checked when they are applied.

    :raises ValueError: the payload is malformed or has an unknown format version.
    """
    try:
        batch = msgpack.unpackb(
            payload,
            use_list=False,
            max_array_len=MAX_ARRAY_ELEMENTS,
            max_bin_len=MAX_BIN_BYTES,
            max_map_len=0,
            max_ext_len=0,
        )
    except Exception as error:
        # Unpacking can raise several classes without a common base.
        raise ValueError(f"not msgpack within the limits of the format: {error!r}") from error
    if not isinstance(batch, tuple) or not batch or batch[0] not in (FORMAT_VERSION, AUTHORS_VERSION):
        raise ValueError(f"not a batch of format version {FORMAT_VERSION} or {AUTHORS_VERSION}: {str(batch)[:80]}")
    if len(batch) != _BATCH_LENGTHS[batch[0]]:
        raise ValueError(f"a batch has {_BATCH_LENGTHS[batch[0]]} elements, not {len(batch)}")
    cluster_time_ms, commands = batch[1], batch[3]
    if type(cluster_time_ms) is not int or type(commands) is not tuple:
        raise ValueError("a batch holds a cluster time and a list of commands")
    return cluster_time_ms, batch[2], commands, batch[4] if len(batch) > 4 else ()


def wall_time_ms(payload: bytes) -> int:
    """Return the Unix time in milliseconds at which the leader created a payload, without unpacking its commands.

    :raises ValueError: the payload is malformed or has an unknown format version.
    """
    unpacker = msgpack.Unpacker()
    unpacker.feed(payload[:_ENVELOPE_BYTES])
    try:
        length, version = unpacker.read_array_header(), unpacker.unpack()
        _, wall_ms = unpacker.unpack(), unpacker.unpack()
    except Exception as error:  # as in unpack_batch
        raise ValueError(f"not the beginning of a batch: {error!r}") from error
    if (version, length) not in tuple(_BATCH_LENGTHS.items()) or type(wall_ms) is not int:
        raise ValueError(f"not a batch of format version {FORMAT_VERSION}: {payload[:_ENVELOPE_BYTES]!r}")
    return wall_ms


def error_of_result(command: Command, result: Result) -> errors.RaftKVError | None:
    """Return the error for the result of a command, or ``None`` if it succeeded.

    :param command: the command, in a session or not.
    :raises InvariantViolation: the status is unknown.
    """
    status = result[0]
    if status == OK:
        return None
    if status == PRECONDITION_FAILED:
        return errors.PreconditionFailed(result[1])
    if status == SEQUENCE_TOO_OLD:
        return errors.SequenceTooOld()
    if status == SEQUENCE_REUSED:
        return errors.SequenceReused()
    if status == LEASE_NOT_FOUND:
        return errors.LeaseNotFound(result[1])
    if status == COMPACTED:
        return errors.Compacted(result[1])
    if status == FUTURE_REVISION:
        return errors.FutureRevision(result[1])
    if status == NOT_A_NUMBER:
        return errors.Conflict("the value is not a decimal integer of at most 64 bits")
    if status == OUT_OF_RANGE:
        return errors.Conflict("the sum would not fit into 64 bits")
    if status == LOCK_HELD:
        return errors.LockHeld(innermost(command)[2], result[1])
    if status == LOCK_NOT_HELD:
        return errors.LockNotHeld(_lock_of(command), result[1])
    if status == ANSWER_NOT_KEPT:
        return errors.AnswerNotKept(result[1])
    if status == TRANSACTION_REFUSED:
        return errors.BadRequest("op: a key is written twice")
    if status == ANSWER_TOO_LARGE:
        limit = MAX_READ_BYTES
        return errors.TooLarge(f"op: the keys and values that the transaction reads are more than {limit} bytes")
    if status == LEASE_EXISTS:
        return errors.Conflict(f"lease: {result[1]} exists already, or is the number of a lock's ticket")
    if status == FEATURES_IN_USE:
        return errors.Conflict(f"level: still needed by {', '.join(result[1])}")
    return _error_of_refusal(result)


def _error_of_refusal(result: Result) -> errors.RaftKVError:
    status, *details = result
    if status == ACCOUNT_CONFLICT:
        return errors.Conflict(*details)
    if status == UNAUTHENTICATED:
        return errors.Unauthenticated()
    if status == FORBIDDEN:
        return missing_right(*details)
    if status == FOREIGN_LEASE and len(details) > 1:
        lease, right = details
        message = (
            f"the request needs the right {right} on all {'locks' if right == 'lock' else 'keys'} of lease {lease}"
        )
        return errors.MissingRight(message, {"right": right})
    if status == FOREIGN_LEASE:
        message = (
            f"lease: {result[1]} belongs to another user or to the control socket; to change one of its keys, first "
            "set that key without this lease, with a new ttl if it should expire"
        )
        return errors.MissingRight(message, {"right": "admin"})
    if status == NAMESPACE_NOT_FOUND:
        return errors.NotFound(f"there is no namespace {result[1]!r}")
    if status == RATE_EXCEEDED:
        limit = f"{result[2]} ({result[4]})" if len(result) > 4 else f"{result[2]:g} (requests_per_second)"
        error = errors.Overloaded(f"the {result[1]} is over its limit of {limit}")
        error.retry_after_seconds = float(result[3])
        return error
    if status == QUOTA_EXCEEDED:
        return quota_error(*details)
    raise errors.InvariantViolation(f"unknown result of the state machine: {result!r}")


def quota_error(namespace: str, field: str, limit: int, request: str = "write") -> errors.QuotaExceeded:
    """Return the error for a request that would exceed a quota."""
    kind = errors.QuotaExceeded if field in ("max_keys", "max_bytes") else errors.ShareExceeded
    return kind(f"the {request} would exceed {field} of the namespace {namespace}, which is {limit}")


def missing_right(right: str, namespace: str = "", start: bytes | None = b"", end: bytes = b"") -> errors.MissingRight:
    """Return the error for a missing right to a range.

    :param namespace: empty for a right to the cluster.
    :param start: ``None`` if the right to any key would do.
    """
    message, needs = f"the request needs the right {right}", {"right": right}
    if namespace:
        message += f" on {'any key' if start is None else range_text(start, end)} in the namespace {namespace}"
        needs |= {"namespace": namespace, **({} if start is None else range_fields(start, end))}
    return errors.MissingRight(message, needs)


def range_fields(start: bytes, end: bytes) -> dict[str, str]:
    """Return a range as the HTTP API names it: by ``key``, by ``prefix``, or by ``start`` and ``end``."""
    if start and end == start + b"\x00":
        fields = {"key": start}
    elif (start, end) == prefix_range(start):
        fields = {"prefix": start}
    else:
        fields = {"start": start, "end": end} if end else {"start": start}
    return dict(field for name, bound in fields.items() for field in key_fields(bound, name).items())


def range_text(start: bytes, end: bytes) -> str:
    """Return a range for a message, such as ``prefix app/``. Control characters are escaped."""
    words = {"key": "key", "prefix": "prefix", "start": "the keys from", "end": "and before"}
    parts = [
        f"{words[name]} {text if text and text.isprintable() else repr(text)}"
        for name, text in range_fields(start, end).items()
        if name in words
    ]
    return " ".join(parts) if start or end else "all keys"


def scans_of(command: Command) -> list[tuple[bytes, bytes, int, bool]]:
    """Return the ranges of a transaction whose work is not limited by the size of the result.

    :return: for each one start, end, revision, and whether all its keys are compared, sorted or filtered.
    """
    transaction = innermost(command)
    if transaction[0] != TXN:
        return []
    found = [(start, end, 0, True) for _, _, start, end, _ in transaction[2] if end is not None]
    for operation in transaction[3] + transaction[4]:
        if operation[0] == TXN:
            found += scans_of(operation)
        elif operation[0] == RANGE and operation[6:] not in ((), (0,)):
            found.append((operation[2], operation[3], operation[6], len(operation) > 7))
    return found


def _lock_of(command: Command) -> bytes:
    inner = command[4] if command[0] == SESSION else command
    name: bytes = inner[2] if inner[0] in (FENCED, LOCK, UNLOCK) else b""
    return name


def innermost(command: Command) -> Command:
    """Return a command without its session and its fence."""
    while command[0] in (SESSION, FENCED):
        command = command[4]
    return command
