"""Encodes requests and decodes responses for the load generators, for raftkv's RPC protocol and HTTP.

A codec belongs to one connection and numbers its requests 0, 1, 2, … It does no I/O and knows no time.
"""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from itertools import chain
from struct import Struct
from typing import Final, Protocol
from urllib.parse import quote

from raftkv.cli.bench.load import Load
from raftkv.errors import ProtocolViolation
from raftkv.kvstore.commands import OK, REFUSALS, error_of_result, put
from raftkv.protocols.framing import MIB, FrameLimits, make_unpacker, pack
from raftkv.protocols.handshake import HELLO, REFUSAL, Hello, Purpose, client_identity, decode_hello, encode_hello
from raftkv.protocols.rpc_port.rpc_messages import CALL, CONSISTENCY_NUMBERS, ERROR, GET, MAX_ITEMS, RESULT, WRITE

KEY_NOT_FOUND = "key_not_found"  #: the error code of a read without a result: all keys of a load exist
_MAX_HEAD_BYTES: Final = 64 * 1024
_MAX_CACHE_BYTES: Final = 16 * MIB
_CACHE_ENTRY_BYTES: Final = 200  # approximate, without prefix and value
_CLOSE: Final = b"\r\nconnection: close"


class UnexpectedProtocol(Exception):
    """The server speaks another protocol, or refuses the connection; the message is for users."""


class Codec(Protocol):
    """Encodes and decodes the messages of one connection.

    :ivar codes: how many requests have failed, by error code; the caller clears it.
    :ivar is_closing: whether the server has announced that it will close the connection.
    """

    codes: Counter[str]
    is_closing: bool

    def greeting(self) -> bytes:
        """Return the first message of the connection."""

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a request for each key; they get the next numbers."""

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode received data.

        :return: the numbers of the requests that succeeded, those that failed, and a reply that must be sent at once.
        :raises UnexpectedProtocol: the data is not a response in this protocol.
        """


type CodecFactory = Callable[[Load], Codec]  #: returns the codec of a new connection


#: Packs the start of a write, given its number: an array of four items, the kind, and a number of 64 bits.
_write_start: Final = partial(Struct(">3sQ").pack, bytes((0x94, WRITE, 0xCF)))


@lru_cache(maxsize=1)  # shared by all connections
def put_encoder(load: Load, encode: Callable[[bytes, bytes], bytes]) -> Callable[[bytes], bytes]:
    """Return a function that encodes a key with its value. It caches the results if all of them are small together."""
    value_of = load.values()
    size_bytes = load.keys * (_CACHE_ENTRY_BYTES + 2 * len(load.prefix) + load.value_bytes)

    def encode_key(key: bytes) -> bytes:
        return encode(key, value_of(key))

    return cache(encode_key) if size_bytes <= _MAX_CACHE_BYTES else encode_key


def _pack_write_end(key: bytes, value: bytes) -> bytes:
    return pack((put(key, value),)) + b"\x00\n"  # no flags


class RpcCodec:
    """raftkv's RPC protocol: msgpack messages, separated by line feeds."""

    is_closing = False  # the protocol does not announce it

    def __init__(self, load: Load) -> None:
        self.codes: Counter[str] = Counter()
        self._is_put = load.operation == "put"
        self._value_of = load.values()
        self._write_end = put_encoder(load, _pack_write_end)
        consistency = CONSISTENCY_NUMBERS["stale" if load.operation == "get-stale" else "linearizable"]
        self._consistency = consistency
        self._next = 0
        limits = FrameLimits(max_message_bytes=64 * MIB, max_array_length=MAX_ITEMS)
        self._unpacker = make_unpacker(limits)
        self._login = {name: each for name, each in (("token", load.token), ("namespace", load.namespace)) if each}

    def greeting(self) -> bytes:
        """Return the hello message; requests may follow without waiting."""
        return pack(encode_hello(Hello(identity=client_identity(), purpose=Purpose.CLIENT))) + b"\n"

    def decode_history(self, data: bytes) -> str | None:
        """Return the history in the server's hello; empty if it has none or is no hello, ``None`` before its end."""
        try:
            self._unpacker.feed(data)
            return next((decode_hello(message).identity.history_id or "" for message in self._unpacker), None)
        except ValueError, ProtocolViolation:
            return ""

    def login(self) -> bytes:
        """Return the message that follows the hello, if the load needs one. Requests must wait for its response."""
        return pack((CALL, 0, "login", self._login)) + b"\n" if self._login else b""

    def decode_login(self, data: bytes) -> bool:
        """Return whether the response to the login has arrived.

        :raises ConnectionError: the login failed.
        """
        self._unpacker.feed(data)
        for message in self._unpacker:
            if isinstance(message, tuple) and message[0] != HELLO:
                if message[0] != RESULT:
                    raise ConnectionError(f"the login failed: {message[3 if message[0] == ERROR else 1]}")
                return True
        return False

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a message for each key."""
        first = self._next
        self._next += len(keys)
        if self._is_put:
            starts = map(_write_start, range(first, self._next))
            return b"".join(chain.from_iterable(zip(starts, map(self._write_end, keys), strict=True)))
        consistency = self._consistency
        return b"\n".join([*[pack((GET, first + n, (key,), consistency)) for n, key in enumerate(keys)], b""])

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses."""
        good: list[int] = []
        bad: list[int] = []
        unpacker = self._unpacker
        unpacker.feed(data)
        is_put = self._is_put
        try:
            for message in unpacker:
                if message == 10:
                    continue
                if message[0] == RESULT:
                    result = message[2][0]
                    if result[0] == OK if is_put else result is not None:
                        good.append(message[1])
                    else:
                        bad.append(message[1])
                        self._note(result)
                elif message[0] != HELLO:
                    self._refused(message, bad)
        except (TypeError, ValueError, IndexError) as error:
            raise UnexpectedProtocol("what listens there does not speak raftkv's RPC protocol") from error
        return good, bad, b""

    def _note(self, result: tuple[int, ...] | None) -> None:
        if result is not None and result[0] in REFUSALS and (error := error_of_result(put(b"", b""), result)):
            self.codes[error.code] += 1
        else:
            self.codes[KEY_NOT_FOUND if result is None else f"status_{result[0]}"] += 1

    def _refused(self, message: tuple[object, ...], bad: list[int]) -> None:
        if message[0] == REFUSAL:
            raise UnexpectedProtocol(f"the node refused the connection: {message[1]}")
        kind, number, code = message[:3]
        if kind != ERROR or type(number) is not int:
            raise UnexpectedProtocol(f"the node sent a message of unknown type {kind!r}")
        bad.append(number)
        self.codes[str(code)] += 1


class MixedRpcCodec(RpcCodec):
    """RPC with reads and writes; a separate class, so that a load of one kind pays nothing for it."""

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._mix = load.mix()

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a read or a write for each key, as the mix says."""
        first = self._next
        self._next += len(keys)
        value_of, consistency = self._value_of, self._consistency
        frames = [
            pack((GET, first + n, (key,), consistency))
            if is_read
            else pack((WRITE, first + n, (put(key, value_of(key)),), 0))
            for n, (key, is_read) in enumerate(zip(keys, self._mix, strict=False))
        ]
        frames.append(b"")
        return b"\n".join(frames)

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses: a record starts with its value, the result of a write with a status."""
        good: list[int] = []
        bad: list[int] = []
        unpacker = self._unpacker
        unpacker.feed(data)
        try:
            for message in unpacker:
                if message == 10:
                    continue
                if message[0] == RESULT:
                    result = message[2][0]
                    if result is not None and (type(result[0]) is bytes or result[0] == OK):
                        good.append(message[1])
                    else:
                        bad.append(message[1])
                        self._note(result)
                elif message[0] != HELLO:
                    self._refused(message, bad)
        except (TypeError, ValueError, IndexError) as error:
            raise UnexpectedProtocol("what listens there does not speak raftkv's RPC protocol") from error
        return good, bad, b""


def make_codec(load: Load) -> Codec:
    """Return a codec for a node of raftkv.

    :raises ValueError: the protocol is unknown.
    """
    if load.protocol == "rpc":
        return MixedRpcCodec(load) if load.operation == "mixed" else RpcCodec(load)
    if load.protocol == "http":
        return MixedHttpCodec(load) if load.operation == "mixed" else HttpCodec(load)
    raise ValueError(f"no protocol {load.protocol!r}")


class HttpResponseParser:
    """Parses HTTP/1.1 responses with a Content-Length; they arrive in the order of the requests."""

    def __init__(self) -> None:
        self.codes: Counter[str] = Counter()
        self.is_closing = False
        self._oldest = 0
        self._buffer = b""

    def greeting(self) -> bytes:
        """Return nothing: HTTP has no greeting."""
        return b""

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses."""
        good: list[int] = []
        bad: list[int] = []
        buffer = self._buffer + data
        while (end := buffer.find(b"\r\n\r\n")) >= 0:
            head = buffer[:end].lower()
            at = head.find(b"content-length:")
            if at < 0:
                raise UnexpectedProtocol(f"expected a response with Content-Length, got {head!r:.200}")
            begin = end + 4
            after = begin + int(head[at + 15 :].split(b"\r\n", 1)[0])
            if after > len(buffer):
                break
            if head[9:10] == b"2":
                good.append(self._oldest)
            else:
                bad.append(self._oldest)
                self.codes[error_code(head, buffer[begin:after])] += 1
            self._oldest += 1
            buffer = buffer[after:]
            if _CLOSE in head:  # the node is stopping and does not read later requests
                self.is_closing = True
                break
        if end < 0 and len(buffer) > _MAX_HEAD_BYTES:
            raise UnexpectedProtocol("the server does not speak HTTP")
        self._buffer = buffer
        return good, bad, b""


def error_code(head: bytes, body: bytes) -> str:
    """Return the error code in the JSON body, or ``http_STATUS`` if there is none."""
    try:
        code = json.loads(body)["error"]["code"]
    except ValueError, KeyError, TypeError:
        code = None
    return code if isinstance(code, str) else f"http_{head[9:12].decode('ascii', 'replace')}"


class HttpCodec(HttpResponseParser):
    """Requests for ``/v1/kv/``: a PUT of the raw value, or a GET."""

    def __init__(self, load: Load) -> None:
        super().__init__()
        self._skip = len(load.prefix.encode())
        headers = f"Host: {load.addresses[0]}" + (f"\r\nAuthorization: Bearer {load.token}" if load.token else "")
        namespace = f"/ns/{quote(load.namespace)}" if load.namespace else ""
        path = f"{namespace}/v1/kv/{quote(load.prefix)}"
        length = f"Content-Length: {load.value_bytes}"
        level = "stale" if load.operation == "get-stale" else "linearizable"
        self._put = f"PUT {path}".encode(), f" HTTP/1.1\r\n{headers}\r\n{length}\r\n\r\n".encode()
        self._get = f"GET {path}".encode(), f"?consistency={level} HTTP/1.1\r\n{headers}\r\n\r\n".encode()
        self._is_put = load.operation == "put"
        self._value_of = load.values()

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a request for each key; only the prefix may need escaping."""
        skip, value_of = self._skip, self._value_of
        if self._is_put:
            before, after = self._put
            return b"".join([b"%b%b%b%b" % (before, key[skip:], after, value_of(key)) for key in keys])
        before, after = self._get
        return b"".join([b"%b%b%b" % (before, key[skip:], after) for key in keys])


class MixedHttpCodec(HttpCodec):
    """HTTP with reads and writes."""

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._mix = load.mix()

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a read or a write for each key, as the mix says."""
        skip = self._skip
        pieces: list[bytes] = []
        for key, is_read in zip(keys, self._mix, strict=False):
            before, after = self._get if is_read else self._put
            pieces += (before, key[skip:], after, b"" if is_read else self._value_of(key))
        return b"".join(pieces)
