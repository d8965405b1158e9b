"""Clients of a cluster.

- :class:`KVClient`: for Twisted, over HTTP; a call that sends a request returns a Deferred. The classes of its
  objects, such as ``Lock`` and ``Leadership``, are here too.
- :class:`raftkv.client.aio.KVClient`: the same for asyncio. :class:`raftkv.client.sync.KVClient`: the same, blocking.
- :class:`NativeClient`: for Twisted, over the RPC port. It is faster, and has calls for keys, ranges, transactions and
  leases.
- :class:`Record`, :class:`Written`, :class:`Page`, :class:`Event` and others: the results, in every flavour.
- :class:`Compare`, :class:`Put`, :class:`Get` and others: the parts of transactions.
- Calls fail with a :class:`RaftKVError`. The errors of servers are in :mod:`raftkv.errors`; the common ones are also
  here.

The folders are layers, and each imports only those after it: the flavours ``native``, ``aio``, ``deferred`` and
``sync``; ``api``; ``recipes``; ``sending``; ``operations`` and ``fences``; ``routing``; ``host``.
``docs/architecture.md`` follows a call through them.

Twisted is imported only when one of the classes for it is used.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raftkv.client.host.call_hook import CallReport
from raftkv.client.model import (
    ANY_REVISION,
    DELETE,
    AnyRevision,
    Counter,
    DeletedRange,
    Deletion,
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
from raftkv.client.recipes.record_mapping import CacheSnapshot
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
    DifferentClusters,
    FenceLost,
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
from raftkv.client.routing.discovered_route import Discovery
from raftkv.client.sending.reporting import ClientCounters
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
    NodeAlone,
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
    from raftkv.client.deferred import (
        Cache,
        Candidate,
        ElectedService,
        Election,
        Items,
        KVClient,
        Leaders,
        Leadership,
        Lease,
        LiveSettings,
        Lock,
        Pages,
        Registration,
        Watch,
    )
    from raftkv.client.native import NativeClient

__all__ = [
    "ANY_REVISION",
    "DELETE",
    "AnswerNotKept",
    "AnyRevision",
    "BadRequest",
    "Cache",
    "CacheSnapshot",
    "CallReport",
    "Candidate",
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
    "Deletion",
    "DifferentClusters",
    "Discovery",
    "DiskFull",
    "ElectedService",
    "Election",
    "ElectionInfo",
    "Event",
    "Fence",
    "FenceLost",
    "Forbidden",
    "FutureRevision",
    "Get",
    "GrantedLease",
    "Increment",
    "Items",
    "KVClient",
    "Leader",
    "Leaders",
    "Leadership",
    "Lease",
    "LeaseInfo",
    "LeaseNotFound",
    "LiveSettings",
    "Lock",
    "LockHeld",
    "LockInfo",
    "LockNotHeld",
    "Member",
    "NativeClient",
    "NoLeader",
    "NodeAlone",
    "NotFound",
    "NotReached",
    "OutcomeUnknown",
    "Overflow",
    "Overloaded",
    "Page",
    "Pages",
    "PreconditionFailed",
    "Put",
    "QuotaExceeded",
    "RaftKVError",
    "Range",
    "Record",
    "Registration",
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
    "Watch",
    "WriteTimeout",
    "Written",
    "exists",
    "missing",
]


def __getattr__(name: str) -> object:
    """Import the classes for Twisted on first use."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, advice = "deferred", "install raftkv-client[twisted], or use raftkv.client.sync or raftkv.client.aio"
    if name == "NativeClient":
        module, advice = "native", "uninstall raftkv-client first, and then install the distribution raftkv"
    try:
        return getattr(import_module(f"{__name__}.{module}"), name)
    except ModuleNotFoundError as error:
        raise ImportError(f"{__name__}.{name} is for Twisted, and needs {error.name}; {advice}") from error
