"""Recognizes the calls of the KV service that an overloaded node serves, because a refusal would leave a lock held.

The locks of etcd's client libraries do not use the Lock service. They delete their key, and do not retry.
"""

from collections.abc import Callable

from google.protobuf.message import DecodeError

from raftkv.config import Limits
from raftkv.errors import RaftKVError
from raftkv.etcd.etcd_calls import Request
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.etcd_messages import SMALL_REQUEST_BYTES, EtcdMethod
from raftkv.etcd.kv_translation import TranslatedTransaction, delete_operations
from raftkv.kvstore.command_checks import CommandChecker
from raftkv.kvstore.command_table import passes_overload


def is_release(method: EtcdMethod, body: bytes, decode: Callable[[bytes], Request], limits: Limits) -> bool:
    """Return whether a call passes although its method can be refused."""
    kind = method.request.name
    if len(body) > SMALL_REQUEST_BYTES or kind not in ("RangeRequest", "DeleteRangeRequest", "TxnRequest"):
        return False
    try:
        request = decode(body)
        if kind == "RangeRequest":
            # A contender looks for its predecessor. After an error, Go's Election forgets its key without deleting it.
            return bool(request.limit == 1 and request.max_create_revision)
        if kind == "DeleteRangeRequest":
            return passes_overload(delete_operations(request)[-1:])
        if any(each.HasField("request_put") for each in request.success):
            return False  # keeps the usual refusal cheap
        return passes_overload([TranslatedTransaction(request, CommandChecker(limits)).command])
    except DecodeError, EtcdError, RaftKVError:
        return False  # an invalid request releases nothing
