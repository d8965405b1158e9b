"""Converts errors to values for the RPC port, and back.

On the wire, an error is (code, message, outcome, details). Several classes can have the same code of the HTTP API; then
``kind`` in the details distinguishes them. Errors that this version does not know become a :class:`RemoteError` with
the same outcome.
"""

from typing import Any, Final, cast

from raftkv.errors import BY_CODE, Outcome, ProtocolViolation, RaftKVError
from raftkv.protocols.connecting import Unreachable

_MAX_TEXT: Final = 4096


class RemoteError(RaftKVError):
    """Another node responded with an error that is unknown to this version.

    :ivar remote_code: its code.
    """

    def __init__(self, message: str, remote_code: str) -> None:
        super().__init__(message)
        self.remote_code = remote_code

    def __str__(self) -> str:
        return f"{self.args[0]} ({self.remote_code})"


_CLASSES: Final = {**BY_CODE, (Unreachable.code, Unreachable.kind): Unreachable}


def encode_error(error: RaftKVError) -> tuple[str, str, str, dict[str, Any]]:
    """Return code, message, outcome and details of an error."""
    details: dict[str, Any] = {name: getattr(error, name) for name, _ in error.fields}
    if error.kind:
        details["kind"] = error.kind
    if error.retry_after_seconds != type(error).retry_after_seconds:
        details["retry_after_seconds"] = error.retry_after_seconds
    return error.code, str(error)[:_MAX_TEXT], error.outcome, details


def decode_error(code: Any, message: Any, outcome: Any, details: Any) -> RaftKVError:
    """Return an error that another node has sent.

    :raises ProtocolViolation: it is malformed.
    """
    if type(code) is not str or type(message) is not str or type(details) is not dict:
        raise ProtocolViolation("malformed error")
    if outcome not in ("not_applied", "unknown"):
        raise ProtocolViolation("an error with an unknown outcome")
    cls = _CLASSES.get((code, details.get("kind", ""))) or _CLASSES.get((code, ""))
    error = _build(cls, message, details) if cls is not None else None
    if error is None:
        error = RemoteError(message, code)
    # The node that sent the error knows whether the write may have been applied; the class here is only the default.
    if error.outcome != outcome:
        error.outcome = cast(Outcome, outcome)
    wait = details.get("retry_after_seconds")
    if type(wait) is float or type(wait) is int:
        error.retry_after_seconds = float(wait)
    return error


def _build(cls: type[RaftKVError], message: str, details: dict[str, Any]) -> RaftKVError | None:
    if not cls.fields:
        return cls(message)
    if not all(isinstance(details.get(name), expected) for name, expected in cls.fields):
        return None
    return cls(*(details.get(name) for name, _ in cls.fields))
