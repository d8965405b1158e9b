"""Codecs for compare-and-swap and leases in etcd's protocol. They check the responses to swaps and keepalives.

The id of a lease is the number in the key of its request, plus one.
"""

import secrets
from collections import defaultdict, deque
from collections.abc import Sequence
from functools import cache
from typing import Final

from benchmarks.load.grpc import PATHS, GrpcCodec, GrpcStream, swap_body
from raftkv.cli.bench.codecs import Codec
from raftkv.cli.bench.load import Load
from raftkv.etcd.etcd_messages import METHODS

OPERATIONS: Final = ("cas", "grant", "keepalive")
TTL_SECONDS: Final = 600
WRONG_ANSWER: Final = "wrong_answer"

_SWAPPED_KEYS: Final = 16  # of a connection, beside those of its outstanding requests
_PREFIX_BYTES: Final = 5  # of a gRPC message


def make_checked_codec(load: Load) -> Codec:
    """Return the codec for one of ``OPERATIONS``."""
    return {"cas": SwapCodec, "grant": GrantCodec, "keepalive": KeepaliveStream}[load.operation](load)


@cache
def _requests(load: Load) -> dict[bytes, bytes]:
    """Return the request for each key's lease. They are encoded before the load begins, once for all connections."""
    encode = METHODS[PATHS[load.operation].decode()].request.encode
    ttl = {"TTL": TTL_SECONDS} if load.operation == "grant" else {}
    return {key: encode({"ID": int(key[-7:]) + 1, **ttl}) for key in map(load.key, range(load.keys))}


class GrantCodec(GrpcCodec):
    """Grants the leases that :class:`KeepaliveStream` renews."""

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._body = _requests(load).__getitem__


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
        stem = f"{load.prefix}/registry/things/{secrets.token_hex(4)}/".encode()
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
