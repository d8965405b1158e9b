"""Errors as the commands report them: a sentence for people, or an object for programs.

Exit statuses are listed in ``docs/commands.md``.
"""

import sys
from typing import IO, TYPE_CHECKING, Any

import click

from raftkv.cli.printing import json_line

if TYPE_CHECKING:
    from raftkv.errors import RaftKVError

CONDITION_STATUS = 3  #: exit status if the condition of a write does not hold, or a lock is not free
AS_JSON = "raftkv.cli.as_json"  #: key in the ``meta`` of click's context: whether the command has ``--json``
_ADVICE = {
    "unauthenticated": "run 'raftkv login' with the same addresses, or set RAFTKV_TOKEN",
    "tls_required": "for your own CA, give its certificate with --ca or in RAFTKV_CA",
}


class Failure(click.ClickException):
    """An error of a command.

    :ivar exit_code: the exit status.
    :ivar code: the error's ``code`` in JSON; the HTTP API has the same ones.
    :ivar outcome: whether a write may have been applied: ``not_applied`` or ``unknown``.
    :ivar advice: what the user can do, if that is known; ``reason`` is the message without it.
    :ivar fields: more fields for JSON.
    """

    exit_code: int = 1  # type: ignore[misc]  # click's other errors have it in the class

    def __init__(
        self,
        message: str,
        code: str,
        *,
        outcome: str = "not_applied",
        exit_code: int = 1,
        advice: str = "",
        **fields: Any,
    ) -> None:
        super().__init__(f"{message}; {advice}" if advice else message)
        self.reason = message
        self.advice = advice
        self.code = code
        self.outcome = outcome
        self.exit_code = exit_code
        self.fields = fields


def refuse_on_windows(what: str) -> None:
    """Fail on Windows, for something that needs the files, sockets or signals of Unix."""
    if sys.platform == "win32":
        raise Failure(f"{what} cannot work on Windows; use WSL or a container", "unsupported_system")


class JSONFailure(click.ClickException):
    """An error that is printed as one line of JSON on standard error."""

    def __init__(self, failure: click.ClickException) -> None:
        super().__init__(failure.message)
        self.exit_code = failure.exit_code  # type: ignore[misc]  # likewise
        is_usage = isinstance(failure, click.UsageError)
        self._document = {
            "error": {
                "code": getattr(failure, "code", "usage" if is_usage else "failed"),
                "message": failure.format_message(),
                "outcome": getattr(failure, "outcome", "not_applied"),
            },
            **getattr(failure, "fields", {}),
        }

    def show(self, file: IO[Any] | None = None) -> None:
        """Print the error."""
        click.echo(json_line(self._document), nl=False, file=file, err=file is None)


def failure_of(error: RaftKVError) -> Failure:
    """Return an error of the client for the user of a command."""
    from raftkv.errors import LockHeld, LockNotHeld, PreconditionFailed

    fields: dict[str, Any] = error.json_values()
    if needs := getattr(error, "needs", None):
        fields["needs"] = needs
    is_condition = isinstance(error, PreconditionFailed | LockHeld | LockNotHeld)
    return Failure(
        _sentence(error),
        error.code,
        advice=_ADVICE.get(error.code, ""),
        outcome=error.outcome,
        exit_code=CONDITION_STATUS if is_condition else 1,
        **fields,
    )


def with_advice(message: str, code: str) -> str:
    """Add to the message of a node which options of the command can help."""
    return f"{message}; {_ADVICE[code]}" if code in _ADVICE else message


def _sentence(error: RaftKVError) -> str:
    from raftkv.errors import NoLeader, OutcomeUnknown, OverloadTimeout, PreconditionFailed, RaftKVError, RequestTimeout

    cause = error.__cause__
    if isinstance(error, RequestTimeout) and isinstance(cause, NoLeader):
        message = f"the cluster did not answer in time: {cause}. Are most of its nodes running?"
    elif isinstance(error, OverloadTimeout):
        message = f"the cluster has refused all attempts: {cause}"
    elif isinstance(error, RequestTimeout) and isinstance(cause, RaftKVError):
        message = f"the cluster did not answer in time: {cause}"
    elif isinstance(error, PreconditionFailed):
        message = (
            f"the condition does not hold: the key was last changed at revision {error.mod_revision}"
            if error.mod_revision
            else "the condition does not hold: the key does not exist"
        )
    else:
        message = str(error)
    if isinstance(error, OutcomeUnknown) and "may have" not in message:
        message += ". The change may have been applied, or may still be, so a repeat can apply it twice"
    return message
