"""Interprets HTTP responses: a JSON object, or one of the errors in :mod:`raftkv.errors`.

A response that does not look like raftkv's API raises :class:`~raftkv.client.results.UnexpectedAnswer`.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec import Struct, convert, field

from raftkv.client.operations.json_codec import parse_json
from raftkv.client.operations.wire_types import decode, decode_field, malformed
from raftkv.client.results import UnexpectedAnswer
from raftkv.errors import BY_CODE, AnonymousRefused, Forbidden, LockHeld, MissingRight, Outcome, RaftKVError

MAX_ANSWER_BYTES: Final = 64 * 1024 * 1024  #: of a response or an event; many times the largest value in JSON


@dataclass(slots=True, kw_only=True)  # not frozen, which would take three times as long
class Answer:
    """An HTTP response.

    :ivar headers: by name in lower case; the last value if a header is repeated.
    :ivar may_be_cut: whether only the end of the connection has ended the body, as behind a proxy that sends no length.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    may_be_cut: bool = False


class _Error(Struct):
    code: str
    message: str
    outcome: Outcome


class _Refusal(Struct):
    error: _Error
    needs: dict[str, Any] | None = None
    setting: object = None


class _CallResult(Struct, rename="kebab", gc=False):
    status: int
    content_type: str
    retry_after: str | None = None
    body: str | None = None
    body_base64: bytes | None = field(default=None, name="body_base64")

    def to_answer(self) -> Answer:
        if (body := self.body_base64 if self.body is None else self.body.encode()) is None:
            raise UnexpectedAnswer(200, "the result of a call has no body")
        headers = {"content-type": self.content_type}
        if self.retry_after is not None:
            headers["retry-after"] = self.retry_after
        return Answer(status=self.status, headers=headers, body=body)


class _CallResults(Struct):
    results: list[_CallResult | None]


def answers_in(answer: Answer) -> list[Answer | None]:
    """Return the responses to calls that have shared a request; ``None`` for one that the node has left out.

    :raises UnexpectedAnswer: one is malformed.
    """
    return [None if each is None else each.to_answer() for each in decode(_CallResults, answer.body).results]


def document_of(answer: Answer) -> dict[str, Any]:
    """Return the whole JSON object of a response, including fields that the client does not know.

    :raises UnexpectedAnswer: it is not one.
    """
    try:
        if isinstance(document := parse_json(answer.body), dict):
            return document
        raise ValueError("expected a JSON object")
    except ValueError as error:
        raise malformed(error, answer.body) from None


def decode_with_raw[T](kind: type[T], answer: Answer) -> T:
    """Decode a result whose ``raw`` is the whole JSON object.

    :raises UnexpectedAnswer: the response is malformed.
    """
    document = document_of(answer)
    try:
        return convert({**document, "raw": document}, kind)
    except ValueError as error:
        raise malformed(error, answer.body) from None


def error_of(answer: Answer, *, is_write: bool, key: bytes = b"", lock: bytes = b"", lease: int = 0) -> RaftKVError:
    """Return the error that a response contains.

    :param is_write: if the response does not say whether a write was applied, its outcome is ``unknown``.
    :param key: the request's, for errors that contain it; likewise ``lock`` and ``lease``.
    """
    try:
        refusal = decode(_Refusal, answer.body)
        code, message, outcome = refusal.error.code, refusal.error.message, refusal.error.outcome
        cls = BY_CODE.get((code, ""))
        if cls is Forbidden and refusal.needs is not None:
            made: RaftKVError | None = MissingRight(message, refusal.needs)
        elif code == AnonymousRefused.code and refusal.setting == "auth.anonymous":
            made = AnonymousRefused(message)
        elif cls is LockHeld:
            made = LockHeld(lock, decode_field("holder", int, answer.body))
        elif cls is None or not cls.fields:
            made = cls(message) if cls is not None else None
        else:
            # The response has only some of the fields; the client knows the others from its request.
            known = {"message": message, "outcome": outcome, "key": key, "name": lock, "lease": lease}
            known |= {"method": message, "allowed": ()}
            for name in cls.json_fields:
                known[name] = decode_field(name, int, answer.body)
            made = cls(*(known[name] for name, _ in cls.fields))
    except UnexpectedAnswer as unexpected:
        made = UnexpectedAnswer(answer.status, unexpected.reason, "unknown" if is_write else "not_applied")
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


def _retry_after(answer: Answer) -> float | None:
    """Return ``Retry-After`` in seconds; ``None`` if it is missing, or a date."""
    try:
        seconds = float(answer.headers.get("retry-after", ""))
    except ValueError:
        return None
    return seconds if math.isfinite(seconds) and seconds >= 0 else None
