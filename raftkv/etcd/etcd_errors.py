"""The errors of etcd's API: gRPC status codes, and the texts that etcd's clients compare literally."""

from __future__ import annotations

from typing import Final

from raftkv import errors

CANCELLED: Final = 1
UNKNOWN: Final = 2
INVALID_ARGUMENT: Final = 3
DEADLINE_EXCEEDED: Final = 4
NOT_FOUND: Final = 5
PERMISSION_DENIED: Final = 7
RESOURCE_EXHAUSTED: Final = 8
FAILED_PRECONDITION: Final = 9
OUT_OF_RANGE: Final = 11
UNIMPLEMENTED: Final = 12
INTERNAL: Final = 13
UNAVAILABLE: Final = 14
UNAUTHENTICATED: Final = 16


class EtcdError(Exception):
    """A failed call.

    :ivar code: gRPC status code.
    :ivar message: the whole text that the client receives.
    """

    def __init__(self, code: int, message: str) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message

    def __str__(self) -> str:
        return self.message


#: The first matching class counts. Without a text, the error's own is used.
_TRANSLATIONS: Final[tuple[tuple[type[errors.RaftKVError], int, str], ...]] = (
    (errors.OutcomeUnknown, UNAVAILABLE, "request timed out"),
    (errors.RequestTimeout, UNAVAILABLE, "request timed out"),
    (errors.NoLeader, UNAVAILABLE, "no leader"),
    (errors.LevelNotSupported, UNAVAILABLE, ""),
    (errors.Overflow, UNAVAILABLE, ""),
    (errors.Unauthenticated, UNAUTHENTICATED, "invalid auth token"),
    (errors.TlsRequired, INVALID_ARGUMENT, ""),
    (errors.BadRequest, INVALID_ARGUMENT, ""),
    (errors.TooLarge, INVALID_ARGUMENT, "request is too large"),
    (errors.PreconditionFailed, INVALID_ARGUMENT, "key not found"),
    (errors.LeaseNotFound, NOT_FOUND, "requested lease not found"),
    (errors.Forbidden, PERMISSION_DENIED, "permission denied"),
    (errors.LimitReached, RESOURCE_EXHAUSTED, ""),
    (errors.Overloaded, RESOURCE_EXHAUSTED, "too many requests"),
    (errors.DiskFull, RESOURCE_EXHAUSTED, "mvcc: database space exceeded"),
    (errors.SnapshotFailed, RESOURCE_EXHAUSTED, ""),
    (errors.ShareExceeded, RESOURCE_EXHAUSTED, ""),
    (errors.QuotaExceeded, RESOURCE_EXHAUSTED, "mvcc: database space exceeded"),
    (errors.Conflict, FAILED_PRECONDITION, ""),
    (errors.Compacted, OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    (errors.FutureRevision, OUT_OF_RANGE, "mvcc: required revision is a future revision"),
)


def server_error(code: int, text: str) -> EtcdError:
    """Return an error with the prefix by which clients recognise the errors of etcd's server."""
    return EtcdError(code, f"etcdserver: {text}")


def etcd_error(error: errors.RaftKVError) -> EtcdError:
    """Return the error that etcd reports in the same situation."""
    for kind, code, text in _TRANSLATIONS:
        if isinstance(error, kind):
            return server_error(code, text or str(error))
    return server_error(UNKNOWN, str(error))
