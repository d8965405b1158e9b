"""The load of an ordinary cluster, by etcd's API: requests arrive at random times at all nodes.

Two fifths are compare-and-swaps, as Kubernetes sends them, two fifths linearizable gets, and one fifth keepalives. Each
node has one watch on all keys, with previous values. Values differ in size by up to a third, and compress to a half.
"""

import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from random import Random
from typing import Any, Final

from benchmarks.load.channel import Channel, exchange
from benchmarks.load.grpc import PATHS, field, swap_body
from raftkv.cli.bench.load import Load
from raftkv.etcd.etcd_messages import METHODS

PREFIX: Final = b"/mix/"
ALL_KEYS: Final = {"key": PREFIX, "range_end": b"/mix0"}

_LEASES: Final = 20
_TTL_SECONDS: Final = 600
_PATIENCE_SECONDS: Final = 60.0
_LOADING_OUTSTANDING: Final = 256
_TEXT_BYTES: Final = 16 * 1024 * 1024  # of which values are cut; more than a compressor's window
_METHODS: Final = {name: METHODS[path.decode()] for name, path in PATHS.items()}


class Mix:
    """The clients of one cluster. Missing keys are created first.

    Of the load, it uses ``addresses``, ``connections``, ``ca_file``, ``keys``, ``value_bytes``, and ``answer_seconds``
    as the deadline of each call. A request takes the time from which its delay counts.

    :ivar channels: go to the addresses in turn.
    :ivar delays: in seconds, of each successful ``swap``, ``get`` and ``keepalive``, and of each ``event``.
    :ivar errors: the failed requests by reason; ``cancelled`` ones have missed their deadline.
    :ivar outstanding: the number of requests without a result.
    :ivar missing_events: how many events of acknowledged swaps have not arrived.
    """

    def __init__(self, load: Load) -> None:
        self.delays: dict[str, list[float]] = defaultdict(list)
        self.errors: Counter[str] = Counter()
        self.outstanding = self.missing_events = self._watches = 0
        self._load, self._chance = load, Random()
        self._text = self._chance.randbytes(_TEXT_BYTES // 2).hex().encode()
        self._deadlines: deque[tuple[float, Channel, int]] = deque()
        self._keepalives: dict[Channel, tuple[int, deque[float]]] = {}
        self.channels: list[Channel] = []
        self._callers = [self.connect(number) for number in range(load.connections)]
        self._keys = [b"%b%07d" % (PREFIX, number) for number in range(load.keys)]
        self._revisions = {each.key: each.mod_revision for each in self.ask("range", **ALL_KEYS, keys_only=True).kvs}
        missing = [key for key in self._keys if key not in self._revisions]
        for key in missing:
            self.wait_until(lambda: self.outstanding < _LOADING_OUTSTANDING)
            self._swap(key, time.monotonic(), _PATIENCE_SECONDS)
        self.finish()
        if self.errors:
            raise RuntimeError(f"keys could not be created: {dict(self.errors)}")
        self._order = deque(self._chance.sample(self._keys, len(self._keys)))
        self._leases = [self.ask("grant", TTL=_TTL_SECONDS).ID for _ in range(_LEASES)]
        self._deadlines.clear()
        self.delays.clear()

    def connect(self, number: int) -> Channel:
        """Add a connection to a node, which the requests of the mix do not use."""
        self.channels.append(Channel(self._load.addresses[number % len(self._load.addresses)], self._load.ca_file))
        return self.channels[-1]

    def close(self) -> None:
        """Close the connections."""
        for channel in self.channels:
            channel.close()

    # -- requests

    def ask(self, operation: str, **request: Any) -> Any:
        """Make one call of ``PATHS`` at the first node, wait for it, and return the decoded response."""
        results: list[tuple[bytes, str]] = []
        encoded = _METHODS[operation].request.encode(request)
        self.channels[0].call(PATHS[operation], encoded, lambda *result: results.append(result), _PATIENCE_SECONDS)
        self.wait_until(lambda: bool(results))
        response, error = results[0]
        if error:
            raise RuntimeError(f"{operation} has failed: {error}")
        return _METHODS[operation].response.decode(response)

    def swap(self, due: float) -> None:
        """Replace the value that was swapped longest ago. The load needs more keys than outstanding swaps."""
        self._order.rotate()
        self._swap(self._order[0], due, self._load.answer_seconds)

    def _swap(self, key: bytes, due: float, seconds: float) -> None:
        def check(response: bytes) -> str:
            txn = _METHODS["cas"].response.decode(response)
            if not txn.succeeded:  # an earlier swap was applied after its deadline
                self._revisions[key] = txn.responses[0].response_range.kvs[0].mod_revision
                return "conflict"
            self._revisions[key] = txn.header.revision
            self.missing_events += self._watches
            return ""

        size = round(self._load.value_bytes * self._chance.uniform(2 / 3, 4 / 3))
        start = self._chance.randrange(_TEXT_BYTES - size)
        value = b"%020.6f%b" % (due, self._text[start + 20 : start + size])  # the time is for the watches
        self._call("swap", PATHS["cas"], swap_body(key, self._revisions.get(key, 0), value), due, seconds, check)

    def get(self, due: float) -> None:
        """Read a key, and check that it has the last acknowledged swap."""
        key = self._chance.choice(self._keys)
        known = self._revisions[key]

        def check(response: bytes) -> str:
            found = _METHODS["get"].response.decode(response).kvs
            return "" if found and found[0].mod_revision >= known else "stale value"

        self._call("get", PATHS["get"], field(1, key), due, self._load.answer_seconds, check)

    def _call(
        self, name: str, path: bytes, request: bytes, due: float, seconds: float, check: Callable[[bytes], str]
    ) -> None:
        channel = self._chance.choice(self._callers)
        self.outstanding += 1
        stream = channel.call(path, request, lambda got, error: self._done(name, due, error or check(got)), seconds)
        self._deadlines.append((due + seconds, channel, stream))

    def keepalive(self, due: float) -> None:
        """Renew a lease."""
        channel = self._chance.choice(self._callers)
        if channel not in self._keepalives:
            stream = channel.open(PATHS["keepalive"], partial(self._renewed, channel), _stream_ended)
            self._keepalives[channel] = (stream, deque())
        stream, times = self._keepalives[channel]
        times.append(due)
        self.outstanding += 1
        channel.send(stream, _METHODS["keepalive"].request.encode({"ID": self._chance.choice(self._leases)}))

    def _renewed(self, channel: Channel, response: bytes) -> None:
        is_alive = _METHODS["keepalive"].response.decode(response).TTL > 0
        self._done("keepalive", self._keepalives[channel][1].popleft(), "" if is_alive else "lease expired")

    def _done(self, name: str, due: float, error: str) -> None:
        self.outstanding -= 1
        if error:
            self.errors[error] += 1
        else:
            self.delays[name].append(time.monotonic() - due)

    def watch(self) -> None:
        """Create one watch at each node, on a connection of its own."""
        request = _METHODS["watch"].request.encode({"create_request": {**ALL_KEYS, "prev_kv": True}})
        for channel in map(self.connect, range(len(self._load.addresses))):
            channel.send(channel.open(PATHS["watch"], self._watched, _stream_ended), request)
        self.wait_until(lambda: self._watches == len(self._load.addresses))

    def _watched(self, message: bytes) -> None:
        response, now = _METHODS["watch"].response.decode(message), time.monotonic()
        if response.canceled:
            _stream_ended(response.cancel_reason or "the watch was compacted")
        self._watches += response.created
        self.missing_events -= len(response.events)
        self.delays["event"] += [now - float(event.kv.value[:20]) for event in response.events]

    # -- loops

    def offer(self, rate: float, seconds: float, requests: Sequence[Callable[[float], None]] = ()) -> None:
        """Send requests at random times, however late the responses are. They are ``requests``, or the mix."""
        requests = requests or (self.swap, self.swap, self.get, self.get, self.keepalive)
        count, began = round(rate * seconds), time.monotonic()
        drawn = self._chance.sample([requests[number % len(requests)] for number in range(count)], count)
        for number, due in enumerate(sorted(began + seconds * self._chance.random() for _ in drawn)):
            if number % 64 == 63:  # a generator that is behind still has to send and to read
                self.poll(0.0)
            while (left := due - time.monotonic()) > 0:
                self.poll(left)
            drawn[number](due)

    def saturate(self, outstanding: int, seconds: float, requests: Sequence[Callable[[float], None]]) -> None:
        """Keep a number of requests outstanding."""
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            for _ in range(outstanding - self.outstanding):
                self._chance.choice(requests)(now)
            self.poll(min(0.1, end - now))

    def poll(self, seconds: float) -> None:
        """Send and receive once, and cancel the calls whose deadline has passed."""
        exchange(self.channels, seconds)
        now = time.monotonic()
        while self._deadlines and self._deadlines[0][0] < now:
            _, channel, stream = self._deadlines.popleft()
            channel.cancel(stream)

    def wait_until(self, holds: Callable[[], bool]) -> None:
        """Send and receive until a condition holds.

        :raises RuntimeError: that takes a minute.
        """
        give_up = time.monotonic() + _PATIENCE_SECONDS
        while not holds():
            if time.monotonic() > give_up:
                raise RuntimeError(f"no answer; {self.outstanding} responses and {self.missing_events} events missing")
            self.poll(0.1)

    def finish(self) -> None:
        """Wait for all responses and events."""
        self.wait_until(lambda: not self.outstanding and self.missing_events <= 0)

    def take_figures(self) -> dict[str, float]:
        """Return the counts and delays since the last call."""
        requests = sum(len(found) for name, found in self.delays.items() if name != "event")
        figures: dict[str, float] = {"requests": requests, "errors": self.errors.total()}
        for name, found in self.delays.items():
            found.sort()
            figures |= {f"{name}_p{rank}_ms": 1000 * found[len(found) * rank // 100] for rank in (50, 99) if found}
        self.delays.clear()
        self.errors.clear()
        return figures


def _stream_ended(error: str) -> None:
    raise RuntimeError(f"the server has ended a stream: {error}")


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Offer the mix at the rate of the load."""
    with closing(Mix(load)) as mix:
        mix.watch()
        mix.offer(load.rate, load.warmup_seconds)
        mix.finish()
        mix.take_figures()
        begun()
        mix.offer(load.rate, load.seconds)
        mix.finish()
        return mix.take_figures()
