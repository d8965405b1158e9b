"""What the clients refuse of HTTP and JSON, beside the nearest input that they accept."""

import contextlib
import gc
import json
import pickle
from dataclasses import FrozenInstanceError, asdict, dataclass, replace
from typing import Any

import h11
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import Event, Record, UnexpectedAnswer
from raftkv.client.operations.json_codec import encode_json, parse_json
from raftkv.client.operations.wire_types import EVENTS, WirePage, WireRecord, decode, events_of
from raftkv.client.recipes.settings_models import InvalidValue, SettingsModel
from raftkv.client.sending.http_connections import Connections, Progress
from raftkv.client.sending.runtime import ExchangeFailed, ResponseTooLarge
from raftkv.client.sync import KVClient
from raftkv.client.sync.runtime import BlockingRuntime
from raftkv.common.dialing.blocking_http import encode_request
from raftkv.common.dialing.response_parser import MAX_HEAD_BYTES, MalformedHttp, ResponseParser
from raftkv.errors import BadRequest
from tests import marks
from tests.support.property_tests import seeded
from tests.unit.client.fake_pipes import FakePipe, get, run
from tests.unit.client.fake_streams import CUTS, HEAD, REFUSAL, START, change, chunked, cut

FIELDS = b'"key":"k","value":"\xc3\xa4","create_revision":1,"mod_revision":2,"version":3,"lease":4'
EXPECTED = Record(key="k", value="ä".encode(), create_revision=1, mod_revision=2, version=3, lease=4)
BODY = b'{"kvs":[{%b}],"count":1,"continue":null,"revision":2}' % FIELDS
RESPONSES = (
    b"HTTP/1.1 200 OK\r\nX-Raft-Term: 7\r\nContent-Length: %d\r\n\r\n%b" % (len(BODY), BODY),
    b"HTTP/1.1 100 Continue\r\n\r\n" + HEAD + chunked(BODY[:9], BODY[9:]) + b"0;a=b\r\nX: y\r\n\r\n",
)
#: A place in thousandths of the length, how many bytes are removed there, and what replaces them.
DAMAGE = st.tuples(
    st.integers(0, 1000),
    st.integers(0, 2),
    st.binary(max_size=2) | st.sampled_from([b"\r", b"\n", b"\r\n", b" ", b'"', b"\\", b"1", b"-", b"\xff"]),
)


def damaged(data: bytes, damage: tuple[int, int, bytes]) -> bytes:
    share, removed, inserted = damage
    place = len(data) * share // 1000
    return data[:place] + inserted + data[place + removed :]


def nested(depth: int) -> bytes:
    return b"[" * depth + b"]" * depth


def exchange(*pieces: bytes, max_bytes: int = 10**6) -> Any:
    async def dial(*_: object) -> FakePipe:
        return FakePipe(*pieces)

    return run(Connections(dial, max_idle=1, max_answer_bytes=max_bytes).exchange(get(), Progress()))


class HttpTests(SynchronousTestCase):
    """Responses."""

    def test_head(self) -> None:
        """A head may have 64 KiB, together with the informational responses before it."""
        start, end = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX: ", b"\r\n\r\n"
        largest = start.ljust(MAX_HEAD_BYTES - len(end), b"x") + end
        self.assertEqual(exchange(largest).status, 200)
        for refused in (largest.replace(b"X: ", b"X: x"), b"HTTP/1.1 100 Continue\r\n\r\n" + largest):
            self.assertIn("too large", str(self.assertRaises(ExchangeFailed, exchange, refused)))

    def test_extensions_and_trailers(self) -> None:
        """A chunk extension or a trailer of more than 64 KiB is refused, and many smaller ones are not."""
        for start, end in ((b"1;a=", b"\r\nb\r\n0\r\n\r\n"), (b"1\r\nb\r\n0\r\nX: ", b"\r\n\r\n")):
            self.assertEqual(exchange(HEAD, start, *[b"x" * 1024] * 63, end).body, b"b")
            error = self.assertRaises(ExchangeFailed, exchange, HEAD, start, *[b"x" * 1024] * 65, end)
            self.assertIn("too large", str(error))
        self.assertEqual(exchange(HEAD, *[b"1;a=" + b"x" * 1024, b"\r\nb\r\n"] * 70, b"0\r\n\r\n").body, b"b" * 70)

    def test_body(self) -> None:
        """The limit of a body holds for each framing, and for a length before the body arrives."""
        for response in (*RESPONSES, b"HTTP/1.0 200 OK\r\n\r\n" + BODY):
            self.assertEqual(exchange(response, max_bytes=len(BODY)).body, BODY)
            self.assertRaises(ResponseTooLarge, exchange, response, max_bytes=len(BODY) - 1)
        self.assertRaises(ResponseTooLarge, exchange, RESPONSES[0].removesuffix(BODY), max_bytes=9)

    def test_trailers_are_no_headers(self) -> None:
        """A trailer does not change the headers."""
        self.assertNotIn("x", exchange(RESPONSES[1]).headers)

    def test_headers_are_immutable(self) -> None:
        """No client can change the headers that the next equal response gets."""
        with self.assertRaises(TypeError):
            exchange(RESPONSES[0]).headers["x-raft-term"] = "8"
        self.assertEqual(exchange(RESPONSES[0]).headers["x-raft-term"], "7")

    def test_malformed(self) -> None:
        """Other protocols and ambiguous framings are refused without a wait for more."""
        for head in (
            b"SSH-2.0-x\r\n",
            b"RTSP/1.0 200 OK\r\n\r\n",
            b"HTTP/1.1 099 Low\r\n\r\n",
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length:\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nX : y\r\n\r\n",
        ):
            self.assertRaises(MalformedHttp, ResponseParser().feed, head)

    def test_reuse(self) -> None:
        """A connection can be used again unless anything follows the response."""
        for response in (*RESPONSES, b"HTTP/1.1 204 No Content\r\n\r\n"):
            for more in (b"", b"H", RESPONSES[0]):
                parser = ResponseParser()
                parser.feed(response + more)
                self.assertTrue(parser.is_complete)
                self.assertEqual(parser.is_reusable, not more)

    def test_no_cycle(self) -> None:
        """A parser leaves nothing to the garbage collector, even within a body."""
        gc.collect()
        ResponseParser().feed(RESPONSES[1][:-20])
        self.assertEqual(gc.collect(), 0)

    def test_request(self) -> None:
        """A target or a header cannot add a line to a request of discovery or of a command."""
        self.assertEqual(encode_request("GET", "/", {"A": "é"}, b"b"), "GET / HTTP/1.1\r\nA: é\r\n\r\nb".encode())
        for target, headers in (("/ a", {}), ("/\n", {}), ("/", {"A": "b\r\nC: d"}), ("/", {"A B": ""})):
            self.assertRaises(MalformedHttp, encode_request, "GET", target, headers, b"")


class JsonTests(SynchronousTestCase):
    """Documents."""

    def test_depth(self) -> None:
        """A document that is returned whole may have 1,024 levels. No depth of a skipped field is a traceback."""
        parse_json(b'{"a":[1,2],"b":%b}' % nested(1023).replace(b"[]", b"[1]"))
        self.assertEqual(decode(WireRecord, b'{%b,"new":%b}' % (FIELDS, nested(1023))).to_record(), EXPECTED)
        for depth in (1024, 1_000_000):
            self.assertRaises(ValueError, parse_json, b'{"b":%b}' % nested(depth))
        deep = nested(1_000_000)
        self.assertRaises(UnexpectedAnswer, decode, WireRecord, b'{%b,"new":%b}' % (FIELDS, deep))
        self.assertRaises(UnexpectedAnswer, decode, EVENTS, b'[{"new":%b,"type":"put","kv":{%b}}]' % (deep, FIELDS))

    def test_unknown_fields(self) -> None:
        """Further fields of a later release are ignored at each level, if they are JSON."""
        page = BODY.replace(b"{", b'{"new":{"a":1},')
        self.assertEqual(decode(WirePage, page).to_page(with_values=True).records, (EXPECTED,))
        changes = decode(EVENTS, b'[{"type":"delete","new":1,"kv":{%b},"prev_kv":{"new":1,%b}}]' % (FIELDS, FIELDS))
        expected = Event(type="delete", key="k", revision=2, record=None, previous=EXPECTED)
        self.assertEqual(events_of(changes, is_whole=True), [expected])
        for wrong in (b'"\\ud800"', b"NaN", b"[1,]", b""):
            self.assertRaises(UnexpectedAnswer, decode, WirePage, page.replace(b'{"a":1}', wrong))

    def test_settings(self) -> None:
        """A setting cannot be infinite, not a number, a lone surrogate, or nested too deeply."""

        @dataclass
        class Settings:
            ratio: float = 0.0
            names: list[Any] | None = None

        model = SettingsModel(Settings)
        self.assertEqual(model.build({"ratio": b"9" * 308}).ratio, 1e308)
        for text in (b"NaN", b"1e999", b"+1e999", b"-Infinity", b"9" * 400, b"+" + b"9" * 400):
            self.assertRaises(InvalidValue, model.build, {"ratio": text})
        for text in (b'["\\ud800"]', b"[NaN]", b"[%b]" % (b"9" * 400), nested(1025), nested(500_000)):
            self.assertRaises(InvalidValue, model.build, {"names": text})

    def test_subclasses(self) -> None:
        """An argument may be an instance of a subclass of a number or a text, as NumPy's are."""
        values = [type("Special", (type(each),), {})(each) for each in (1, 1.5, "a")]
        self.assertEqual(encode_json(values), b'[1,1.5,"a"]')
        self.assertRaises(TypeError, encode_json, object())

    def test_results_are_frozen_dataclasses(self) -> None:
        """A decoded event and its record can be hashed, pickled and replaced, and cannot be changed."""
        (event,) = events_of(decode(EVENTS, b'[{"type":"put","kv":{%b}}]' % FIELDS), is_whole=False)
        expected = Event(type="put", key="k", revision=2, record=EXPECTED, previous=None, is_last=False)
        self.assertEqual({event, replace(event), pickle.loads(pickle.dumps(event))}, {expected})
        self.assertEqual(asdict(event), asdict(expected))
        for each in (event, event.record):
            self.assertRaises(FrozenInstanceError, setattr, each, "key", "b")


@marks.long
class DamageTests(SynchronousTestCase):
    """Responses and streams that are cut or damaged at any byte."""

    def test_incomplete(self) -> None:
        """A response that ends early is an error, and one that only pauses is not."""
        for response in RESPONSES:
            for place in range(1, len(response)):
                self.assertRaises(ExchangeFailed, exchange, response[:place])
                self.assertEqual(exchange(response[:place], response[place:]).body, BODY)

    @seeded(500)
    @given(st.sampled_from(RESPONSES), DAMAGE, CUTS)
    def test_response(self, response: bytes, damage: Any, cuts: list[int]) -> None:
        """The client accepts only what h11 and json accept, and finds the same in it."""
        data = damaged(response, damage)
        try:
            answer = exchange(*cut(data, cuts))
        except ExchangeFailed:
            return
        other, body = h11.Connection(h11.CLIENT), b""
        other.send(h11.Request(method="GET", target="/", headers=[("Host", "h")]))
        other.receive_data(data)
        other.receive_data(b"")
        while not isinstance(event := other.next_event(), h11.EndOfMessage):
            body += getattr(event, "data", b"")
        self.assertEqual(answer.body, body)
        with contextlib.suppress(UnexpectedAnswer):
            (record,) = decode(WirePage, body).to_page(with_values=True).records
            (fields,) = json.loads(body.decode(errors="replace"))["kvs"]  # a skipped field may be no text
            self.assertEqual((record.key, record.text), (fields["key"], fields["value"]))

    @seeded(200)
    @given(DAMAGE, st.booleans(), CUTS)
    def test_stream(self, damage: Any, ends_there: bool, cuts: list[int]) -> None:
        """A watch returns the events before the damage, and only whole revisions. Then it reconnects or fails."""
        changes = [change(1, b"a", b"1", is_last=False), change(1, b"b", None), change(2, b"\xff", b"\xff", b"1")]
        first, *others = (message.partition(b"data: ")[2].rstrip() for message, _ in changes)
        lists = b"event: events\ndata: [%b]\n\nevent: events\nid: 2\ndata: [%b]\n\n" % (first, b",".join(others))
        last_message, last = change(3, b"c", b"3")
        rest = chunked(lists.replace(b":1,", b":4,").replace(b":2,", b":5,").replace(b":1}", b":4}"))
        rest = rest.replace(b"id: 2", b"id: 5")
        tail = rest[: (len(rest) - 3) * damage[0] // 1000] if ends_there else damaged(rest, damage)
        pipes = [FakePipe(*cut(HEAD + chunked(START, lists, last_message) + tail, cuts)), FakePipe(REFUSAL)]

        async def dial(*_: object) -> FakePipe:
            return pipes.pop(0)

        self.patch(BlockingRuntime, "_dial", dial)
        found: list[Event] = []
        with KVClient("http://h:1") as client, self.assertRaises((BadRequest, UnexpectedAnswer)):
            found.extend(client.watch())
        self.assertEqual(found[:4], [*(event for _, event in changes), last])
        self.assertTrue(found[-1].is_last)
        if ends_there:
            self.assertEqual(found[4:], [])
