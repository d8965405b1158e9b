"""Kubernetes' transaction: write or delete one key if it has a revision, and otherwise perhaps read it.

It is logged as a conditional write. So its result is short, and many can share a write and a request to the leader. If
the compare fails, nothing has changed, and the call takes effect at a linearizable read that follows. The leader still
demands the right to read the key (:func:`raftkv.kvstore.authorization.rights_for`).
"""

from typing import Final

from raftkv.config import Limits
from raftkv.errors import RaftKVError
from raftkv.etcd import kv_service
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response
from raftkv.etcd.etcd_messages import CompareResult, CompareTarget
from raftkv.etcd.kv_translation import transaction_response
from raftkv.interfaces import Command
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import checked_key, checked_value
from raftkv.kvstore.commands import ABSENT, DELETE, EXISTS, OK, PUT

_EQUAL, _MOD = int(CompareResult.EQUAL), int(CompareTarget.MOD)  # members of an enum are slow to look up
#: Fields that are 0 exactly if the key is missing, and the conditions that compare them with 0.
_FIELDS: Final = {CompareTarget.VERSION: "version", CompareTarget.CREATE: "create_revision", _MOD: "mod_revision"}
_AGAINST_ZERO: Final = {_EQUAL: ABSENT, CompareResult.GREATER: EXISTS, CompareResult.NOT_EQUAL: EXISTS}
_EXPECT: Final = {PUT: 4, DELETE: 3}  # the place of the condition in a command


def conditional_write(request: Request, limits: Limits) -> Command | None:
    """Return the conditional put or delete for a valid ``TxnRequest`` of this shape; ``None`` for any other."""
    compares, success, failure = request.compare, request.success, request.failure
    if len(compares) != 1 or len(success) != 1:
        return None
    compare = compares[0]
    key, expect = compare.key, compare.mod_revision
    if expect <= 0 or compare.target != _MOD or compare.result != _EQUAL:
        field = _FIELDS.get(compare.target)
        expect = None if field is None or getattr(compare, field) else _AGAINST_ZERO.get(compare.result)
    if expect is None or compare.range_end:
        return None
    if failure:
        get = failure[0].request_range
        if len(failure) > 1 or get.key != key or get.range_end or get.revision:
            return None
    put = success[0].request_put
    value, lease = put.value, put.lease
    if 3 * len(key) + len(value) > limits.max_transaction_bytes:
        return None
    try:
        checked_key(key, limits)
        checked_value(value, limits)
    except RaftKVError:
        return None
    if put.key == key and not (put.prev_kv or put.ignore_value or put.ignore_lease or lease < 0):
        return commands.put(key, value, expect, lease=lease)
    delete = success[0].request_delete_range
    return commands.delete(key, expect) if delete.key == key and not (delete.range_end or delete.prev_kv) else None


def swapped(command: Command, revision: int, header: Response) -> Response:
    """Return the ``TxnResponse`` of a conditional write whose compare has held."""
    inner = {"revision": revision}
    response: Response
    if command[0] == PUT:
        response = {"response_put": {"header": inner}}
    else:
        response = {"response_delete_range": {"header": inner, "deleted": int(command[3] != ABSENT)}}
    return {"header": {**header, "revision": revision}, "succeeded": True, "responses": [response]}


async def after_failed_compare(call: EtcdCall, request: Request, command: Command) -> Response:
    """Return the ``TxnResponse`` of a conditional write that has changed nothing."""
    state = await call.barrier()
    record, expect = state.get(command[2]), command[_EXPECT[command[0]]]
    if expect in ((ABSENT,) if record is None else (EXISTS, record[2])):
        return await kv_service.transact(call, request)  # the key has changed again, and the compare holds now
    header = call.state_header()
    return transaction_response(request, (OK, header["revision"], False, [(commands.GET, record)]), header)
