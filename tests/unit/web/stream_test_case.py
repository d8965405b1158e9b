"""The base class for tests of streams of events."""

from tests.unit.web.api_test_case import (
    WatchApiTestCase,
    head_and_rest,
    request,
    unchunked,
)


def progress(revision: int) -> str:
    """Return a progress event."""
    return f'event: progress\nid: {revision}\ndata: {{"revision":{revision}}}\n\n'


class StreamTestCase(WatchApiTestCase):
    """A stream on the open connection of each server."""

    def open(self, target: str = "/v1/watch", *headers: str) -> str:
        """Begin a stream and return its first events."""
        head, rest = head_and_rest(self.send(request("GET", target, *headers)))
        self.assertTrue(head.startswith(b"HTTP/1.1 200 OK\r\n"), head)
        self.assertIn(b"\r\nContent-Type: text/event-stream; charset=utf-8\r\n", head)
        self.assertIn(b"\r\nCache-Control: no-store\r\n", head)
        return unchunked(rest)[0].decode()

    def told(self) -> str:
        """Return the events since the last call."""
        body, is_over = unchunked(self.received())
        self.assertFalse(is_over)
        return body.decode()

    def told_last(self) -> str:
        """Return the events of a stream that has ended, with a complete response."""
        body, is_over = unchunked(self.received())
        self.assertTrue(is_over)
        return body.decode()
