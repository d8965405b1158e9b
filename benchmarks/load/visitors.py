"""Clients that connect, work for a moment, and leave: whatever a node keeps of them adds up."""

import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from benchmarks.load.channel import Channel, exchange
from benchmarks.load.grpc import PATHS
from raftkv.cli.bench.load import Load
from raftkv.client.sync import KVClient
from raftkv.errors import RaftKVError
from raftkv.etcd.etcd_messages import METHODS

_PRESENT: Final = 20  # gRPC clients at a time
_HTTP_EVERY: Final = 5
_TTL_SECONDS: Final = 10


def _register(channel: Channel, lease: int, results: list[str]) -> None:
    """Write a key with a new lease, renew it, and watch the keys of the other clients."""

    def encode(operation: str, **request: Any) -> bytes:
        return METHODS[PATHS[operation].decode()].request.encode(request)

    def granted(_: bytes, error: str) -> None:
        put = encode("put", key=b"visitors/%d" % lease, value=b"here", lease=lease)
        channel.call(PATHS["put"], put, lambda _, later: results.append(error or later), _TTL_SECONDS)
        channel.send(channel.open(PATHS["keepalive"], lambda _: None, results.append), encode("keepalive", ID=lease))

    channel.call(PATHS["grant"], encode("grant", ID=lease, TTL=_TTL_SECONDS), granted, _TTL_SECONDS)
    watch = encode("watch", create_request={"key": b"visitors/", "range_end": b"visitors0"})
    channel.send(channel.open(PATHS["watch"], lambda _: None, results.append), watch)


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Let clients arrive at the rate of the load.

    Most use gRPC, and vanish without ending their streams or their lease. The others take a lock over HTTPS.
    """
    present: deque[Channel] = deque()
    results: list[str] = []
    began, count = time.monotonic(), round(load.rate * load.seconds)
    begun()
    for number in range(count):
        address = load.addresses[number % len(load.addresses)]
        if number % _HTTP_EVERY:
            present.append(Channel(address, load.ca_file))
            _register(present[-1], time.time_ns(), results)
        else:
            try:
                with KVClient(f"https://{address}", ca=load.ca_file) as client, client.lock(f"visit-{number}") as lock:
                    client.set("last-visit", str(number), lock=lock)
                results.append("")
            except RaftKVError as error:
                results.append(repr(error))
        if len(present) > _PRESENT:
            present.popleft().close()
        exchange(present, 0.0)
        while (left := began + (number + 1) / load.rate - time.monotonic()) > 0:
            exchange(present, left)
    give_up = time.monotonic() + _TTL_SECONDS
    while len(results) < count and time.monotonic() < give_up:
        exchange(present, 0.1)
    for channel in present:
        channel.close()
    return {"arrived": count, "served": results.count(""), "errors": list(filter(None, results))}
