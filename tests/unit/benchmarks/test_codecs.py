"""The codecs of the load generators."""

import random
import struct
import zlib
from dataclasses import replace
from typing import Any

import hpack
import msgpack
from twisted.trial.unittest import SynchronousTestCase

from benchmarks.load import wrk
from benchmarks.load.closed import make_codec
from benchmarks.load.grpc import LATER_HEADERS, LIKE_GO, body, frame
from benchmarks.load.interfaces import request
from benchmarks.peers import Etcd, RaftKV
from benchmarks.workloads import WORKLOADS
from raftkv.cli.bench.codecs import Codec
from raftkv.cli.bench.load import Load
from raftkv.etcd.etcd_messages import MESSAGES


def load(protocol: str, operation: str = "put", value_bytes: int = 4, interface: str = "") -> Load:
    """Return a small load."""
    return Load(
        generator="closed",
        protocol=protocol,
        addresses=("127.0.0.1:1",),
        operation=operation,
        value_bytes=value_bytes,
        interface=interface,
        keys=10,
    )


def heard(codec: Codec, data: bytes, seed: int = 1) -> tuple[list[int], list[int], bytes]:
    """Decode bytes in pieces of random sizes; return the combined result."""
    chance = random.Random(seed)
    good: list[int] = []
    bad: list[int] = []
    replies = b""
    while data:
        size = chance.randint(1, 9)
        more_good, more_bad, reply = codec.decode(data[:size])
        data = data[size:]
        good += more_good
        bad += more_bad
        replies += reply
    return good, bad, replies


def frames(data: bytes) -> list[tuple[int, int, int, bytes]]:
    """Split HTTP/2 frames into type, flags, stream and payload."""
    found = []
    while data:
        high, low, kind, flags, stream = struct.unpack_from(">BHBBI", data)
        size = high << 16 | low
        found.append((kind, flags, stream, data[9 : 9 + size]))
        data = data[9 + size :]
    return found


class RpcTests(SynchronousTestCase):
    """raftkv's RPC protocol."""

    def test_put(self) -> None:
        """There is a numbered request for each key; results and errors are distinguished."""
        codec = make_codec(load("rpc"))
        unpacker = msgpack.Unpacker(use_list=False)
        unpacker.feed(codec.encode([b"a", b"b", b"c"]))
        messages = [message for message in unpacker if message != 10]
        self.assertEqual(
            [(m[0], m[1], m[2][0][2:]) for m in messages],
            [(2, n, (k, b"vvvv")) for n, k in enumerate((b"a", b"b", b"c"))],
        )
        answers = [(0, "raftkv"), (20, 1, [[0, 7]]), (21, 0, "overloaded", "", "not_applied", {}), (20, 2, [[1, 7]])]
        data = b"".join(msgpack.packb(answer) + b"\n" for answer in answers)
        self.assertEqual(heard(codec, data), ([1], [0, 2], b""))

    def test_get(self) -> None:
        """A missing key is an error, because all keys of a load exist."""
        codec = make_codec(load("rpc", "get"))
        codec.encode([b"a", b"b"])
        data = b"".join(msgpack.packb(answer) + b"\n" for answer in ((20, 0, [None]), (20, 1, [[b"v", 1, 1, 1, 0]])))
        self.assertEqual(heard(codec, data), ([1], [0], b""))


class HttpTests(SynchronousTestCase):
    """HTTP without wrk."""

    def test_answers(self) -> None:
        """Responses are decoded wherever they are split, and only 2xx is a success."""
        codec = make_codec(load("http", interface="PUT /v1/kv/"))
        codec.encode([b"k"] * 3)
        data = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n"
        self.assertEqual(heard(codec, data + data[:43]), ([0, 2], [1], b""))

    def test_every_door(self) -> None:
        """Every interface has a request for each of its workloads, also in wrk's script."""
        self.patch(Etcd, "version", lambda _: "3.5.16")  # has both interfaces; the program need not be installed
        for work in WORKLOADS:
            for peer in (RaftKV(), Etcd()):
                for interface in peer.interfaces(work) if work.kind == "http" else ():
                    made = load("http", work.operation, 256, interface)
                    text = request(made, b"key0000001").to_bytes()
                    self.assertIn(request(made, made.key(0)).path, wrk.script(made))
                    self.assertIn(b"Content-Length: ", text)

    def test_no_such_door(self) -> None:
        """An unknown interface is an error."""
        self.assertRaises(ValueError, request, load("http", interface="window"), b"k")


class GrpcTests(SynchronousTestCase):
    """etcd's protocol."""

    def begun(self, operation: str = "put", value_bytes: int = 4) -> Codec:
        """Return a codec whose server has sent its settings: 65,535 bytes for a stream."""
        codec = make_codec(load("grpc", operation, value_bytes))
        self.assertTrue(codec.greeting().startswith(b"PRI * HTTP/2.0"))
        self.assertEqual(codec.decode(frame(4, 0, 0, b"")), ([], [], frame(4, 1, 0, b"")))
        return codec

    def test_bodies(self) -> None:
        """Keys and values are fields 1 and 2 of a PutRequest."""
        self.assertEqual(body("put", b"k", b"v" * 200), b"\x0a\x01k\x12\xc8\x01" + b"v" * 200)
        self.assertEqual(body("get", b"k", b""), b"\x0a\x01k")

    def test_streams(self) -> None:
        """Each request has its own stream, and only the first has complete headers."""
        first, data, later, _ = frames(self.begun().encode([b"a", b"b"]))
        self.assertEqual((first[:3], later), ((1, 4, 1), (1, 4, 3, LATER_HEADERS)))
        self.assertIn(b"/etcdserverpb.KV/Put", first[3])
        self.assertEqual(data, (0, 1, 1, b"\0\0\0\0\x09" + body("put", b"a", b"vvvv")))

    def test_like_go(self) -> None:
        """Each request has a new deadline, and the blocks stay valid when they are used again."""
        codec, decoder = make_codec(load("grpc", interface=LIKE_GO)), hpack.Decoder()
        found = [dict(decoder.decode(block)) for kind, _, _, block in frames(codec.encode([b"a"] * 1100)) if kind == 1]
        self.assertEqual({headers[":path"] for headers in found}, {"/etcdserverpb.KV/Put"})
        self.assertEqual(len({headers["grpc-timeout"] for headers in found}), 1000)

    def test_answers(self) -> None:
        """A stream with a message has succeeded; one with only trailers, or a reset, has failed."""
        codec = self.begun()
        codec.encode([b"a", b"b", b"c"])
        message = frame(1, 4, 1, b"\x88") + frame(0, 0, 1, b"\0\0\0\0\0") + frame(1, 5, 1, b"")
        data = message + frame(1, 5, 3, b"\x88") + frame(3, 0, 5, b"\0\0\0\x08") + frame(6, 0, 0, b"12345678")
        self.assertEqual(heard(codec, data), ([0], [1, 2], frame(6, 1, 0, b"12345678")))

    def test_windows(self) -> None:
        """No more data is sent than the flow control of connection and stream allows; the rest follows later."""
        codec = self.begun(value_bytes=70_000)
        sent = frames(codec.encode([b"a"]))
        self.assertEqual(sum(len(payload) for kind, _, _, payload in sent if kind == 0), 65_535)
        self.assertTrue(all(len(payload) <= 16_384 for _, _, _, payload in sent))
        _, _, reply = codec.decode(frame(8, 0, 0, struct.pack(">I", 100_000)))
        self.assertEqual(reply, b"")  # the stream's own window is still full
        _, _, reply = codec.decode(frame(8, 0, 1, struct.pack(">I", 100_000)))
        rest = frames(reply)
        whole = b"".join(payload for kind, _, _, payload in sent + rest if kind == 0)
        self.assertEqual(whole[5:], body("put", b"a", b"v" * 70_000))
        self.assertEqual(rest[-1][1], 1)

    def test_others_wait_behind(self) -> None:
        """A request that follows a blocked one is sent after it, once."""
        codec = self.begun(value_bytes=60_000)
        sent = frames(codec.encode([b"a", b"b"]))
        _, _, reply = codec.decode(frame(8, 0, 0, struct.pack(">I", 2**20)))
        sent += frames(reply)
        for stream, key in ((1, b"a"), (3, b"b")):
            payloads = [payload for kind, _, which, payload in sent if kind == 0 and which == stream]
            self.assertEqual(b"".join(payloads)[5:], body("put", key, b"v" * 60_000))


class CheckedTests(SynchronousTestCase):
    """Responses to swaps and keepalives count only if they are right."""

    def test_compare_and_swap(self) -> None:
        """A key is created, and then compared with the revision of that write; a failed compare is an error."""
        codec = make_codec(load("grpc", "cas"))

        def swap(stream: int, *, succeeded: bool) -> tuple[Any, Any]:
            request = MESSAGES["TxnRequest"].decode(frames(codec.encode([b"key0000001"]))[1][3][5:])
            message = MESSAGES["TxnResponse"].encode({"header": {"revision": 300 + stream}, "succeeded": succeeded})
            answer = frame(0, 0, stream, len(message).to_bytes(5) + message) + frame(1, 5, stream, b"")
            return request, heard(codec, answer)

        first, _ = swap(1, succeeded=True)
        key = first.compare[0].key
        self.assertEqual((first.success[0].request_put.key, first.failure[0].request_range.key), (key, key))
        later = [swap(stream, succeeded=False) for stream in range(3, 41, 2)]
        again = [request.compare[0].mod_revision for request, _ in later if request.compare[0].key == key]
        self.assertEqual((first.compare[0].mod_revision, again, later[0][1]), (0, [301], ([], [1], b"")))

    def test_random_values(self) -> None:
        """Each key has a value of its own, so that a snapshot cannot compress them to nothing."""
        made = replace(load("rpc", "put"), random_values=True, value_bytes=256, keys=1000)
        values = list(map(made.values(), map(made.key, range(1000))))
        self.assertEqual(set(map(len, values)), {256})
        self.assertGreater(len(zlib.compress(b"".join(values))), 0.7 * 256_000)

    def test_keepalives(self) -> None:
        """They share a stream and respect its window; etcd reports a missing lease without a time to live."""
        codec = make_codec(load("grpc", "keepalive"))
        self.assertEqual(sum(len(each[3]) for each in frames(codec.encode([b"key0000001"] * 10_000))), 65_535)
        messages = [MESSAGES["LeaseKeepAliveResponse"].encode({"ID": 600, "TTL": ttl}) for ttl in (0, 600)]
        data = b"".join(len(message).to_bytes(5) + message for message in messages)
        self.assertEqual(heard(codec, frame(0, 0, 1, data[:11]) + frame(0, 0, 1, data[11:])), ([1], [0], b""))
