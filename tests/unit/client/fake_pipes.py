"""Connections in memory for the HTTP client, and a way to run its coroutines with them."""

from collections.abc import Coroutine
from typing import Any

from raftkv.client.sending.http_call import HTTPRequest


class FakePipe:
    """A connection whose answers are there already, piece by piece; an exception is raised in its turn."""

    def __init__(self, *pieces: bytes | BaseException) -> None:
        self.pieces = list(pieces)
        self.written = b""
        self.closed = False
        self.quiet = True

    async def write(self, data: bytes) -> None:
        if self.pieces and isinstance(self.pieces[0], OSError) and "write" in str(self.pieces[0]):
            raise self.pieces.pop(0)  # type: ignore[misc]
        self.written += data

    async def read(self) -> bytes:
        piece = self.pieces.pop(0) if self.pieces else b""
        if isinstance(piece, BaseException):
            raise piece
        return piece

    def is_quiet(self) -> bool:
        return self.quiet and not self.closed

    def close(self) -> None:
        self.closed = True


def run[T](program: Coroutine[Any, Any, T]) -> T:
    """Run what never waits."""
    try:
        program.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("it waits")


def get(path: str = "/a") -> HTTPRequest:
    return HTTPRequest(method="GET", url=f"http://h:1{path}", headers={"Accept": "x"}, body=None, timeout_seconds=1.0)
