"""The calls of the RPC port: questions about the node, and reads of ranges, old revisions and leases.

``rpc_messages`` describes their names, arguments and responses. Ranges are read by the same code as over HTTP
(:mod:`raftkv.access.reads`).
"""

import math
import sys
from collections.abc import Callable, Collection, Generator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from raftkv.access.caller_access import Access
from raftkv.access.reads.continue_tokens import ContinueTokens
from raftkv.access.reads.lease_listing import LISTED, MAX_LISTED, listed_leases, living_lease, remaining_ms
from raftkv.access.reads.range_reads import (
    RangePosition,
    RangeQuery,
    RangeReads,
    RangeRequest,
    RangeSteps,
    when_history_is_loaded,
)
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.config import Limits
from raftkv.errors import BadRequest, RaftKVError, TooLarge, brief
from raftkv.interfaces import Consistency, INode
from raftkv.kvstore.command_checks import NUMBER_LIMIT, CommandLimits, checked_bound, checked_key, named_range
from raftkv.kvstore.page_cache import Encoding, PageCache
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.protocols.rpc_port.rpc_messages import (
    CONSISTENCIES,
    MAX_STALE_MS,
    PackedRange,
    pack_items,
)

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

#: Handles a CALL: takes its arguments, and returns a value for msgpack or a Deferred, or raises RaftKVError.
Call = Callable[[Mapping[str, Any]], object]
#: Handles a CALL that reads the store as one client may.
StoreCall = Callable[[Access, Mapping[str, Any]], object]

#: Arguments of all reads: the number of a consistency and, for stale reads, the maximum age of the state.
READ_ARGUMENTS: Final = frozenset({"consistency", "max_stale_ms"})

MAX_ARGUMENT_BYTES: Final = 256 * 1024  #: total of one call; enough for two keys and a token
_PART_BYTES: Final = 8  # for each value that is neither text nor bytes, and for each array or map

MAX_LISTED_AT_ONCE: Final = 1_000  #: in one response: records and folders, leases, or keys of a lease
MAX_RANGE_ANSWER_BYTES: Final = 1024 * 1024  #: of packed records and folders, after which a response ends

_PAUSED_SHARE: Final = 1 / 8  # of the memory for responses; beyond it, responses to ranges end early
_MAX_TOKEN_CHARACTERS: Final = 16 * 1024  # much more than a token with the longest key
_RECORD_ARGUMENTS: Final = READ_ARGUMENTS | {"key", "revision"}
_RANGE_ARGUMENTS: Final = READ_ARGUMENTS | {
    *("prefix", "start", "end", "delimiter", "limit", "continue", "reverse", "keys_only", "count_only", "revision"),
}
_LEASE_ARGUMENTS: Final = READ_ARGUMENTS | {"lease", "limit", "after"}
_LEASES_ARGUMENTS: Final = READ_ARGUMENTS | {"limit", "continue"}


def node_calls(node: INode) -> dict[str, Call]:
    """Return the calls that report the status of a node."""

    def leader(arguments: Mapping[str, Any]) -> object:
        known = node.leadership()
        return {
            "node_id": known.node_id,
            "term": known.term,
            "leader": known.leader,
            "http_addr": known.leader_http_addr,
            "rpc_addr": known.leader_rpc_addr,
            "is_leader": known.is_leader,
            "history_id": known.history_id,
            "rpc_addrs": known.rpc_addrs,
            **({"is_alone": len(node.local_cluster()["members"]) == 1} if arguments.get("is_alone") else {}),
        }

    return {"leader": leader, "cluster": lambda _: node.local_cluster(), "status": lambda _: node.status()}


def check_weight(found: Mapping[str, Any], *, nested: bool) -> int:
    """Check the total size of the arguments before they are stored.

    :param nested: whether arrays and maps are allowed.
    :return: the size in bytes.
    :raises BadRequest: an argument is an array or a map.
    :raises TooLarge: the size exceeds ``MAX_ARGUMENT_BYTES``.
    """
    size_bytes = 0
    parts: list[Any] = []  # not by recursion, since msgpack allows deeper nesting than Python
    for name, value in found.items():
        if not nested and isinstance(value, (tuple, dict)):
            raise BadRequest(f"{str(name)[:80]}: expected a single value, got an array or a map")
        parts += (name, value)
    while parts:
        part = parts.pop()
        size_bytes += len(part) if isinstance(part, (bytes, str)) else _PART_BYTES
        if isinstance(part, tuple):
            parts += part
        elif isinstance(part, dict):
            parts += part.keys()
            parts += part.values()
    if size_bytes > MAX_ARGUMENT_BYTES:
        raise TooLarge(f"the arguments have {size_bytes} bytes, at most {MAX_ARGUMENT_BYTES} are allowed")
    return size_bytes


class CallArguments:
    """The arguments of one CALL; nil is the same as a missing argument.

    :param known: the names of all arguments of this call.
    :raises BadRequest: there is an unknown argument, which may change the meaning of the call in a later version.
    """

    def __init__(self, found: Mapping[str, Any], known: Collection[str]) -> None:
        self._found = found
        for name in found:
            if name not in known:
                raise BadRequest(f"unknown argument {str(name)[:80]!r}, expected one of: {', '.join(sorted(known))}")

    def number(self, name: str, *, lowest: int = 1, highest: int = NUMBER_LIMIT - 1, default: int | None = None) -> int:
        """Return a whole number.

        :param default: for a missing argument; ``None`` if the argument is required.
        """
        value = self._found.get(name)
        if value is None and default is not None:
            return default
        if type(value) is not int or not lowest <= value <= highest:
            raise BadRequest(f"{name}: expected a whole number from {lowest} to {highest}, got {brief(value)}")
        return value

    def flag(self, name: str) -> bool:
        """Return true or false; ``False`` if it is missing."""
        value = self._found.get(name)
        if value is not None and type(value) is not bool:
            raise BadRequest(f"{name}: expected true or false, got {brief(value)}")
        return bool(value)

    def key(self, limits: CommandLimits | Limits) -> bytes:
        """Return the argument ``key``."""
        return checked_key(self._found.get("key"), limits)

    def bound(self, name: str, limits: CommandLimits | Limits) -> bytes | None:
        """Return a prefix or the bound of a range, or ``None`` if it is missing."""
        value = self._found.get(name)
        return None if value is None else checked_bound(value, limits, name)

    def text(self, name: str) -> str:
        """Return a string; empty if it is missing."""
        value = self._found.get(name)
        if value is not None and type(value) is not str:
            raise BadRequest(f"{name}: expected a string, got {type(value).__name__}")
        return value or ""

    def token(self) -> bytes | None:
        """Return the token of ``continue``, or ``None`` if it is missing."""
        return None if self._found.get("continue") is None else self.text("continue").encode("utf-8", "surrogatepass")

    def consistency(self) -> tuple[Consistency, float | None]:
        """Return the consistency, and the maximum age of the state for a stale read in seconds."""
        consistency = CONSISTENCIES[self.number("consistency", lowest=0, highest=len(CONSISTENCIES) - 1, default=0)]
        max_stale_ms = self.number("max_stale_ms", lowest=0, highest=MAX_STALE_MS, default=-1)
        if max_stale_ms >= 0 and consistency != "stale":
            raise BadRequest("max_stale: only for stale reads")
        return consistency, None if max_stale_ms < 0 else max_stale_ms / 1000


class StoreCalls:
    """The calls that read the store.

    :param cluster_id: for the tokens of ``continue``, which are valid only in this cluster.
    :param rules: which keys are valid.
    :param limit_bytes: returns the port's memory for responses.
    """

    def __init__(
        self,
        *,
        cluster_id: str,
        rules: CommandRules,
        clock: IReactorTime,
        pages: PageCache,
        limit_bytes: Callable[[], int] = lambda: sys.maxsize,
    ) -> None:
        self._pages = pages
        self._limit_bytes = limit_bytes
        self._paused_bytes = 0  # of the responses to ranges that wait for their next step
        self._limits = rules.limits
        self._tokens = ContinueTokens(lambda: cluster_id)
        self._turns = TurnBudget(clock)

    def table(self) -> dict[str, StoreCall]:
        """Return the calls by name. Each returns a Deferred, which can be cancelled."""
        return {"record": self._record, "range": self._range, "lease": self._lease, "leases": self._leases}

    # -- one key at an old revision --------------------------------------------------------------------------------

    def _record(self, access: Access, found: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        arguments = CallArguments(found, _RECORD_ARGUMENTS)
        key = arguments.key(self._limits)
        revision = arguments.number("revision", default=0)
        is_stale = arguments.consistency()[0] == "stale"

        def serve(state: Store) -> dict[str, Any]:
            answer: dict[str, Any] = {"record": state.get(key, revision)}
            if is_stale:
                answer["staleness_ms"] = age_ms(access)
            return answer

        return self._read(access, arguments, serve, revision)

    # -- ranges -----------------------------------------------------------------------------------------------------

    def _range(self, access: Access, found: Mapping[str, Any]) -> Deferred[object]:
        arguments = CallArguments(found, _RANGE_ARGUMENTS)
        query = self._query(arguments)
        ranges = RangeReads(access, self._tokens, self._turns)
        position = ranges.position_of(query)
        consistency, max_stale = arguments.consistency()
        result: Deferred[object] = Deferred(lambda _: None)

        def ready(error: RaftKVError | None) -> None:
            _fire(result, error, begin)

        def begin() -> object:
            steps = ranges.begin(query, position)
            if query.count_only:
                return _step(self._counted(steps), ranges, result)
            return _step(self._read_page(steps, query.limit), ranges, result)

        ranges.when_readable(position, consistency, max_stale, ready)
        return result

    def _query(self, arguments: CallArguments) -> RangeQuery:
        names = ("prefix", "start", "end", "delimiter")
        prefix, start, end, delimiter = (arguments.bound(name, self._limits) for name in names)
        if delimiter == b"":
            raise BadRequest("delimiter: must not be empty")
        low, high = named_range(prefix, start, end) or (b"", b"")
        token = arguments.token()
        if token is not None and len(token) > _MAX_TOKEN_CHARACTERS:
            raise BadRequest(f"continue: {len(token)} characters, at most {_MAX_TOKEN_CHARACTERS} are allowed")
        return RangeQuery(
            request=RangeRequest(
                start=low,
                end=high,
                reverse=arguments.flag("reverse"),
                keys_only=arguments.flag("keys_only"),
                prefix=prefix or b"",
                delimiter=delimiter or b"",
            ),
            limit=arguments.number("limit", default=0),
            revision=arguments.number("revision", default=0),
            count_only=arguments.flag("count_only"),
            token=token,
        )

    def _counted(self, steps: RangeSteps) -> Generator[bytes, None, dict[str, Any]]:
        count = yield from steps.counted()
        return {"count": count, "revision": steps.revision}

    def _read_page(self, steps: RangeSteps, limit: int) -> Generator[bytes, None, PackedRange]:
        """Read as much as one response may hold, with a pause after each step."""
        request = steps.request
        count = yield from steps.counted()
        encoding = Encoding(pack_items, request.keys_only)
        left = min(limit, MAX_LISTED_AT_ONCE) if limit else MAX_LISTED_AT_ONCE
        items: list[bytes] = []
        folders: list[bytes] = []
        continue_at, bytes_left = steps.beginning, MAX_RANGE_ANSWER_BYTES
        while True:
            page = steps.encoded_page(continue_at, left, bytes_left, encoding, self._pages)
            items += page.records
            folders += page.folders
            bytes_left -= page.size_bytes + sum(map(len, page.folders))
            left -= len(page.records) + len(page.folders)
            continue_at = page.next
            if continue_at is None or left <= 0 or bytes_left <= 0:
                break
            held_bytes = MAX_RANGE_ANSWER_BYTES - bytes_left
            if held_bytes and self._paused_bytes + held_bytes > _PAUSED_SHARE * self._limit_bytes():
                break  # no eviction frees an unfinished response
            self._paused_bytes += held_bytes
            try:
                yield b""
            finally:
                self._paused_bytes -= held_bytes
        position = None if continue_at is None else RangePosition(steps.revision, count, continue_at)
        token = None if position is None else self._tokens.seal(request.identity(), position)
        return PackedRange(items, {"folders": folders, "count": count, "continue": token, "revision": steps.revision})

    # -- leases -----------------------------------------------------------------------------------------------------

    def _lease(self, access: Access, found: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        arguments = CallArguments(found, _LEASE_ARGUMENTS)
        number = arguments.number("lease")
        limit = arguments.number("limit", highest=MAX_LISTED, default=LISTED)
        after = arguments.bound("after", self._limits) or b""

        def serve(state: Store) -> dict[str, Any]:
            lease = living_lease(state, number)
            keys = state.lease_keys(number, after, limit=min(limit, MAX_LISTED_AT_ONCE))
            remaining = remaining_ms(lease, state)
            return {"ttl_ms": lease.ttl_ms, "remaining_ms": remaining, "count": lease.keys, "keys": keys}

        return self._read(access, arguments, serve)

    def _leases(self, access: Access, found: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        arguments = CallArguments(found, _LEASES_ARGUMENTS)
        limit = min(arguments.number("limit", highest=MAX_LISTED, default=LISTED), MAX_LISTED_AT_ONCE)
        token = arguments.token()
        after: int = 0 if token is None else self._tokens.open(("leases",), token, (int,))[0]

        def serve(state: Store) -> dict[str, Any]:
            listed = listed_leases(state, after, limit)
            rows = [(each.lease, each.ttl_ms, remaining_ms(each, state), each.keys) for each in listed.leases]
            following = None if listed.last is None else self._tokens.seal(("leases",), (listed.last,))
            return {"leases": rows, "count": state.lease_count, "continue": following}

        return self._read(access, arguments, serve)

    def _read[T](
        self, access: Access, arguments: CallArguments, serve: Callable[[Store], T], revision: int = 0
    ) -> Deferred[T]:
        """Read in one step after the barrier, in a later turn of the reactor.

        :param revision: the earlier revision that ``serve`` reads; 0 for none.
        """
        consistency, max_stale = arguments.consistency()
        result: Deferred[T] = Deferred(lambda _: None)

        def readable(error: RaftKVError | None) -> None:
            self._turns.soon(lambda: _fire(result, error, lambda: serve(access.state())))

        passed = partial(when_history_is_loaded, access, self._turns, revision, readable) if revision else readable
        access.read(consistency, passed, max_stale_seconds=max_stale)
        return result


def age_ms(access: Access) -> int | None:
    """Return the maximum age of the current state in milliseconds, or ``None`` if it is unknown."""
    staleness = access.staleness()
    return None if staleness is None else math.ceil(staleness * 1000)


def _step(reading: Generator[bytes, None, object], ranges: RangeReads, result: Deferred[object]) -> object:
    """Read a part of a range. Return the answer after the last part; otherwise schedule the next one."""
    try:
        next(reading)
    except StopIteration as ended:
        return ended.value
    ranges.go_on(
        lambda error: _fire(result, error, lambda: _step(reading, ranges, result)), is_wanted=lambda: not result.called
    )
    return None


def _fire(result: Deferred[Any], error: RaftKVError | None, work: Callable[[], Any]) -> None:
    """Fire ``result`` with the result of the work, unless that is ``None``, or with its exception."""
    if result.called:
        return  # cancelled
    try:
        if error is not None:
            raise error
        answer = work()
    except Exception as problem:
        result.errback(problem)
    else:
        if answer is not None:
            result.callback(answer)
