"""Codecs for ranges, transactions and leases, in raftkv's and in etcd's protocol. They decode and check each response.

The key of a request selects the rest. A range has the 1,000 keys that differ from it in the last three digits. A
transaction has the ten that differ in the last digit: if the first exists, it reads five and writes five. A lease has
the number in the key, plus one.
"""

from __future__ import annotations

import secrets
from collections import defaultdict, deque
from collections.abc import Callable, Container, Mapping, Sequence
from functools import cache
from typing import Any, Final

import msgpack

from benchmarks.load.grpc import PATHS, GrpcCodec, GrpcStream, swap_body
from raftkv.bench.codecs import Codec, RpcCodec
from raftkv.bench.load import Load
from raftkv.etcd.etcd_messages import METHODS, CompareResult
from raftkv.kvstore import commands
from raftkv.protocols.framing import pack
from raftkv.protocols.handshake import HELLO
from raftkv.protocols.rpc_port.rpc_messages import CALL, RESULT, WRITE

OPERATIONS: Final = ("range", "txn", "cas", "grant", "keepalive")
RANGE_KEYS: Final = 1000
TTL_SECONDS: Final = 600
WRONG_ANSWER: Final = "wrong_answer"

_READS: Final = 5
_SWAPPED_KEYS: Final = 16  # of a connection, beside those of its outstanding requests
_PREFIX_BYTES: Final = 5  # of a gRPC message
_IGNORED_DIGITS: Final = {"range": 3, "txn": 1}

_RPC_CHECKS: Final[Mapping[str, Callable[[Any, Container[bytes]], bool]]] = {
    "range": lambda page, values: len(page["items"]) == RANGE_KEYS and page["items"][-1][1][0] in values,
    "txn": lambda results, values: results[0][2] and len(results[0][3]) == 10 and results[0][3][0][1][0] in values,
    "grant": lambda results, _: results[0][0] == commands.OK,
    "keepalive": lambda results, _: results[0] == (commands.OK, TTL_SECONDS * 1000),
}
_GRPC_CHECKS: Final[Mapping[str, Callable[[Any, Container[bytes]], bool]]] = {
    "range": lambda page, values: len(page.kvs) == RANGE_KEYS and page.kvs[-1].value in values,
    "txn": lambda txn, values: len(txn.responses) == 10 and txn.responses[0].response_range.kvs[0].value in values,
    "grant": lambda lease, _: lease.TTL == TTL_SECONDS,
}


def make_checked_codec(load: Load) -> Codec:
    """Return the codec for one of ``OPERATIONS``."""
    if load.protocol == "rpc":
        return CheckedRpcCodec(load)
    if load.operation == "cas":
        return SwapCodec(load)
    return KeepaliveStream(load) if load.operation == "keepalive" else CheckedGrpcCodec(load)


def _rpc_request(operation: str, stem: bytes, value_of: Callable[[bytes], bytes]) -> bytes:
    """Return the elements after the type and number of a request."""
    if operation == "range":
        return pack("range") + pack({"prefix": stem})
    if operation == "txn":
        keys = [b"%b%d" % (stem, digit) for digit in range(10)]
        command = commands.transaction(
            [commands.compare(commands.TARGET_VERSION, commands.GREATER, keys[0], 0)],
            [*map(commands.get, keys[:_READS]), *(commands.put(key, value_of(key)) for key in keys[_READS:])],
        )
    else:
        lease = int(stem[-7:]) + 1
        command = commands.grant(TTL_SECONDS * 1000, lease) if operation == "grant" else commands.keepalive(lease)
    return pack((command,)) + pack(0)


def _grpc_request(operation: str, stem: bytes, value_of: Callable[[bytes], bytes]) -> bytes:
    request: dict[str, Any]
    if operation == "range":
        request = {"key": stem, "range_end": commands.prefix_range(stem)[1]}
    elif operation == "txn":
        keys = [b"%b%d" % (stem, digit) for digit in range(10)]
        reads = [{"request_range": {"key": key}} for key in keys[:_READS]]
        writes = [{"request_put": {"key": key, "value": value_of(key)}} for key in keys[_READS:]]
        exists = {"key": keys[0], "result": CompareResult.GREATER, "version": 0}
        request = {"compare": [exists], "success": reads + writes}
    else:
        request = {"ID": int(stem[-7:]) + 1} | ({"TTL": TTL_SECONDS} if operation == "grant" else {})
    return METHODS[PATHS[operation].decode()].request.encode(request)


@cache
def _requests(load: Load) -> dict[bytes, bytes]:
    """Return the request for each key. They are encoded before the load begins, once for all connections."""
    encode = cache(_rpc_request if load.protocol == "rpc" else _grpc_request)
    ignored, value_of = _IGNORED_DIGITS.get(load.operation, 0), load.values()
    return {key: encode(load.operation, key[: len(key) - ignored], value_of) for key in map(load.key, range(load.keys))}


@cache
def _values(load: Load) -> Container[bytes]:
    return frozenset(map(load.values(), map(load.key, range(load.keys))))


def _passes(check: Callable[[Any, Container[bytes]], bool], response: Any, values: Container[bytes]) -> bool:
    try:
        return check(response, values)
    except (IndexError, TypeError):  # a record or result is missing
        return False


class CheckedRpcCodec(RpcCodec):
    """One connection to raftkv, with a message for each request."""

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._requests = _requests(load)
        self._values = _values(load)
        self._check = _RPC_CHECKS[load.operation]
        self._head = msgpack.Packer().pack_array_header(4) + pack(CALL if load.operation == "range" else WRITE)

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a message for each key."""
        first, head, requests = self._next, self._head, self._requests
        self._next += len(keys)
        return b"".join([b"%b%b%b\n" % (head, pack(number), requests[key]) for number, key in enumerate(keys, first)])

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses."""
        good: list[int] = []
        bad: list[int] = []
        self._unpacker.feed(data)
        for message in self._unpacker:
            if message == 10 or message[0] == HELLO:
                continue
            if message[0] != RESULT:
                self._refused(message, bad)
            elif _passes(self._check, message[2], self._values):
                good.append(message[1])
            else:
                bad.append(message[1])
                self.codes[WRONG_ANSWER] += 1
        return good, bad, b""


class CheckedGrpcCodec(GrpcCodec):
    """One connection to etcd, with a call for each request."""

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._body = _requests(load).__getitem__
        self._values = _values(load)
        self._check = _GRPC_CHECKS[load.operation]
        self._decode = METHODS[self._path.decode()].response.decode
        self._payloads: dict[int, list[bytes]] = defaultdict(list)

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses."""
        answered, bad, reply = self._decode_frames(data, self._payloads)
        good = []
        for number in answered:
            message = b"".join(self._payloads.pop(2 * number + 1))[_PREFIX_BYTES:]
            if _passes(self._check, self._decode(message), self._values):
                good.append(number)
            else:
                bad.append(number)
                self.codes[WRONG_ANSWER] += 1
        return good, bad, reply


class SwapCodec(GrpcCodec):
    """Updates as Kubernetes sends them: if the key has the revision of its last write, put it, or else get it.

    Each connection creates keys of its own and never writes one twice at a time, so a failed compare is an error.
    """

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._body = self._swap
        self._value_of = load.values()
        self._decode = METHODS[self._path.decode()].response.decode
        self._payloads: dict[int, list[bytes]] = defaultdict(list)
        stem = b"/registry/things/%b/" % secrets.token_hex(4).encode()
        count = load.outstanding // load.connections + _SWAPPED_KEYS
        self._revisions = deque((b"%b%07d" % (stem, number), 0) for number in range(count))
        self._sent: dict[int, bytes] = {}

    def _swap(self, load_key: bytes) -> bytes:
        key, revision = self._revisions.popleft()
        self._sent[self._next - 1] = key
        return swap_body(key, revision, self._value_of(load_key))

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses, and remember the new revisions."""
        answered, bad, reply = self._decode_frames(data, self._payloads)
        good = []
        for number in answered:
            txn = self._decode(b"".join(self._payloads.pop(2 * number + 1))[_PREFIX_BYTES:])
            if txn.succeeded:
                good.append(number)
                self._revisions.append((self._sent.pop(number), txn.header.revision))
            else:
                bad.append(number)
                self.codes[WRONG_ANSWER] += 1
        for number in bad:  # the key's revision is unknown, so a new key replaces it
            self._revisions.append((self._sent.pop(number) + b"+", 0))
        return good, bad, reply


class KeepaliveStream(GrpcStream):
    """One connection to etcd with one stream of keepalives, which it answers in order."""

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._requests = {key: self.message(request) for key, request in _requests(load).items()}
        self._ending = METHODS[self._path.decode()].response.encode({"TTL": TTL_SECONDS})  # its last field
        self._partial = b""
        self._oldest = 0

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a message for each key."""
        return self.send(b"".join(map(self._requests.__getitem__, keys)))

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses, each of which is shorter than 256 bytes."""
        good: list[int] = []
        bad: list[int] = []
        payload, reply = self.receive(data)
        payload, at, number = self._partial + payload, 0, self._oldest
        size, ending = len(payload), self._ending
        while (start := at + _PREFIX_BYTES) <= size and (end := start + payload[start - 1]) <= size:
            (good if payload.endswith(ending, start, end) else bad).append(number)
            at, number = end, number + 1
        self._partial, self._oldest = payload[at:], number
        if bad:
            self.codes[WRONG_ANSWER] += len(bad)
        return good, bad, reply
