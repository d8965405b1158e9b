"""A watch returns the same events and errors however its stream is cut into chunks and reads, and reads on demand."""

import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import UnexpectedAnswer
from raftkv.client.recipes.watch_program import MessageParser
from raftkv.client.sending.http_connections import Connections, Progress, WireStream
from raftkv.client.sending.runtime import ExchangeFailed
from raftkv.client.sync import KVClient
from raftkv.client.sync.runtime import BlockingRuntime
from raftkv.errors import BadRequest, Compacted
from tests import marks
from tests.support.property_tests import seeded
from tests.unit.client.fake_pipes import FakePipe, get, run
from tests.unit.client.fake_streams import CUTS, HEAD, REFUSAL, START, change, chunked, cut
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours

COMPACTED = b'event: compacted\ndata: {"compact_revision":99}\n\n'

#: The last message and the end of the body, with the error. ``BadRequest`` is the response to the next stream.
ENDS = (
    (COMPACTED, b"0\r\n\r\n", Compacted),
    (b"event: put\ndata: {\n\n", b"", UnexpectedAnswer),
    (b"event: put\ndata: \xff\n\n" + COMPACTED, b"", BadRequest),
    (b"event: unauthorized\ndata: {}\n\n" + COMPACTED, b"", BadRequest),
    (b"event: put\ndata: {", b"0\r\n\r\n", BadRequest),
    (b"", b"no size\r\n", BadRequest),
)
TEXTS = st.text('a"\\\r\n\0é€😀\u2028\x85\ufeff', max_size=8).map(str.encode) | st.binary(max_size=4)
CHANGES = st.tuples(TEXTS, st.none() | TEXTS, st.none() | TEXTS, st.sampled_from([0, 7, 2**63 - 1]))


class CutTests(SynchronousTestCase):
    """Streams on fake connections."""

    def open(self, pipe: FakePipe) -> WireStream:
        async def dial(*_: object) -> FakePipe:
            return pipe

        return run(Connections(dial, max_idle=0).open(get(), Progress()))

    def test_chunks_that_have_arrived(self) -> None:
        """A piece has all chunks of one read, and the connection is not read again for it."""
        pipe = FakePipe(HEAD, chunked(b"a", b"b") + b"2\r\nc", b"d\r\n1", b"\r\ne\r\n0\r\n\r\n")
        stream = self.open(pipe)
        found = [(run(stream.piece()), len(pipe.pieces)) for _ in range(4)]
        self.assertEqual(found, [(b"abc", 2), (b"d", 1), (b"e", 0), (b"", 0)])

    @marks.long
    @seeded(100)
    @given(st.lists(st.binary(min_size=1, max_size=20), max_size=5), CUTS)
    def test_chunks(self, chunks: list[bytes], cuts: list[int]) -> None:
        """However the reads are cut, all chunks arrive before the end of the body, or before its error."""
        for end, reason in ((b"0\r\n\r\n", ""), (b"no size\r\n", "malformed HTTP"), (b"", "the connection was closed")):
            stream = self.open(FakePipe(*cut(HEAD + chunked(*chunks) + end, cuts)))
            body = b""
            problem = ""
            try:
                while piece := run(stream.piece()):
                    body += piece
            except ExchangeFailed as error:
                problem = str(error)
            self.assertEqual((body, problem[: len(reason) or None]), (b"".join(chunks), reason))

    @marks.long
    @seeded(200)
    @given(st.lists(st.sampled_from([b"\r", b"\n", b"\r\n", b"data:", b"id: ", "é😀".encode(), b"\xff"])), CUTS)
    def test_messages(self, parts: list[bytes], cuts: list[int]) -> None:
        """Any lines give the same messages and the same error in one piece, in several, and byte by byte."""

        def parse(pieces: list[bytes]) -> list[object]:
            parser = MessageParser(max_bytes=20)
            found: list[object] = []
            try:
                for piece in pieces:
                    found.extend(parser.feed(piece))
            except ValueError as error:
                found.append(str(error))
            return found

        data = b"data: " + b"".join(parts) + b"\n\n"
        whole = parse([data])
        self.assertTrue(whole)
        self.assertEqual(parse(cut(data, cuts)), whole)
        self.assertEqual(parse([bytes([byte]) for byte in data]), whole)

    @marks.long
    @seeded(60)
    @given(
        st.lists(st.lists(CHANGES, min_size=1, max_size=3), max_size=3),
        st.sampled_from(ENDS),
        st.sampled_from([b"\n", b"\r", b"\r\n"]),
        CUTS,
        CUTS,
    )
    def test_watch(self, revisions: Any, end: Any, line_end: bytes, chunks: list[int], reads: list[int]) -> None:
        """A watch returns its start, each event, and then the error, whatever its chunks, reads and line ends."""
        last_message, end_of_body, error = end
        changes = [
            change(revision, *each, is_last=place == len(together))
            for revision, together in enumerate(revisions, 1)
            for place, each in enumerate(together, 1)
        ]
        body = b"".join([START, *(message for message, _ in changes), last_message]).replace(b"\n", line_end)
        resumed = FakePipe(REFUSAL)
        pipes = [FakePipe(*cut(HEAD + chunked(*cut(body, chunks)) + end_of_body, reads)), resumed]

        async def dial(*_: object) -> FakePipe:
            return pipes.pop(0)

        self.patch(BlockingRuntime, "_dial", dial)
        with KVClient("http://h:1") as client, client.watch() as watch:
            self.assertEqual(watch.ready(), 0)
            self.assertEqual([next(watch) for _ in changes], [event for _, event in changes])
            self.assertRaises(error, next, watch)
        if error is BadRequest:
            self.assertIn(b"Last-Event-ID: %d\r\n" % len(revisions), resumed.written)


class SocketTests(FlavouredTestCase):
    """A server that sends as fast as its socket allows."""

    def watch(self, *messages: bytes) -> tuple[Any, socket.socket]:
        """Start a watch whose first read can have all these messages; return it with the server's end."""
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)
        listener.settimeout(60)

        def serve() -> socket.socket:
            connection, _ = listener.accept()
            self.addCleanup(connection.close)
            connection.recv(65536)
            connection.sendall(HEAD + chunked(START, *messages))
            return connection

        client = self.driver.make(f"http://127.0.0.1:{listener.getsockname()[1]}")
        self.addCleanup(self.run_call, client.close)
        watch = client.watch(silence=600)
        with ThreadPoolExecutor() as pool:
            served = pool.submit(serve)
            self.assertEqual(self.run_call(watch.ready), 0)
            return watch, served.result()

    def test_events_before_an_error(self) -> None:
        """Events that arrive together with the start and with an error are returned between the two."""
        (first, put), (second, delete) = change(1, b"k", b"v"), change(2, b"k", None)
        watch, _ = self.watch(first, second, COMPACTED)
        self.assertEqual([self.next_of(watch), self.next_of(watch)], [put, delete])
        self.fails(Compacted, self.step(watch))

    def test_revision_for_resuming(self) -> None:
        """``revision`` does not pass an event that has arrived and was not returned, also after the watch has ended."""
        watch, _ = self.watch(*(change(revision, b"k", b"v")[0] for revision in (2, 3, 6)))
        self.assertEqual((self.next_of(watch).revision, watch.revision), (2, 2))
        self.next_of(watch)
        self.run_call(watch.close)
        self.assertIn(watch.revision, range(3, 6))

    def test_slow_consumer(self) -> None:
        """A consumer that takes one event makes the server wait, and holds less than a megabyte of further events."""
        watch, connection = self.watch()
        connection.settimeout(0.1)
        with self.assertRaises(TimeoutError):
            for revision in range(1, 4000):
                connection.sendall(chunked(change(revision, b"k", b"x" * 10_000)[0]))
        for taken in range(1, min(revision, 50)):
            self.assertEqual(self.next_of(watch).revision, taken)
            self.assertLess(len(watch._program.at_hand), 100)


in_all_flavours(globals(), SocketTests)
