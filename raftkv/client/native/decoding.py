"""Decodes responses of the RPC port. A malformed response raises :exc:`~raftkv.client.UnexpectedAnswer`.

The response to a write is a result of the state machine, whose form depends on the command. The response to a read is a
map.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from raftkv.access.reads.continue_tokens import ContinueTokens
from raftkv.access.reads.range_reads import RangePosition, RangeRequest
from raftkv.client.model import (
    Counter,
    DeletedRange,
    GrantedLease,
    LeaseInfo,
    LeasePage,
    OperationResult,
    Page,
    RevokedLease,
    TransactionResult,
)
from raftkv.client.results import Deleted, Record, UnexpectedAnswer, Written, text_of
from raftkv.common.key_text import decode_key
from raftkv.errors import AnswerNotKept, InvariantViolation, RaftKVError
from raftkv.kvstore import commands
from raftkv.kvstore.commands import Command, Operation, error_of_result

_RECORD: Final = (bytes, int, int, int, int)


# -- writes ------------------------------------------------------------------------------------------------------------


def written(command: Command, answer: Any, _: float | None) -> Written:
    """Decode the result of a put."""
    if type(answer) is tuple and len(answer) >= 2 and answer[0] == commands.OK and type(answer[1]) is int:
        return Written(revision=answer[1])
    raise refused(command, answer)


def written_with_lease(command: Command, answer: Any, _: float | None) -> Written:
    """Decode the result of a put with a time to live."""
    _, revision, lease = _checked(command, answer, (int, int, int))
    return Written(revision=revision, lease=lease)


def deleted(command: Command, answer: Any, _: float | None) -> Deleted:
    """Decode the result of a delete."""
    if type(answer) is tuple and len(answer) >= 3 and answer[0] == commands.OK and type(answer[1]) is int:
        return Deleted(deleted=bool(answer[2]), revision=answer[1])
    raise refused(command, answer)


def deleted_range(command: Command, answer: Any, _: float | None) -> DeletedRange:
    """Decode the result of a delete of a range."""
    _, revision, count = _checked(command, answer, (int, int, int))
    return DeletedRange(deleted=count, revision=revision)


def counter(command: Command, answer: Any, _: float | None) -> Counter:
    """Decode the result of an increment."""
    has_ttl = len(command[4] if command[0] == commands.FENCED else command) == 5
    revision, value = _checked(command, answer, (int,) * (4 if has_ttl else 3))[1:3]
    return Counter(value=value, revision=revision)


def compacted(command: Command, answer: Any, _: float | None) -> int:
    """Decode the result of a compaction."""
    revision: int = _checked(command, answer, (int, int))[1]
    return revision


def granted(command: Command, answer: Any, _: float | None) -> GrantedLease:
    """Decode the result of granting a lease."""
    return GrantedLease(id=_checked(command, answer, (int, int))[1], ttl=command[2] / 1000)


def kept_alive(command: Command, answer: Any, _: float | None) -> GrantedLease:
    """Decode the result of a keepalive."""
    return GrantedLease(id=command[2], ttl=_checked(command, answer, (int, int))[1] / 1000)


def revoked(command: Command, answer: Any, _: float | None) -> RevokedLease:
    """Decode the result of revoking a lease."""
    _, revision, count = _checked(command, answer, (int, int, int))
    return RevokedLease(deleted=count, revision=revision)


def is_refusal(result: Any) -> bool:
    """Return whether the leader refused a command before the log, for lack of a login, a right, quota or rate."""
    return type(result) is tuple and len(result) > 0 and type(result[0]) is int and result[0] in commands.REFUSALS


def refused(command: Command, answer: Any) -> RaftKVError:
    """Return the error for a result that is not a success."""
    if is_refusal(answer) or (type(answer) is tuple and answer and all(type(part) is int for part in answer)):
        try:
            error = error_of_result(command, answer)
        except InvariantViolation, IndexError, TypeError, ValueError:
            error = None  # an unknown status, or malformed fields: reported below
        if error is not None:
            if isinstance(error, AnswerNotKept):
                error.outcome = "unknown"  # an earlier attempt of this write was applied
            return error
    return UnexpectedAnswer(0, f"malformed result: {answer!r:.80}", "unknown")


def _checked(command: Command, answer: Any, types: tuple[type, ...]) -> tuple[Any, ...]:
    if type(answer) is tuple and tuple(map(type, answer)) == types and answer[0] == commands.OK:
        return answer
    raise refused(command, answer)


# -- transactions ------------------------------------------------------------------------------------------------------


class TransactionReader:
    """Decodes the results of transactions.

    :param cluster_id: returns the ID of the cluster, which is part of the tokens of pages.
    """

    def __init__(self, cluster_id: Callable[[], str]) -> None:
        self._tokens = ContinueTokens(cluster_id)

    def read(self, command: Command, answer: Any, _: float | None) -> TransactionResult:
        """Decode the result of a transaction, which may be fenced."""
        _, revision, succeeded, results = _checked(command, answer, (int, int, bool, tuple))
        whole = command[4] if command[0] == commands.FENCED else command
        try:
            return self._outcome(whole, revision, succeeded, results)
        except UnexpectedAnswer as unexpected:
            raise unexpected.with_outcome("unknown") from None  # it was applied, but its result is malformed

    def _outcome(self, whole: Operation, revision: int, succeeded: bool, results: Sequence[Any]) -> TransactionResult:
        ran = whole[3] if succeeded else whole[4]
        if len(results) != len(ran):
            raise UnexpectedAnswer(0, f"expected {len(ran)} results, got {len(results)}")
        decoded = tuple(
            self._result(operation, result, revision) for operation, result in zip(ran, results, strict=True)
        )
        return TransactionResult(succeeded=succeeded, revision=revision, results=decoded)

    def _result(self, operation: Operation, result: Any, revision: int) -> OperationResult:
        code = operation[0]
        if type(result) is not tuple or result[:1] != (code,) or tuple(map(type, result[1:])) not in _RESULTS[code]:
            raise UnexpectedAnswer(0, f"malformed result of an operation: {result!r:.80}")
        if code == commands.GET:
            return record(operation[2], result[1], None)
        if code == commands.RANGE:
            return self._page(operation, result, revision)
        if code == commands.TXN:
            return self._outcome(operation, revision, result[1], result[2])
        if code == commands.DELETE_RANGE:
            return DeletedRange(deleted=result[1], revision=revision)
        if code == commands.INCREMENT:
            return Counter(value=result[1], revision=revision)
        if code == commands.DELETE:
            return Deleted(deleted=result[1], revision=revision)
        return Written(revision=revision)

    def _page(self, operation: Operation, result: tuple[Any, ...], revision: int) -> Page:
        _, _, start, end, _, flags, *of_past = operation
        _, items, count, place = result
        token = None
        if place is not None:
            request = RangeRequest(
                start=start,
                end=end,
                reverse=bool(flags & commands.REVERSE),
                keys_only=bool(flags & commands.KEYS_ONLY),
            )
            position = RangePosition(of_past[0] if of_past else revision, count, place)
            token = self._tokens.seal(request.identity(), position)
        return Page(records=records(items), count=count, revision=revision, next=token)


_NONE: Final = type(None)
_RESULTS: Final[dict[int, tuple[tuple[type, ...], ...]]] = {
    commands.PUT: ((),),
    commands.GET: ((tuple,), (_NONE,)),
    commands.DELETE: ((bool,),),
    commands.INCREMENT: ((int,), (int, int)),
    commands.DELETE_RANGE: ((int,),),
    commands.RANGE: ((tuple, int, bytes), (tuple, int, _NONE)),
    commands.TXN: ((bool, tuple),),
}


# -- reads -------------------------------------------------------------------------------------------------------------


def record(key: bytes, found: Any, staleness: float | None) -> Record | None:
    """Decode a record; ``None`` if the key does not exist."""
    if found is None:
        return None
    value, create_revision, mod_revision, version, lease = _checked_record(found)
    return Record(
        key=key.decode() if key.isascii() else decode_key(key),
        value=value,
        create_revision=create_revision,
        mod_revision=mod_revision,
        version=version,
        lease=lease,
        staleness=staleness,
    )


def value(key: bytes, found: Any, _: float | None) -> bytes | None:
    """Decode only the value of a record."""
    return None if found is None else _checked_record(found)[0]


def text(key: bytes, found: Any, _: float | None) -> str | None:
    """Decode only the value of a record, as text."""
    return None if found is None else text_of(decode_key(key), _checked_record(found)[0])


def _checked_record(found: Any) -> tuple[bytes, int, int, int, int]:
    if type(found) is not tuple or tuple(map(type, found)) != _RECORD:
        raise UnexpectedAnswer(0, f"malformed record: {found!r:.80}")
    return found


def records(items: Sequence[Any]) -> tuple[Record, ...]:
    """Decode keys with their records."""
    decoded: list[Record] = []
    for item in items:
        if type(item) is not tuple or len(item) != 2 or type(item[0]) is not bytes or item[1] is None:
            raise UnexpectedAnswer(0, f"malformed key and record: {item!r:.80}")
        found = record(item[0], item[1], None)
        assert found is not None  # for mypy
        decoded.append(found)
    return tuple(decoded)


class ResponseMap:
    """The response to a read: a map whose values are checked when they are read."""

    def __init__(self, found: Any) -> None:
        if type(found) is not dict:
            raise UnexpectedAnswer(0, f"expected a map, got {found!r:.80}")
        self._found = found

    def integer(self, name: str) -> int:
        """Return an integer."""
        number: int = self._of_type(name, int)
        return number

    def integer_or_none(self, name: str) -> int | None:
        """Return an integer, or ``None`` if it is missing."""
        return None if self._found.get(name) is None else self.integer(name)

    def array(self, name: str) -> tuple[Any, ...]:
        """Return an array."""
        items: tuple[Any, ...] = self._of_type(name, tuple)
        return items

    def keys(self, name: str) -> tuple[str, ...]:
        """Return an array of keys."""
        items = self.array(name)
        if not all(type(item) is bytes for item in items):
            raise self._wrong(name)
        return tuple(map(decode_key, items))

    def token(self) -> str | None:
        """Return the token of the next page; ``None`` on the last."""
        token: str | None = None if self._found.get("continue") is None else self._of_type("continue", str)
        return token

    def raw(self, name: str) -> Any:
        """Return a value of any type, or ``None`` if it is missing."""
        return self._found.get(name)

    def _of_type(self, name: str, expected: type) -> Any:
        found = self._found.get(name)
        if type(found) is not expected:
            raise self._wrong(name)
        return found

    def _wrong(self, name: str) -> UnexpectedAnswer:
        return UnexpectedAnswer(0, f"{name}: unexpected value {self._found.get(name)!r:.80}")


def record_of_past(answer: Any) -> tuple[Any, float | None]:
    """Return the encoded record in the response to ``record``, and its staleness."""
    response = ResponseMap(answer)
    age_ms = response.integer_or_none("staleness_ms")
    return response.raw("record"), None if age_ms is None else age_ms / 1000


def page(answer: Any) -> Page:
    """Decode the response to ``range``."""
    response = ResponseMap(answer)
    return Page(
        records=records(response.array("items")),
        folders=response.keys("folders"),
        count=response.integer("count"),
        revision=response.integer("revision"),
        next=response.token(),
    )


def count(answer: Any) -> int:
    """Decode the response to ``range`` with ``count_only``."""
    return ResponseMap(answer).integer("count")


def lease_info(number: int, answer: Any) -> LeaseInfo:
    """Decode the response to ``lease``."""
    response = ResponseMap(answer)
    ttl, remaining = response.integer("ttl_ms") / 1000, response.integer("remaining_ms") / 1000
    return LeaseInfo(
        id=number, ttl=ttl, remaining=remaining, count=response.integer("count"), keys=response.keys("keys")
    )


def lease_page(answer: Any) -> LeasePage:
    """Decode the response to ``leases``."""
    response = ResponseMap(answer)
    leases: list[LeaseInfo] = []
    for each in response.array("leases"):
        if type(each) is not tuple or tuple(map(type, each)) != (int, int, int, int):
            raise UnexpectedAnswer(0, f"malformed lease: {each!r:.80}")
        number, ttl_ms, remaining_ms, held = each
        leases.append(LeaseInfo(id=number, ttl=ttl_ms / 1000, remaining=remaining_ms / 1000, count=held))
    return LeasePage(leases=tuple(leases), count=response.integer("count"), next=response.token())
