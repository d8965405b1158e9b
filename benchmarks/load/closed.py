"""The closed loop of :mod:`raftkv.cli.bench.socket_load` for all systems, with a codec for other HTTP interfaces."""

from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.load.checked_calls import OPERATIONS, make_checked_codec
from benchmarks.load.grpc import GrpcCodec
from benchmarks.load.interfaces import OWN_INTERFACES, request
from raftkv.cli.bench.codecs import Codec, HttpResponseParser
from raftkv.cli.bench.codecs import make_codec as make_raftkv_codec
from raftkv.cli.bench.generator_process import LocalMonitor
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.socket_load import ClosedLoop, FixedRateLoop


class PeerHttpCodec(HttpResponseParser):
    """HTTP on any interface, if ``wrk`` is not installed."""

    def __init__(self, load: Load) -> None:
        super().__init__()
        self._load = load

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a request for each key."""
        return b"".join(request(self._load, key).to_bytes() for key in keys)


def make_codec(load: Load) -> Codec:
    """Return a codec for the protocol of a load."""
    if load.operation in OPERATIONS:
        return make_checked_codec(load)
    if load.protocol == "grpc":
        return GrpcCodec(load)
    if load.protocol == "http" and load.interface not in OWN_INTERFACES:
        return PeerHttpCodec(load)
    return make_raftkv_codec(load)


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run a load with a fixed number of outstanding requests, or at its rate."""
    loop = FixedRateLoop if load.rate else ClosedLoop
    return loop(load, LocalMonitor(begun), make_codec).run().figures()
