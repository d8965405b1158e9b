"""The description of a load, which is passed to a generator as JSON."""

import base64
import json
import math
import ssl
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from functools import cache
from itertools import count, cycle, islice
from random import Random
from typing import Final

from raftkv.common.tls import ClientTls

TOKEN_VARIABLE: Final = "RAFTKV_TOKEN"
#: Keys are used in steps of this prime: each once before any is repeated, and neighbouring keys far apart.
STRIDE: Final = 7919
_OTHER_STRIDE: Final = 7907  # if the number of keys is a multiple of the first
_MAX_LISTED_KEYS: Final = 1_000_000  # a list of more keys would delay the start by seconds
_MIX: Final = 9973  # requests until a mix repeats; a prime, so that the written keys change each time
_RANDOM_BYTES: Final = 1_048_573  # until random values repeat; a prime, and more than a compressor's window


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """The load that a generator puts on a cluster.

    :ivar generator: ``closed``, ``evenpace`` (a fixed rate) or ``native``; ``benchmarks`` has others.
    :ivar protocol: ``rpc`` or ``http``; ``benchmarks`` has others.
    :ivar addresses: ``host:port`` of the servers over which the connections are spread, the leader first.
    :ivar others: further addresses, used in turn if a connection is lost and cannot be opened again.
    :ivar operation: ``put``, ``get``, ``get-stale`` or ``mixed``.
    :ivar reads: the share of linearizable reads in a mixed load, 0 to 1; the rest are puts.
    :ivar rate: requests per second. Each is sent when it is due, with at most ``outstanding`` at once, and its latency
        counts from then. 0: each response is followed by the next request.
    :ivar requests: the number of requests, without a warm-up; 0: send them for ``seconds``.
    :ivar interface: which of several HTTP interfaces, for ``benchmarks``; empty for ``/v1/kv/``.
    :ivar prefix: of all keys.
    :ivar random_values: whether each key has its own random value, for ``benchmarks``.
    :ivar hosts: over how many loopback addresses, from 127.0.0.1, the connections are spread, for ``benchmarks``.
    :ivar reconnects: whether a connection that is lost, or silent for ``answer_seconds``, only fails its own requests;
        otherwise the generator fails.
    :ivar tls: whether to connect with TLS, and with the three files if they are given.
    :ivar token: is not in the JSON, which other users can read; a generator gets it in ``TOKEN_VARIABLE``.
    """

    generator: str
    protocol: str
    addresses: tuple[str, ...]
    others: tuple[str, ...] = ()
    operation: str = "put"
    reads: float = 0.0
    outstanding: int = 1
    connections: int = 1
    value_bytes: int = 256
    keys: int = 10_000
    warmup_seconds: float = 1.0
    seconds: float = 5.0
    rate: float = 0.0
    requests: int = 0
    interface: str = ""
    prefix: str = ""
    random_values: bool = False
    hosts: int = 1
    reconnects: bool = False
    answer_seconds: float = 10.0
    tls: bool = False
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    namespace: str | None = None
    token: str | None = field(default=None, repr=False)

    def to_json(self) -> str:
        """Return the load as an argument for the command line."""
        return json.dumps(asdict(self) | {"token": None})

    @classmethod
    def from_json(cls, text: str) -> Load:
        """Parse the argument from the command line."""
        value = json.loads(text)
        value["addresses"] = tuple(value["addresses"])
        value["others"] = tuple(value["others"])
        return cls(**value)

    def tls_context(self) -> ssl.SSLContext | None:
        """Return the context for the connections; ``None`` without TLS."""
        if not self.tls:
            return None
        context = ClientTls(ca=self.ca_file, cert=self.cert_file, key=self.key_file).context()
        if self.protocol == "grpc":
            context.set_alpn_protocols(["h2"])
        return context

    def key(self, number: int) -> bytes:
        """Return the key of a request; all keys have the same length."""
        stride = STRIDE if self.keys % STRIDE else _OTHER_STRIDE
        return b"%bkey%07d" % (self.prefix.encode(), number * stride % self.keys)

    def key_stream(self) -> Iterator[bytes]:
        """Return the keys of the requests in order; endless, unless the number of requests is fixed."""
        is_listed = self.keys <= _MAX_LISTED_KEYS
        endless = cycle(list(map(self.key, range(self.keys)))) if is_listed else map(self.key, count())
        return islice(endless, self.requests) if self.requests else endless

    def values(self) -> Callable[[bytes], bytes]:
        """Return a function that gives a key's value: text that needs no escaping in JSON, the same in each run."""
        size = self.value_bytes
        if not self.random_values:
            value = b"v" * size
            return lambda key: value
        text = _random_text(_RANDOM_BYTES + size)
        return lambda key: text[(start := int(key[-7:]) * size % _RANDOM_BYTES) : start + size]

    def mix(self) -> Iterator[bool]:
        """Return endlessly whether each request of a mixed load is a read: evenly spread, and the same in each run."""
        reads = self.reads
        return cycle([math.floor((n + 1) * reads) > math.floor(n * reads) for n in range(_MIX)])


@cache
def _random_text(size_bytes: int) -> bytes:
    return base64.urlsafe_b64encode(Random(0).randbytes(size_bytes))[:size_bytes]


def is_load_key(key: str, prefix: str) -> bool:
    """Return whether a load with this prefix would write this key."""
    name = key.removeprefix(f"{prefix}key")
    return len(key) - len(name) == len(prefix) + 3 and len(name) == 7 and name.isascii() and name.isdigit()
