"""etcd's Lock and Election services.

Each contender has the key ``NAME/LEASE``, with the lease in hex, and the oldest key wins. Go's client library uses the
same keys without these services, so both kinds of clients exclude each other. A free lock needs no read round, see
``docs/decisions/lock-grants.md``.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from twisted.logger import Logger

from raftkv.access.guarded_requests import recorded_refusal
from raftkv.errors import BadRequest, Compacted, RaftKVError
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, Resume, callback
from raftkv.etcd.etcd_errors import UNKNOWN, EtcdError
from raftkv.etcd.etcd_streams import EtcdStream
from raftkv.etcd.kv_service import grant_lease, possible_lease
from raftkv.etcd.kv_translation import key_range, key_value
from raftkv.etcd.sorted_ranges import RevisionReader
from raftkv.interfaces import Result
from raftkv.interfaces.watches import WatchEvent, WatchRequest
from raftkv.kvstore import commands
from raftkv.kvstore.commands import TARGET_CREATE_REVISION
from raftkv.kvstore.rights import READ

_DEFAULT_TTL_SECONDS: Final = 60  # for a request without a lease
_log: Final = Logger()


async def lock(call: EtcdCall, request: Request) -> Response:
    header, holder = await _acquire(call, request, b"")
    return {"header": header, "key": holder["key"]}


async def unlock(call: EtcdCall, request: Request) -> Response:
    if not request.key:
        raise BadRequest("key is not provided")
    return {"header": call.header((await call.write(commands.delete(request.key)))[1])}


async def campaign(call: EtcdCall, request: Request) -> Response:
    header, holder = await _acquire(call, request, request.value)
    return {"header": header, "leader": holder}


async def proclaim(call: EtcdCall, request: Request) -> Response:
    put = commands.put(request.leader.key, request.value, lease=commands.KEEP_LEASE)
    _, revision, succeeded, _ = await call.write(commands.transaction(_is_leader(request), [put]))
    if not succeeded:
        raise EtcdError(UNKNOWN, "election: not leader")
    return {"header": call.header(revision)}


async def resign(call: EtcdCall, request: Request) -> Response:
    result = await call.write(commands.transaction(_is_leader(request), [commands.delete(request.leader.key)]))
    return {"header": call.header(result[1])}


async def leader(call: EtcdCall, request: Request) -> Response:
    await call.read()
    header = call.state_header()
    found = await _contender(call, request.name)
    if found is None:
        raise EtcdError(UNKNOWN, "election: no leader")
    return {"header": header, "kv": _with_value(call, found, header["revision"])}


async def observe(stream: EtcdStream) -> None:
    """Send the leader of an election, and then each new leader and proclaimed value."""
    call, request = stream.call, await stream.next_request()
    if request is None:
        raise BadRequest("the name of the election is not provided")
    revision, reported = (await call.read()).revision, None
    while True:
        state = await call.barrier("stale")
        revision = max(revision, state.compact_revision)
        found = await _contender(call, request.name, revision=revision)
        if found is not None and found != reported:
            reported = found
            stream.send({"header": call.header(revision), "kv": _with_value(call, found, revision)})
            await stream.until(lambda: stream.is_writable)
        watched = _keys_of(request.name) if found is None else key_range(found["key"], b"")
        revision = await _NextChange(call, watched, after=revision).wait()


async def _acquire(call: EtcdCall, request: Request, value: bytes) -> tuple[Response, Response]:
    """Join the contenders, wait until all earlier ones are gone, and return a header and a ``LeaderKey``."""
    name, clock = request.name, call.member.clock
    start, end = _keys_of(name)
    if not request.lease and call.store.rights.range_refusal(READ, start, end):
        # Grant no lease to a caller that may not see the other contenders. Its right may be newer than our state.
        (await call.barrier()).count(start, end)
    lease = possible_lease(request.lease) if request.lease else (await grant_lease(call, _DEFAULT_TTL_SECONDS))[0]
    key = b"%b/%x" % (name, lease)
    put, count = commands.put(key, value, lease=lease), commands.range_of(start, end, 1, commands.COUNT_ONLY)
    is_absent, sent = commands.compare(TARGET_CREATE_REVISION, commands.EQUAL, key, 0), clock.seconds()
    _, created, is_new, results = await call.write(commands.transaction([is_absent], [count, put]))
    if not is_new:
        is_same, get = commands.compare(commands.TARGET_VALUE, commands.EQUAL, key, value), commands.get(key)
        _, _, _, results = await call.write(commands.transaction([is_same], [get], [put, get]))
        created = results[-1][1][TARGET_CREATE_REVISION]
    holder = {"name": name, "key": key, "rev": created, "lease": lease}
    is_free = is_new and not _count_of(results[0])
    if is_free and call.store.is_recent_grant(lease=lease, revision=created, age_seconds=clock.seconds() - sent):
        return call.header(created), holder
    candidacy = commands.put(key, b"")  # stands for the right that the wait needs
    try:
        while True:
            state = await call.barrier()
            if refusal := recorded_refusal(call.store.rights, candidacy):
                raise refusal
            revision, own = state.revision, state.get(key)
            if own is None or own[TARGET_CREATE_REVISION] != created:
                raise EtcdError(UNKNOWN, "mutex: session is expired")
            earlier = await _contender(call, name, before=created) if created > 1 else None
            if earlier is None:
                return call.header(), holder
            await _NextChange(call, key_range(earlier["key"], b""), after=revision, for_write=candidacy).wait()
    except EtcdError, RaftKVError:
        await _withdraw(call, name, key, created)
        raise


def _count_of(range_result: Result) -> int:
    _, _, count, _ = range_result
    return int(count)


async def _withdraw(call: EtcdCall, name: bytes, key: bytes, created: int) -> None:
    """Delete the key of a contender that has stopped waiting, unless it has won.

    The client may have repeated its request on another node, and hold the lock by the same key. The node deletes it,
    since the rights, rate and limits of the client must not keep the key in the queue.
    """
    start, end = _keys_of(name)
    has_won = commands.compare(TARGET_CREATE_REVISION, commands.GREATER, start, created - 1, end=end)
    is_same = commands.compare(TARGET_CREATE_REVISION, commands.EQUAL, key, created)
    withdrawal = commands.transaction([has_won], [], [commands.transaction([is_same], [commands.delete(key)])])
    namespace = call.store.rights.namespace_name
    try:
        await callback(partial(call.member.authorizer.write_as_node, (withdrawal,), namespace=namespace))
    except RaftKVError as error:
        _log.debug("the key of a cancelled lock request remains until its lease ends: {reason}", reason=error)


def _keys_of(name: bytes) -> tuple[bytes, bytes]:
    return key_range(*commands.prefix_range(name + b"/"))


def _is_leader(request: Request) -> list[commands.Compare]:
    key = request.leader.key
    if not key:
        raise EtcdError(UNKNOWN, '"leader" field must be provided')
    return [
        commands.compare(TARGET_CREATE_REVISION, commands.EQUAL, key, request.leader.rev),
        commands.compare(commands.TARGET_VERSION, commands.GREATER, key, 0),
    ]


async def _contender(call: EtcdCall, name: bytes, *, revision: int = 0, before: int = 0) -> Response | None:
    """Return the oldest contender; with ``before``, the newest one that was created before that revision.

    It has no value: with an engine, each waiting call would hold copies that no limit counts.
    """
    operation = commands.sorted_range(
        *_keys_of(name),
        limit=1,
        flags=commands.KEYS_ONLY | (commands.REVERSE if before else 0),
        revision=revision,
        sort_by=TARGET_CREATE_REVISION,
        max_create_revision=max(before - 1, 0),
    )
    items: list[Response] = (await RevisionReader(call).range(operation))[1]
    return items[0] if items else None


def _with_value(call: EtcdCall, contender: Response, revision: int) -> Response:
    record = call.store.state().get(contender["key"], revision)
    assert record is not None  # the contender was found at this revision
    return key_value(contender["key"], record)


class _NextChange:
    """Waits for one change in a range. Implements :class:`raftkv.interfaces.watches.WatchReceiver`."""

    def __init__(
        self, call: EtcdCall, keys: tuple[bytes, bytes], *, after: int, for_write: commands.Command | None = None
    ) -> None:
        self._call = call
        request = WatchRequest(start=keys[0], end=keys[1], from_revision=after + 1)
        self._watch = call.store.watch(request, self, is_request=False, for_write=for_write)

    async def wait(self) -> int:
        """Return the revision of the change, or the oldest revision if the change may have been compacted."""
        try:
            return int(await self._call.interruptible(self._begin))
        finally:
            self._watch.cancel()

    def _begin(self, resume: Resume) -> None:
        self._resume = resume
        self._watch.begin()

    def begun(self, revision: int) -> None:
        """Keep waiting."""

    def progress(self, revision: int) -> None:
        """Keep waiting."""

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        self._resume(events[0].revision)
        return False

    def ended(self, error: RaftKVError) -> None:
        self._resume(error.compact_revision if isinstance(error, Compacted) else error)
