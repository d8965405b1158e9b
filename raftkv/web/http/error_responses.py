"""Converts errors to responses: the status code and the JSON document of each error."""

import math
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv import errors
from raftkv.web.http.exchange import JSON, Exchange, Headers, HttpResponse, json_response

STATUS_CODES: Final[dict[str, int]] = {
    errors.BadRequest.code: 400,
    errors.FutureRevision.code: 400,
    errors.TlsRequired.code: 400,
    errors.Unauthenticated.code: 401,
    errors.Forbidden.code: 403,
    errors.KeyNotFound.code: 404,
    errors.NotFound.code: 404,
    errors.LeaseNotFound.code: 404,
    errors.MethodNotAllowed.code: 405,
    errors.Conflict.code: 409,
    errors.SequenceTooOld.code: 409,
    errors.SequenceReused.code: 409,
    errors.LockHeld.code: 409,
    errors.AnswerNotKept.code: 409,
    errors.Compacted.code: 410,
    errors.PreconditionFailed.code: 412,
    errors.LockNotHeld.code: 412,
    errors.NodeAlone.code: 412,
    errors.TooLarge.code: 413,
    errors.UnsupportedMediaType.code: 415,
    errors.Overloaded.code: 429,
    errors.NoLeader.code: 503,
    errors.Removed.code: 503,
    errors.Fenced.code: 503,
    errors.DigestTie.code: 503,
    errors.StateBehind.code: 503,
    "not_ready": 503,
    errors.SnapshotFailed.code: 503,
    errors.OutcomeUnknown.code: 503,
    errors.Overflow.code: 503,
    errors.RequestTimeout.code: 504,
    errors.QuotaExceeded.code: 507,
    errors.DiskFull.code: 507,
}  #: by ``code``, since subclasses may share the code of their base class

INTERNAL: Final = 500  #: status of internal errors, and of codes that are not in the table

_log: Final = Logger()


class SlowRequest(errors.RequestTimeout):
    """The client took too long to send its request: 408, unlike the time-outs of the server, which are 504."""


def status_code(error: errors.RaftKVError) -> int:
    """Return the HTTP status code of an error."""
    if isinstance(error, SlowRequest):
        return 408
    return STATUS_CODES.get(error.code, INTERNAL)


def error_response(error: errors.RaftKVError, *, is_write: bool) -> HttpResponse:
    """Return the response for an error.

    :param is_write: whether the request could have changed anything. The outcome of a failed read is always
        ``not_applied``.
    """
    document: dict[str, object] = {
        "error": {
            "code": error.code,
            "message": str(error) or error.code,
            "outcome": error.outcome if is_write else "not_applied",
        }
    }
    headers: Headers = JSON
    document.update(error.json_values())
    if isinstance(error, errors.MissingRight):
        document["needs"] = error.needs
    if isinstance(error, errors.AnonymousRefused):
        document["setting"] = "auth.anonymous"
    if isinstance(error, errors.Unauthenticated):
        # Not Basic: a browser would ask for a password, and then add it to the requests of other pages too.
        headers = (*headers, (b"WWW-Authenticate", b'Bearer realm="raftkv"'))
    if isinstance(error, errors.MethodNotAllowed):
        headers = (*headers, (b"Allow", ", ".join(error.allowed).encode("ascii")))
    if error.retry_after_seconds is not None:
        # Rounded up: the header has whole seconds, and an earlier retry would be refused again.
        # Only whole nanoseconds count: as a difference of two times, 60 seconds can be 60.00000000000001.
        headers = (*headers, (b"Retry-After", b"%d" % math.ceil(round(error.retry_after_seconds, 9))))
    return json_response(document, status_code(error))._replace(headers=headers)


def internal_error(*, is_write: bool) -> HttpResponse:
    """Return the response for an internal error. Its details are only in the log."""
    document = {
        "error": {
            "code": "internal",
            "message": "an error of the server; its log has the details",
            "outcome": "unknown" if is_write else "not_applied",
        }
    }
    return json_response(document, INTERNAL)


def fail(exchange: Exchange, error: Exception, headers: Headers = ()) -> None:
    """Answer a request with an error.

    :param error: a :exc:`RaftKVError` is reported to the client. Any other is an internal error: it is logged with its
        traceback, and the client only gets the code ``internal``.
    :param headers: additional headers for a :exc:`RaftKVError`.
    :raises InvariantViolation: if ``error`` is one, after it has been answered; likewise a :exc:`StorageError`. The
        caller must pass them on, since they stop the node.
    """
    if isinstance(error, errors.RaftKVError):
        error.__traceback__ = None  # its frames refer to the objects that hold the error: a reference cycle
        response = error_response(error, is_write=exchange.is_write)
        exchange.answer(response._replace(headers=response.headers + headers) if headers else response)
        return
    _log.failure("{route} failed", Failure(error), route=exchange.route)
    if not exchange.is_answered:
        exchange.answer(internal_error(is_write=exchange.is_write))
    if isinstance(error, (errors.InvariantViolation, errors.StorageError)):
        raise error


def fail_with(exchange: Exchange, failure: Failure) -> None:
    """Answer a request with the failure of a ``Deferred``; see :func:`fail`."""
    error = failure.value
    fail(exchange, error if isinstance(error, Exception) else RuntimeError(repr(error)))
