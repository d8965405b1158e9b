"""Commands and queries as requests of the RPC port."""

from typing import Any

from raftkv.interfaces import Command, Consistency
from raftkv.protocols.rpc_port.rpc_messages import CALL, CONSISTENCY_NUMBERS, GET, WRITE
from tests.simulator.ports.node_connections import NodeConnections, NotExpressible, Request
from tests.simulator.ports.port_reads import Page, range_arguments, read_in_two_pages
from tests.simulator.store_queries import Count, GetQuery, LeaseOf, PageQuery, Query


def write(command: Command) -> Request:
    """Return the request for any command."""

    async def request(node: NodeConnections) -> Any:
        (result,) = await node.rpc().request(WRITE, (command,), 0)
        return result

    return request


def read(query: Query, consistency: Consistency, max_stale_seconds: float | None) -> Request:
    """Return the request for a query, or raise :exc:`NotExpressible`."""
    if not isinstance(query, GetQuery | PageQuery | Count | LeaseOf):
        raise NotExpressible
    of_range = range_arguments(query) if isinstance(query, PageQuery | Count) else {}
    reading = {"consistency": CONSISTENCY_NUMBERS[consistency]}
    if max_stale_seconds is not None:
        reading["max_stale_ms"] = int(max_stale_seconds * 1000)

    async def request(node: NodeConnections) -> Any:
        async def call(name: str, **arguments: object) -> Any:
            return await node.rpc().request(CALL, name, {**arguments, **reading})

        async def page(arguments: dict[str, Any]) -> Page:
            found = await call("range", **of_range, **arguments)
            return list(found["items"]), list(found["folders"]), found["continue"]

        match query:
            case GetQuery(revision=0):
                return (await node.rpc().request(GET, (query.key,), *reading.values()))[0]
            case GetQuery():
                return (await call("record", key=query.key, revision=query.revision))["record"]
            case PageQuery():
                return await read_in_two_pages(query, page)
            case Count():
                return (await call("range", **of_range))["count"]
            case LeaseOf():
                return list((await call("lease", lease=query.lease))["keys"])

    return request
