"""Simulated clients that watch keys during a whole run, on changing nodes.

A watcher has one stream at a time. When it ends or times out, the watcher continues after its last id on another node.
:mod:`tests.simulator.watch_checks` checks everything that it receives.
"""

import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from raftkv.errors import Compacted, NoLeader, Overflow, RaftKVError
from raftkv.interfaces.watches import IWatch, WatchEvent, WatchReceiver, WatchRequest, by_revision
from raftkv.kvstore import prefix_end
from tests.simulator.checkers.violation import Violation
from tests.simulator.network import ProcessConnections, SimulatedNetwork
from tests.simulator.ports.http_watch import HttpWatch
from tests.simulator.watch_checks import WatchHistory, WatchTranscript


@dataclass(frozen=True, slots=True, kw_only=True)
class WatcherSettings:
    """The number of watchers, and their behaviour.

    :ivar patience_seconds: time without a message after which a watcher reconnects; longer than its progress interval.
    :ivar stay_seconds: mean time after which a watcher changes the node without a reason; 0 for never.
    :ivar window: number of messages in transit after which the node has to wait; 0 for no limit.
    :ivar reading_seconds: longest time that a watcher needs for a message.
    :ivar away_share: probability that a watcher stays away for so long that its next revision may be compacted.
    :ivar break_share: probability that a connection breaks at a message.
    """

    watchers: int = 3
    patience_seconds: float = 3.0
    stay_seconds: float = 5.0
    window: int = 0
    reading_seconds: float = 0.0
    break_share: float = 0.0
    away_share: float = 0.0


def draw_watchers(rng: random.Random) -> WatcherSettings:
    """Draw the watchers of a run; some runs have none."""
    return WatcherSettings(
        watchers=rng.choice((0, 2, 4)),
        stay_seconds=rng.choice((0.0, 2.0, 8.0)),
        window=rng.choice((1, 4, 20)),
        reading_seconds=rng.choice((0.0, 0.0, 0.05, 1.0, 5.0)),
        break_share=rng.choice((0.0, 0.0, 0.02, 0.1)),
        away_share=rng.choice((0.0, 0.1, 0.3)),
    )


class Watchers:
    """All watchers of one run.

    :param nodes: the nodes that they use.
    :param past_is_right: returns whether no state was ever corrupted. A corrupted one has other revisions until it is
        corrected, and may spread its past by snapshots.
    :ivar expected: the correct history; an observer of the cluster.
    :ivar counts: number of streams, by how they ended.
    :ivar watch_at_port: may return a watch that uses a port of a process, in place of one of its store.
    """

    def __init__(
        self,
        *,
        network: SimulatedNetwork,
        nodes: Sequence[str],
        random: random.Random,
        settings: WatcherSettings,
        past_is_right: Callable[[], bool] = lambda: True,
    ) -> None:
        self.network = network
        self.past_is_right = past_is_right
        self.nodes = nodes
        self.random = random
        self.settings = settings
        self.expected = WatchHistory()
        self.counts: Counter[str] = Counter()
        self.watch_at_port: Callable[[ProcessConnections, WatchRequest, WatchReceiver], HttpWatch | None] = (
            lambda process, request, receiver: None
        )
        self.seen_revision = 0
        self.is_calm = False
        self.is_stopped = False
        self._watchers = [Watcher(self, f"w{number}") for number in range(settings.watchers)]

    def start(self) -> None:
        """Start all watchers, at different times."""
        for watcher in self._watchers:
            self.network.clock.callLater(self.random.uniform(0.0, 5.0), watcher.connect)

    def calm_down(self) -> None:
        """Let all watchers reconnect once, and then read without delays or changes of the node."""
        self.is_calm = True
        self.settings = WatcherSettings(watchers=len(self._watchers), stay_seconds=0.0)
        for watcher in self._watchers:
            watcher.leave("left")

    @property
    def are_up_to_date(self) -> bool:
        """Whether every watcher has received all changes."""
        return all(watcher.transcript.last_revision >= self.expected.revision for watcher in self._watchers)

    def stop(self) -> None:
        """End all streams."""
        self.is_stopped = True
        for watcher in self._watchers:
            watcher.leave("stopped")

    def describe(self) -> str:
        """Return the position of each watcher, for the message of a failure."""
        return f"revision {self.expected.revision}: " + ", ".join(map(str, self._watchers))


class Watcher:
    """One client that watches a range.

    :ivar transcript: checks what it receives, over all its streams.
    """

    def __init__(self, watchers: Watchers, name: str) -> None:
        rng = watchers.random
        self.name = name
        self._watchers = watchers
        self._stream: WatcherStream | None = None
        self._received_at = 0.0
        self._tries = 0
        self._last_id: int | None = None
        self._first: int | None = None  # the requested start revision, if it had no id yet
        edges = ((b"k0", b"k0\0"), (b"k1", b"k1\0"), (b"k", prefix_end(b"k") or b""), (b"k1", b"k4"), (b"", b""))
        self._span = rng.choice(edges)
        self._kinds = rng.choice(((True, True), (True, True), (True, False), (False, True)))
        self._progress_seconds = rng.choice((0.2, 1.0))
        self._is_progress_regular = rng.random() < 0.5
        self.transcript = WatchTranscript(self.name, self._request(None), watchers.expected)

    def __str__(self) -> str:
        where = "disconnected" if self._stream is None else f"on {self._stream.node}"
        return f"{self.name} {where} at {self.transcript.last_revision}"

    def _request(self, first: int | None, *, resumes: bool = False) -> WatchRequest:
        return WatchRequest(
            start=self._span[0],
            end=self._span[1],
            from_revision=first,
            resumes=resumes,
            merges_revisions=True,
            puts=self._kinds[0],
            deletes=self._kinds[1],
            progress_seconds=self._progress_seconds,
            is_progress_regular=self._is_progress_regular,
        )

    # -- connecting -------------------------------------------------------------------------------------

    def connect(self) -> None:
        """Begin a stream on a random node, after the last id if there is one."""
        watchers = self._watchers
        if watchers.is_stopped or self._stream is not None:
            return
        rng, expected = watchers.random, watchers.expected
        if self._last_id is not None:
            # Like a browser, which repeats the parameters of the first request.
            request = self._request(self._last_id + 1, resumes=self._last_id + 1 != self._first)
        elif rng.random() < 0.5:
            self._first = None
            request = self._request(None)
            self.transcript.asked_now(at_least=watchers.seen_revision)
        else:
            near = expected.compact_revision if rng.random() < 0.3 else expected.revision
            self._first = max(1, near + rng.choice((-40, -10, -1, 0, 1, 5)))
            request = self._request(self._first)
            self.transcript.asked_from(self._first)
        self._tries += 1
        # Without faults, try all nodes in turn: only one of them may be in service.
        node = watchers.nodes[self._tries % len(watchers.nodes)] if watchers.is_calm else rng.choice(watchers.nodes)
        stream = self._stream = WatcherStream(watchers, self, node, request)
        self._received_at = watchers.network.clock.seconds()
        stream.depart()
        self._await_messages(stream)
        if watchers.settings.stay_seconds:
            stay = rng.expovariate(1 / watchers.settings.stay_seconds)
            watchers.network.clock.callLater(stay, self._leave_if, stream, "left")

    def _await_messages(self, stream: WatcherStream) -> None:
        clock, settings = self._watchers.network.clock, self._watchers.settings
        patience = settings.patience_seconds + 3 * settings.reading_seconds

        def look() -> None:
            if self._stream is not stream:
                return
            if clock.seconds() - self._received_at > patience:
                self.leave("timed out")
            else:
                clock.callLater(0.5, look)

        clock.callLater(patience, look)

    def _leave_if(self, stream: WatcherStream, why: str) -> None:
        if self._stream is stream and self._watchers.settings.stay_seconds:
            self.leave(why)

    def leave(self, why: str) -> None:
        """End the stream, and connect to another node after a pause."""
        stream, self._stream = self._stream, None
        if stream is None:
            return
        self._watchers.counts[f"watches: {why}"] += 1
        stream.close()
        self.transcript.stream_over()
        if not self._watchers.is_stopped:
            rng, settings = self._watchers.random, self._watchers.settings
            is_away = settings.away_share and rng.random() < settings.away_share
            pause = rng.uniform(3.0, 15.0) if is_away else rng.uniform(0.01, 0.5)
            self._watchers.network.clock.callLater(pause, self.connect)

    # -- receiving ---------------------------------------------------------------------------------------------

    def receive(self, stream: WatcherStream, kind: str, what: Any) -> None:
        """Check a message of a stream.

        :raises Violation: it is wrong.
        """
        if self._stream is not stream:
            return
        self._received_at = self._watchers.network.clock.seconds()
        try:
            self._check(kind, what)
        except Violation:
            if self._watchers.past_is_right():
                raise
            self.leave("received a corrupted past")

    def _check(self, kind: str, what: Any) -> None:
        if kind == "begun":
            self._last_id = self.transcript.begun(what)
        elif kind == "progress":
            self._last_id = self.transcript.progress(what)
        elif kind == "events":
            events, is_whole = what
            revision = self.transcript.changed(events, is_whole=is_whole)
            if revision is not None:
                self._last_id = revision
        else:
            self._stream_ended(what)
        if kind == "events" or self._first is None:  # else it may only know the requested revision
            self._watchers.seen_revision = max(self._watchers.seen_revision, self._last_id or 0)

    def _stream_ended(self, error: RaftKVError) -> None:
        self.transcript.ended(error)
        if isinstance(error, Compacted):
            # Like a client that has to read the range again, it starts with a new position.
            self._last_id = None
        self.leave(f"ended, {error.code}" if isinstance(error, (Compacted, Overflow)) else "refused or interrupted")


class WatcherStream:
    """One stream from a node to a watcher, with the delays and faults of the network."""

    def __init__(self, watchers: Watchers, watcher: Watcher, node: str, request: WatchRequest) -> None:
        self.node = node
        self._watchers = watchers
        self._network = watchers.network
        self._rng = watchers.random
        self._watcher = watcher
        self._request = request
        self._process: ProcessConnections | None = None
        self._watch: IWatch | HttpWatch | None = None
        self._ticket = 0
        self._epoch = self._network.epoch(watcher.name, node)
        self._is_cut = False
        self._under_way: deque[tuple[str, Any]] = deque()  # sent by the node, and not received yet
        self._has_waiting = False
        self._read_until = 0.0

    # -- request -----------------------------------------------------------------------------------------------

    def depart(self) -> None:
        """Send the request."""
        if self._network.is_blocked(self._watcher.name, self.node):
            self._lose()
        else:
            self._network.clock.callLater(self._delay(), self._arrive)

    def _delay(self) -> float:
        settings = self._network.settings
        return self._rng.uniform(settings.min_delay_seconds, settings.max_delay_seconds)

    def _notice_delay(self) -> float:
        return self._rng.uniform(0.0, self._network.settings.notice_seconds)

    def _arrive(self) -> None:
        process = self._network.processes.get(self.node)
        if self._is_cut:
            return
        if process is None or process.key_value is None or self._network.is_blocked(self._watcher.name, self.node):
            self._lose()
            return
        self._process = process
        self._ticket = self._network.next_call_number()
        process.open_calls[self._ticket] = (self._watcher.name, self._broken)
        self._network.trace.note(f"{self._watcher.name} watches on {self.node}")
        process.clock.run(self._begin)

    def _begin(self) -> None:
        if self._process is None or self._process.key_value is None or self._is_cut:
            return
        at_port = self._watchers.watch_at_port(self._process, self._request, self)
        self._watch = at_port or self._process.key_value.watch(self._request, self)
        self._watch.begin()

    def _broken(self) -> None:
        """The connection is broken: both ends notice it after a while."""
        self._lose()

    def _lose(self) -> None:
        self._is_cut = True
        clock = self._network.clock
        clock.callLater(self._notice_delay(), self._watcher.receive, self, "ended", NoLeader())
        clock.callLater(self._notice_delay(), self._cancel)

    def close(self) -> None:
        """Close the connection; the node notices it after a while."""
        self._is_cut = True
        self._network.clock.callLater(self._notice_delay(), self._cancel)

    def _cancel(self) -> None:
        process, watch = self._process, self._watch
        if process is None:
            return
        process.open_calls.pop(self._ticket, None)
        if watch is not None:
            process.clock.run(watch.cancel)

    # -- response, see raftkv.interfaces.watches.WatchReceiver ----------------------------------------

    def begun(self, revision: int) -> None:
        self._send("begun", revision)

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        for part in by_revision([*events]):
            self._send("events", ([(event.revision, event.change) for event in part], is_whole))
        window = self._watchers.settings.window
        self._has_waiting = bool(window) and len(self._under_way) >= window
        return not self._has_waiting

    def progress(self, revision: int) -> None:
        self._send("progress", revision)

    def ended(self, error: RaftKVError) -> None:
        self._send("ended", error)

    def _send(self, kind: str, what: Any) -> None:
        if self._is_cut:
            return
        breaks = self._watchers.settings.break_share
        network, name = self._network, self._watcher.name
        is_silent = self._epoch != network.epoch(name, self.node)
        if is_silent or network.is_blocked(self.node, name) or (breaks and self._rng.random() < breaks):
            self._lose()
            return
        now = self._network.clock.seconds()
        reading = self._watchers.settings.reading_seconds
        pause = self._rng.uniform(0.0, reading) if reading and kind == "events" else 0.0
        self._read_until = max(now + self._delay(), self._read_until) + pause
        # Deliver in order, even if rounding exchanges the times of two messages.
        self._under_way.append((kind, what))
        self._network.clock.callLater(self._read_until - now, self._deliver)

    def _deliver(self) -> None:
        kind, what = self._under_way.popleft()
        if self._is_cut:
            return
        self._network.trace.note(f"{self._watcher.name} receives {kind} {_describe(kind, what)}")
        self._watcher.receive(self, kind, what)
        if self._has_waiting and self._process is not None and self._watch is not None:
            self._has_waiting = False
            self._process.clock.run(self._watch.go_on)


def _describe(kind: str, what: Any) -> object:
    if kind == "ended":
        return what.code
    return f"{what[0][0][0]} {[change.key for _, change in what[0]]}" if kind == "events" else what
