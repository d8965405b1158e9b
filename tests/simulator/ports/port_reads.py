"""What a port shows of the answer to a query, and the search for a state that explains a response."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from raftkv.errors import Compacted, OutcomeUnknown
from raftkv.kvstore.commands import prefix_range
from tests.simulator.log_replay import LogReplay
from tests.simulator.ports.node_connections import NotExpressible
from tests.simulator.store_queries import Count, LeaseOf, LockOf, Moment, PageQuery, Query, answer_of

Page = tuple[list[Any], list[bytes], str | None]  #: records with their keys, folders, and the token of the next page


def shown_answer(query: Query, moment: Moment) -> Any:
    """Return the part of the correct answer that all ports have; for a refusal, the code of its error."""
    match query, answer_of(query, moment):
        case _, (str(code), _):
            return code
        case PageQuery(), (items, folders, following):
            return items, folders, following is not None
        case LeaseOf(), (_, deadline_ms, keys):
            return keys if deadline_ms > moment.cluster_time_ms else None
        case LockOf(), (token, lease, _, waiting, _):
            _, deadline_ms = moment.leases[lease]
            return (token, lease, waiting) if deadline_ms > moment.cluster_time_ms else None
        case _, answer:
            return answer


def states_up_to(replay: LogReplay, applied_index: int, *, is_applying: bool) -> Iterator[tuple[Moment, int, bool]]:
    """Yield all states of a node so far, latest first, each with its index and whether it is within an entry."""
    for index in range(applied_index, -1, -1):
        yield replay.moment(index), index, False
        if is_applying or index < applied_index:
            for moment in replay.moments_within(index + 1):
                yield moment, index, True


def range_arguments(query: PageQuery | Count) -> dict[str, Any]:
    """Return the arguments of a range but its limit; HTTP and RPC have the same."""
    arguments: dict[str, Any] = {"start": query.start, "end": query.end, "revision": query.revision}
    if isinstance(query, Count):
        arguments["count_only"] = True
    else:
        arguments |= {"reverse": query.reverse, "delimiter": query.delimiter}
        if query.prefix:
            if (query.start, query.end) != prefix_range(query.prefix):
                raise NotExpressible
            arguments |= {"prefix": query.prefix, "start": b"", "end": b""}
    return {name: value for name, value in arguments.items() if value}


async def read_in_two_pages(query: PageQuery, read: Callable[[dict[str, Any]], Awaitable[Page]]) -> Any:
    """Read one record or folder, and the others with the token of that response.

    :param read: sends a request with some further arguments.
    """
    items, folders, token = await read({"limit": 1})
    if token is not None and query.limit > 1:
        try:
            more_items, more_folders, token = await read({"limit": query.limit - 1, "continue": token})
        except Compacted:
            raise OutcomeUnknown("the revision of the first page was compacted") from None
        items, folders = items + more_items, folders + more_folders
    return items, folders, token is not None
