"""Messages out of a stream of Server-Sent Events, however it is cut."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.recipes.watch_program import MessageParser, StreamMessage

STREAM = (
    b"\xef\xbb\xbf: a comment\r\n\r\nevent: put\r\ndata: {\r\ndata:  1}\r\n\r\n"
    b"id: 7\nevent: progress\ndata: \xc3\xa9\nretry: 5\nunknown\n\n"
    b"data:x\r\rdata\n\nevent: none\n\nid: a\0b\ndata: y\n\n"
)
MESSAGES = [
    StreamMessage(event="put", data=b"{\n 1}", id=None),
    StreamMessage(event="progress", data="é".encode(), id="7"),
    StreamMessage(event="message", data=b"x", id=None),
    StreamMessage(event="message", data=b"", id=None),
    StreamMessage(event="message", data=b"y", id=None),
]


class MessageTests(SynchronousTestCase):
    """The parser."""

    def test_whole(self) -> None:
        """Lines may end in any of the three ways; comments, unknown fields and messages without data are nothing."""
        self.assertEqual(list(MessageParser().feed(STREAM)), MESSAGES)

    def test_any_cut(self) -> None:
        """However the bytes are cut, the messages are the same."""
        for size in range(1, len(STREAM)):
            parser = MessageParser()
            pieces = [STREAM[begin : begin + size] for begin in range(0, len(STREAM), size)]
            self.assertEqual([message for piece in pieces for message in parser.feed(piece)], MESSAGES, f"{size}")

    def test_bounded(self) -> None:
        """A message that does not end is refused once it is too large; many that end are not."""
        parser = MessageParser(max_bytes=100)
        for _ in range(50):
            self.assertEqual(len(list(parser.feed(b"data: 0123456789\n\n"))), 1)
        list(parser.feed(b"data: " + b"x" * 60 + b"\n"))
        with self.assertRaises(ValueError):
            list(parser.feed(b"data: " + b"x" * 60 + b"\n"))

    def test_no_text(self) -> None:
        """A field that is not UTF-8 is refused. The watch checks the data when it decodes that."""
        with self.assertRaises(ValueError):
            list(MessageParser().feed(b"event: \xff\n\n"))
