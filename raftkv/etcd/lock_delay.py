"""Lets requests for etcd's locks wait while a restored or recovered cluster grants no lock.

These locks are keys, so the state machine does not know them. Go's client library takes them with a transaction that
begins with the put of its key.
"""

from functools import partial
from typing import Final

from raftkv.etcd.etcd_calls import EtcdCall, Request, Resume

_TXN: Final = "/etcdserverpb.KV/Txn"
LOCKING_METHODS: Final = frozenset((_TXN, "/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"))


async def wait_for_former_holders(call: EtcdCall, method: str, request: Request) -> None:
    """Wait for the end of the delay, if a call of one of the :data:`LOCKING_METHODS` asks for a lock."""
    if method == _TXN:
        puts = [operation.request_put for operation in request.success[:1]]
        if not any(put.lease and put.key.endswith(b"/%x" % put.lease) for put in puts):  # the key of a contender
            return
    while call.store.state().delays_locks:
        await _pause(call)
        await call.require_leader()  # otherwise cluster time stands still


async def _pause(call: EtcdCall) -> None:
    poll, callbacks = call.member.next_attempt, list[partial[None]]()

    def start(resume: Resume) -> None:
        callbacks.append(partial(resume, None))
        poll.add(callbacks[0])

    try:
        await call.interruptible(start)
    finally:
        while callbacks:
            poll.discard(callbacks.pop())
