"""Clients of a cluster.

- :class:`KVClient`: for Twisted, over HTTP; every call returns a Deferred.
- :class:`raftkv.client.aio.KVClient`: the same for asyncio. :class:`raftkv.client.sync.KVClient`: the same, blocking.
- :class:`NativeClient`: for Twisted, over the RPC port. It is faster, and has calls for keys, ranges, transactions and
  leases.
- :class:`Record`, :class:`Written`, :class:`Page`, :class:`Event` and others: the results, in every flavour.
- :class:`Compare`, :class:`Put`, :class:`Get` and others: the parts of transactions.
- Calls fail with a :class:`RaftKVError`. The errors of servers are in :mod:`raftkv.errors`; the common ones are also
  here.

The flavours ``aio``, ``deferred`` and ``sync`` list the same methods, which are written once in ``key_calls`` and
``calls``, and each has a ``runtime`` that waits and sends. Below that, ``programs`` carries out calls, watches, leases,
locks and elections; ``http_call`` and ``retry`` decide what to send where and when; ``operations`` builds the requests
and reads the responses. ``native`` is the native client.

Twisted is imported only when :class:`KVClient` or :class:`NativeClient` is used.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftkv.client.call_hook import CallReport
from raftkv.client.discovered_route import Discovery
from raftkv.client.model import (
    Counter,
    DeletedRange,
    ElectionInfo,
    Event,
    Fence,
    GrantedLease,
    Leader,
    LeaseInfo,
    LockInfo,
    Page,
    RevokedLease,
    SemaphoreInfo,
    TransactionResult,
    Unlocked,
)
from raftkv.client.record_mapping import CacheSnapshot
from raftkv.client.reporting import ClientCounters
from raftkv.client.requests import (
    Compare,
    Delete,
    DeleteRange,
    Get,
    Increment,
    Put,
    Range,
    Transaction,
    exists,
    missing,
)
from raftkv.client.results import (
    CertificateRefused,
    ClientClosed,
    Cluster,
    Consistency,
    Deleted,
    Member,
    NotReached,
    Record,
    SemaphoreFull,
    StaleCache,
    Status,
    UnexpectedAnswer,
    UnexpectedWriteAnswer,
    ValueNotText,
    Written,
)
from raftkv.errors import (
    AnswerNotKept,
    BadRequest,
    Compacted,
    Conflict,
    DiskFull,
    Forbidden,
    FutureRevision,
    LeaseNotFound,
    LockHeld,
    LockNotHeld,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    Overflow,
    Overloaded,
    PreconditionFailed,
    QuotaExceeded,
    RaftKVError,
    RequestTimeout,
    SequenceReused,
    SequenceTooOld,
    SnapshotFailed,
    TlsRequired,
    TooLarge,
    Unauthenticated,
    WriteTimeout,
)

if TYPE_CHECKING:
    from raftkv.client.deferred import KVClient
    from raftkv.client.native import NativeClient

__all__ = [
    "AnswerNotKept",
    "BadRequest",
    "CacheSnapshot",
    "CallReport",
    "CertificateRefused",
    "ClientClosed",
    "ClientCounters",
    "Cluster",
    "Compacted",
    "Compare",
    "Conflict",
    "Consistency",
    "Counter",
    "Delete",
    "DeleteRange",
    "Deleted",
    "DeletedRange",
    "Discovery",
    "DiskFull",
    "ElectionInfo",
    "Event",
    "Fence",
    "Forbidden",
    "FutureRevision",
    "Get",
    "GrantedLease",
    "Increment",
    "KVClient",
    "Leader",
    "LeaseInfo",
    "LeaseNotFound",
    "LockHeld",
    "LockInfo",
    "LockNotHeld",
    "Member",
    "NativeClient",
    "NoLeader",
    "NotFound",
    "NotReached",
    "OutcomeUnknown",
    "Overflow",
    "Overloaded",
    "Page",
    "PreconditionFailed",
    "Put",
    "QuotaExceeded",
    "RaftKVError",
    "Range",
    "Record",
    "RequestTimeout",
    "RevokedLease",
    "SemaphoreFull",
    "SemaphoreInfo",
    "SequenceReused",
    "SequenceTooOld",
    "SnapshotFailed",
    "StaleCache",
    "Status",
    "TlsRequired",
    "TooLarge",
    "Transaction",
    "TransactionResult",
    "Unauthenticated",
    "UnexpectedAnswer",
    "UnexpectedWriteAnswer",
    "Unlocked",
    "ValueNotText",
    "WriteTimeout",
    "Written",
    "exists",
    "missing",
]


_FOR_TWISTED = {
    "KVClient": ("deferred", "install raftkv-client[twisted], or use raftkv.client.sync or raftkv.client.aio"),
    "NativeClient": ("native", "install the distribution raftkv"),
}


def __getattr__(name: str) -> object:
    """Import the clients for Twisted on first use."""
    if name not in _FOR_TWISTED:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, advice = _FOR_TWISTED[name]
    try:
        return getattr(import_module(f"{__name__}.{module}"), name)
    except ModuleNotFoundError as error:
        raise ImportError(f"{__name__}.{name} is for Twisted, and needs {error.name}; {advice}") from error
