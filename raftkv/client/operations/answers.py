"""Interprets HTTP responses: a checked JSON object, or one of the errors in :mod:`raftkv.errors`.

A response that does not look like raftkv's API raises :class:`~raftkv.client.results.UnexpectedAnswer`.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftkv.client.operations.json_codec import parse_json
from raftkv.client.results import UnexpectedAnswer
from raftkv.errors import BY_CODE, AnonymousRefused, Forbidden, LockHeld, MissingRight, Outcome, RaftKVError

MAX_ANSWER_BYTES: Final = 64 * 1024 * 1024  #: of a response or an event; many times the largest value in JSON
_SHOWN_BYTES: Final = 200  # of a malformed response, in messages


@dataclass(slots=True, kw_only=True)  # not frozen, which would take three times as long
class Answer:
    """An HTTP response.

    :ivar headers: by name in lower case; the last value if a header is repeated.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes


class Fields:
    """A JSON object whose fields are checked when they are read.

    :param answer: the response that contains it, for errors.
    :param found: the object, or another value, which is an error.
    :param where: its path in the body, for messages; empty for the whole body.
    """

    def __init__(self, answer: Answer, found: object, where: str = "") -> None:
        if not isinstance(found, dict):
            raise UnexpectedAnswer(
                answer.status, f"{where or 'the body'} is not a JSON object: {_excerpt(answer.body)}"
            )
        self._answer = answer
        self._where = where
        self.raw: Mapping[str, Any] = found

    def integer(self, name: str) -> int:
        """Return an integer."""
        found = self.raw.get(name)
        if type(found) is int:
            return found
        raise self._wrong(name, "an integer")

    def number(self, name: str) -> float:
        """Return a number."""
        found = self.raw.get(name)
        if isinstance(found, int | float) and not isinstance(found, bool):
            return float(found)
        raise self._wrong(name, "a number")

    def text(self, name: str) -> str:
        """Return a string."""
        found = self.raw.get(name)
        if isinstance(found, str):
            return found
        raise self._wrong(name, "a string")

    def boolean(self, name: str) -> bool:
        """Return true or false."""
        found = self.raw.get(name)
        if isinstance(found, bool):
            return found
        raise self._wrong(name, "true or false")

    def objects(self, name: str) -> list[Fields]:
        """Return a list of objects."""
        found = self.raw.get(name)
        if isinstance(found, list):
            return [Fields(self._answer, item, f"{name}[{index}]") for index, item in enumerate(found)]
        raise self._wrong(name, "a list")

    def object(self, name: str) -> Fields:
        """Return a nested object."""
        return Fields(self._answer, self.raw.get(name), f"{self._where}.{name}" if self._where else name)

    def items(self, name: str) -> list[Callable[[], Fields] | None]:
        """Return a list of objects and nulls: a function that returns the object, or ``None``."""
        found = self.raw.get(name)
        if not isinstance(found, list):
            raise self._wrong(name, "a list")
        return [
            None if item is None else partial(Fields, self._answer, item, f"{name}[{index}]")
            for index, item in enumerate(found)
        ]

    def has(self, name: str) -> bool:
        """Return whether a field exists and is not null."""
        return self.raw.get(name) is not None

    def wrong(self, name: str, expected: str) -> UnexpectedAnswer:
        """Return the error for a field that the caller found to be invalid."""
        return self._wrong(name, expected)

    def _wrong(self, name: str, expected: str) -> UnexpectedAnswer:
        path = f"{self._where}.{name}" if self._where else name
        return UnexpectedAnswer(self._answer.status, f"{path}: found {self.raw.get(name)!r:.80}, expected {expected}")


def fields_of(answer: Answer) -> Fields:
    """Parse the body as a JSON object.

    :raises UnexpectedAnswer: it is not one.
    """
    try:
        found = parse_json(answer.body)
    except ValueError:
        raise UnexpectedAnswer(answer.status, f"the body is not JSON: {_excerpt(answer.body)}") from None
    return Fields(answer, found)


def error_of(answer: Answer, *, is_write: bool, key: bytes = b"", lock: bytes = b"", lease: int = 0) -> RaftKVError:
    """Return the error that a response contains.

    :param is_write: if the response does not say whether a write was applied, its outcome is ``unknown``.
    :param key: the request's, for errors that contain it; likewise ``lock`` and ``lease``.
    """
    try:
        body = fields_of(answer)
        error = Fields(answer, body.raw.get("error"), "error")
        code, message = error.text("code"), error.text("message")
        outcome = _outcome(error)
        cls = BY_CODE.get((code, ""))
        if cls is Forbidden and body.has("needs"):
            made: RaftKVError | None = MissingRight(message, dict(body.object("needs").raw))
        elif code == AnonymousRefused.code and body.raw.get("setting") == "auth.anonymous":
            made = AnonymousRefused(message)
        elif cls is LockHeld:
            made = LockHeld(lock, body.integer("holder"))
        elif cls is None or not cls.fields:
            made = cls(message) if cls is not None else None
        else:
            # The response has only some of the fields; the client knows the others from its request.
            known = {"message": message, "outcome": outcome, "key": key, "name": lock, "lease": lease}
            known |= {"method": message, "allowed": ()}
            made = cls(*(body.integer(name) if name in cls.json_fields else known[name] for name, _ in cls.fields))
    except UnexpectedAnswer as unexpected:
        made = unexpected.with_outcome("unknown" if is_write else "not_applied")
    else:
        if made is None:
            made = UnexpectedAnswer(answer.status, f"{code}: {message}", outcome)
        elif made.outcome != outcome:
            # The class has the usual outcome; the server knows this one.
            made.outcome = outcome
    retry_after = _retry_after(answer)
    if retry_after is not None:
        made.retry_after_seconds = retry_after
    return made


def _outcome(error: Fields) -> Outcome:
    found = error.raw.get("outcome")
    if found == "not_applied" or found == "unknown":
        return "unknown" if found == "unknown" else "not_applied"
    raise error.wrong("outcome", "not_applied or unknown")


def _retry_after(answer: Answer) -> float | None:
    """Return ``Retry-After`` in seconds; ``None`` if it is missing, or a date."""
    try:
        seconds = float(answer.headers.get("retry-after", ""))
    except ValueError:
        return None
    return seconds if math.isfinite(seconds) and seconds >= 0 else None


def _excerpt(body: bytes) -> str:
    shown = body[:_SHOWN_BYTES].decode("utf-8", "backslashreplace")
    return repr(shown) + ("..." if len(body) > _SHOWN_BYTES else "")
