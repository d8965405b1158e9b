"""Reads a JSON document of any size, one element of its lists and maps at a time."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftkv.common.file_kinds import MAX_TEXT_BYTES, TOO_LARGE

_DECODER: Final = json.JSONDecoder()
_NOT_SPACE: Final = re.compile(r"[^ \t\r\n]")
_MARGIN: Final = 16  # characters; nearer to the end of the buffer, a number, word or escape may be cut


class MalformedJson(Exception):
    """The message names the line and column."""


class JsonReader:
    """A position in a document. All methods raise :class:`MalformedJson`.

    :param pieces: the text of the document.
    """

    def __init__(self, pieces: Iterable[str]) -> None:
        self._pieces = iter(pieces)
        self._text = ""
        self._position = 0
        self._line = self._column = 1  # of the beginning of the buffer

    def peek(self) -> str:
        """Skip white space, and return the next character; empty at the end."""
        while not (found := _NOT_SPACE.search(self._text, self._position)):
            self._position = len(self._text)
            if not self._read_more():
                return ""
        self._position = found.start()
        return found[0]

    def value(self) -> Any:
        """Return the next value as a whole."""
        self.peek()
        while True:
            try:
                value, end = _DECODER.raw_decode(self._text, self._position)
            except json.JSONDecodeError as error:
                may_be_cut = error.pos > len(self._text) - _MARGIN or error.msg.startswith("Unterminated string")
                if not (may_be_cut and self._read_more()):
                    raise self._error(error.msg.lower().removesuffix(" at"), error.pos) from None
            except RecursionError, ValueError:
                raise self._error("too many nested values or digits", self._position) from None
            else:
                if end < len(self._text) - _MARGIN or not self._read_more():
                    self._position = end
                    return value

    def items(self) -> Iterator[Any]:
        """Yield the values of the next list."""
        return (self.value() for _ in self._elements("[", "]"))

    def fields(self) -> Iterator[str]:
        """Yield the names of the next map. The caller reads the value after each."""
        for _ in self._elements("{", "}"):
            if self.peek() != '"':
                raise self._error("expected the name of a field", self._position)
            name = self.value()
            self._take(":")
            yield name

    def end(self) -> None:
        """Check that nothing follows."""
        if self.peek():
            raise self._error("unexpected text after the document", self._position)

    def _elements(self, opening: str, closing: str) -> Iterator[None]:
        self._take(opening)
        if self.peek() != closing:
            yield
            while self.peek() == ",":
                self._position += 1
                yield
        self._take(closing)

    def _take(self, expected: str) -> None:
        if self.peek() != expected:
            raise self._error(f"expected '{expected}'", self._position)
        self._position += 1

    def _read_more(self) -> bool:
        """Double the unread text, so that a long value is parsed only a few times; return ``False`` at the end."""
        unread = len(self._text) - self._position
        if unread >= MAX_TEXT_BYTES:
            raise self._error(f"a value {TOO_LARGE}", self._position)
        added, missing = [], min(unread, MAX_TEXT_BYTES - unread)
        for piece in self._pieces:
            added.append(piece)
            missing -= len(piece)
            if missing < 0:
                break
        if added:
            self._line, self._column = self._place(self._position)
            self._text, self._position = "".join([self._text[self._position :], *added]), 0
        return bool(added)

    def _place(self, position: int) -> tuple[int, int]:
        line_end = self._text.rfind("\n", 0, position)  # much faster than counting, and most documents have one line
        lines = self._text.count("\n", 0, line_end + 1)
        return self._line + lines, position - line_end if lines else self._column + position

    def _error(self, problem: str, position: int) -> MalformedJson:
        line, column = self._place(position)
        return MalformedJson(f"line {line}, column {column}: {problem}")
