"""The errors of etcd's API: gRPC status codes, and the texts that etcd's clients compare literally."""

from typing import Final

from raftkv import errors
from raftkv.access.default_access import LoginRequired
from raftkv.config import Limits
from raftkv.etcd.etcd_messages import EtcdMethod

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
    :ivar limit: names the limit that has refused the call, if the text must be etcd's and so cannot.
    """

    def __init__(self, code: int, message: str, limit: str = "") -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.limit = limit

    def __str__(self) -> str:
        return self.message


#: The first matching class counts. Without a text, the error's own is used.
_TRANSLATIONS: Final[tuple[tuple[type[errors.RaftKVError], int, str], ...]] = (
    (errors.OutcomeUnknown, UNAVAILABLE, "request timed out"),
    (errors.RequestTimeout, UNAVAILABLE, "request timed out"),
    (errors.NoLeader, UNAVAILABLE, "no leader"),
    (errors.Overflow, UNAVAILABLE, ""),
    (LoginRequired, UNAUTHENTICATED, ""),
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


def server_error(code: int, text: str, limit: str = "") -> EtcdError:
    """Return an error with the prefix by which clients recognise the errors of etcd's server."""
    return EtcdError(code, f"etcdserver: {text}", limit)


def request_too_large(method: EtcdMethod, limits: Limits) -> EtcdError:
    """Return the error for a request that is larger than any valid one of its method."""
    max_bytes = method.max_request_bytes(limits)
    by_parts = "limits.maxKeyBytes, limits.maxValueBytes and limits.maxTransactionBytes allow"
    reason = "limits.maxBodyBytes allows" if max_bytes == limits.max_body_bytes else by_parts
    return etcd_error(errors.TooLarge(f"request: more than the {max_bytes} bytes that {reason} for this call"))


def etcd_error(error: errors.RaftKVError) -> EtcdError:
    """Return the error that etcd reports in the same situation.

    etcd's clients compare whole texts, so the limit behind such an error is named beside its text.
    """
    for kind, code, text in _TRANSLATIONS:
        if not isinstance(error, kind):
            continue
        if not text:
            return server_error(code, str(error))
        is_limit = kind in (errors.TooLarge, errors.Overloaded, errors.QuotaExceeded)
        return server_error(code, text, str(error) if is_limit else "")
    return server_error(UNKNOWN, str(error))
