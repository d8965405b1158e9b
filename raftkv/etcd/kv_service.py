"""etcd's KV and Lease services. Keys, revisions and leases are those of raftkv's own API."""

import math
from functools import partial
from typing import Final

from raftkv.access.permitted_state import PermittedState
from raftkv.access.reads.lease_listing import LISTED, MAX_LISTED, listed_leases, living_lease, remaining_ms
from raftkv.errors import BadRequest, Compacted, Conflict, FutureRevision, LeaseNotFound, Overloaded
from raftkv.etcd import client_compaction, kv_translation
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, callback, successful
from raftkv.etcd.etcd_errors import OUT_OF_RANGE, RESOURCE_EXHAUSTED, UNIMPLEMENTED, server_error
from raftkv.etcd.etcd_streams import EtcdStream
from raftkv.etcd.response_memory import DOCUMENT_BYTES, Reservation
from raftkv.etcd.sorted_ranges import RevisionReader, is_in_key_order
from raftkv.interfaces import Result
from raftkv.kvstore import commands
from raftkv.kvstore.commands import Operation
from raftkv.transport.memory_account import SHORTAGE

_KEY_BYTES: Final = 48  # memory of a key in a list, besides its length
_LEASE_ID_BITS: Final = 53  # exact in the numbers of JavaScript and Lua
_NOT_A_DNS_TTL: Final = 1 << 31  # CoreDNS takes the low 32 bits of an id for a TTL; with this bit it is 0 (RFC 2181)


# -- KV ---------------------------------------------------------------------------------------------------------------


async def read_range(call: EtcdCall, request: Request) -> Response:
    operation = kv_translation.range_operation(request, call.member.checker)
    await _wait_until_readable(call, request)
    return await range_after_barrier(call, request, operation)


async def stream_range(stream: EtcdStream) -> None:
    """Send the response of :func:`read_range` in parts. Like etcd, it neither sorts nor filters records."""
    call, request = stream.call, await stream.next_request()
    if request is None:
        raise BadRequest("key is not provided")
    operation = kv_translation.range_operation(request, call.member.checker)
    is_small = operation[0] == commands.GET or request.count_only
    if not is_small and not is_in_key_order(operation):
        raise server_error(UNIMPLEMENTED, "RangeStream supports only the order of keys, and no bounds on revisions")
    await _wait_until_readable(call, request)
    if is_small:
        stream.send({"range_response": await range_after_barrier(call, request, operation)})
    else:
        await RevisionReader(call).stream_range(stream, request, operation)


async def _wait_until_readable(call: EtcdCall, request: Request) -> None:
    await call.read("stale" if request.serializable else "linearizable")
    while request.revision and call.store.state().load_history_for(request.revision):
        await call.pause()


async def range_after_barrier(call: EtcdCall, request: Request, operation: Operation) -> Response:
    """Read a range or a key, when there is memory for the response."""

    async def read(reservation: Reservation) -> Response:
        if call.context.is_binary and is_in_key_order(operation):
            return await RevisionReader(call, reservation).encoded_range(operation)
        header = call.state_header()
        if operation[0] != commands.GET:
            result = await RevisionReader(call, reservation).range(operation, may_be_short=True)
            return kv_translation.range_response(request, result, header)
        response = kv_translation.range_response(
            request, (commands.GET, call.store.state().get(*operation[2:])), header
        )
        if "kvs" in response:
            await reservation.grow(len(response["kvs"][0]["value"]))
        return response

    return await call.member.memory.read(call, request, read)


async def put(call: EtcdCall, request: Request) -> Response:
    operations = kv_translation.put_operations(request)
    if len(operations) == 1:
        return {"header": call.header((await call.write(operations[0]))[1])}
    _, revision, _, results = await call.write(commands.transaction((), operations))
    return kv_translation.put_response(request, iter(results), call.header(revision))


async def delete_range(call: EtcdCall, request: Request) -> Response:
    operations = kv_translation.delete_operations(request)
    if not request.prev_kv:
        _, revision, deleted = await call.write(operations[0])
        return {"header": call.header(revision), "deleted": int(deleted)}
    command = commands.transaction((), operations, flags=commands.ETCD_RULES)
    _, revision, _, results = await call.write(command)
    return kv_translation.delete_response(request, iter(results), call.header(revision))


async def transact(call: EtcdCall, request: Request) -> Response:
    translated = kv_translation.TranslatedTransaction(request, call.member.checker)

    def response(result: Result) -> Response:
        return kv_translation.transaction_response(request, result, call.header(result[1]))

    async def read(reservation: Reservation) -> Response:
        return response(await RevisionReader(call, reservation).transaction(translated.command))

    if translated.writes:
        return response(await call.write(translated.command))
    await call.read("stale" if translated.is_serializable else "linearizable")
    return await call.member.memory.read(call, request, read)


async def compact(call: EtcdCall, request: Request) -> Response:
    """Compact the history. etcd refuses a repeat; but a client cannot know that the node has compacted by itself."""
    state, revision = await call.barrier(), request.revision
    if revision > state.revision:
        raise FutureRevision(state.revision)
    if revision <= min(state.compact_revision, client_compaction.last_revision(state)):
        raise Compacted(state.compact_revision)
    if revision:
        fingerprint = call.member.random.randbytes(commands.FINGERPRINT_BYTES)
        remembered = client_compaction.remembered_compaction(state, revision, fingerprint)
        try:
            # The sessions of a user would have other names.
            status = (await callback(partial(call.member.authorizer.write_as_node, remembered)))[0][0]
        except Overloaded:
            status = None  # too many sessions must not prevent a compaction
        if status != commands.OK:
            state = await call.barrier()
            if revision > state.compact_revision:
                await call.write(commands.compact(revision))
            elif status == commands.SEQUENCE_REUSED or revision < client_compaction.last_revision(state):
                raise Compacted(state.compact_revision)  # a simultaneous call came first in the log
    return {"header": call.header()}


# -- Lease ------------------------------------------------------------------------------------------------------------


async def grant(call: EtcdCall, request: Request) -> Response:
    if call.member.limits.max_lease_ttl_seconds < request.TTL:
        limit = f"limits.maxLeaseTTL is {call.member.limits.max_lease_ttl_seconds:.0f} s"
        raise server_error(OUT_OF_RANGE, "too large lease TTL", limit)
    if request.ID < 0:
        raise BadRequest(f"lease ID: expected a number from 1 to 2**63 - 1, got {request.ID}")
    lease, ttl_seconds = await grant_lease(call, request.TTL, request.ID)
    return {"header": call.header(), "ID": lease, "TTL": ttl_seconds}


async def grant_lease(call: EtcdCall, ttl_seconds: int, chosen: int = 0) -> tuple[int, int]:
    """Create a lease, and return its id and its time to live, which is raised to the minimum.

    :param chosen: its id; 0 for a random one.
    """
    ttl_seconds = max(ttl_seconds, math.ceil(call.member.limits.min_lease_ttl_seconds))
    is_repeat = False
    while True:
        lease = chosen or call.member.random.getrandbits(_LEASE_ID_BITS) | _NOT_A_DNS_TTL
        command = commands.grant(ttl_seconds * 1000, lease)
        call.member.checker.check(command)
        result = await call.propose(command)
        if result[0] == commands.LEASE_NOT_FOUND and not is_repeat:
            is_repeat = True  # the lease has ended while the grant waited for a long command
            continue
        if result[0] != commands.LEASE_EXISTS:
            return successful(command, result)[1], ttl_seconds
        if chosen:
            raise Conflict("lease already exists")


async def revoke(call: EtcdCall, request: Request) -> Response:
    result = await call.write(commands.revoke(possible_lease(request.ID)))
    return {"header": call.header(result[1])}


async def time_to_live(call: EtcdCall, request: Request) -> Response:
    """Describe a lease. A lost lease is no error: its TTL is -1."""
    await call.read()
    return await call.member.memory.read(call, request, partial(_describe_lease, call, request))


async def _describe_lease(call: EtcdCall, request: Request, reservation: Reservation) -> Response:
    state = call.store.state()
    if request.keys and isinstance(state, PermittedState):
        state.require_all_keys(request.ID)  # etcd's clients take the list for complete
    keys = page = state.lease_keys(request.ID, limit=MAX_LISTED) if request.keys else []
    max_bytes, limit_name = call.member.memory.largest(is_encoded=False)
    while len(page) == MAX_LISTED:
        size_bytes = reservation.size_bytes + sum(map(len, page)) + len(page) * _KEY_BYTES
        if size_bytes > max_bytes and limit_name == SHORTAGE:
            raise server_error(RESOURCE_EXHAUSTED, f"the keys of the lease exceed {SHORTAGE}; ask without its keys")
        await reservation.grow(size_bytes)
        await call.pause()
        state = call.store.state()
        page = state.lease_keys(request.ID, keys[-1], limit=MAX_LISTED)
        keys += page
    try:
        lease = living_lease(state, request.ID)
    except LeaseNotFound:
        return {"header": call.header(), "ID": request.ID, "TTL": -1}
    return {
        "header": call.header(),
        "ID": request.ID,
        # The cluster time of the state is in the past, so less remains than it says.
        "TTL": (remaining_ms(lease, state) - 1) // 1000,
        "grantedTTL": max(lease.ttl_ms // 1000, 1),
        "keys": keys,
    }


async def list_leases(call: EtcdCall, request: Request) -> Response:
    has_leader = call.member.node.leadership().leader is not None  # etcd needs none for this
    await call.read("linearizable" if has_leader else "stale")

    async def read(reservation: Reservation) -> Response:
        page = listed_leases(call.store.state(), 0, LISTED)
        leases = page.leases
        while page.last is not None:
            await reservation.grow(len(leases) * DOCUMENT_BYTES)
            await call.pause()
            page = listed_leases(call.store.state(), page.last, LISTED)
            leases += page.leases
        return {"header": call.header(), "leases": [{"ID": each.lease} for each in leases]}

    return await call.member.memory.read(call, request, read)


def possible_lease(lease: int) -> int:
    """Return an id that a lease can have; commands give other numbers a special meaning."""
    if lease <= 0:
        raise LeaseNotFound(lease)
    return lease
