"""A simulated network: it delays, loses, duplicates and reorders messages, and can be partitioned in any direction.

Nodes are notified of broken connections. A blocked link loses everything silently, and nodes notice that only by their
timeouts. What a node uses of the network is in :mod:`tests.simulator.transport`.

Rates and silent connections apply to requests, and to the simulator's TCP connections. Raft's
messages are subject to them if the nodes run their real protocols over such connections.
"""

import random
import struct
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any

from raftkv.interfaces import Identity, IKeyValue, INode, IPeerReceiver
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotSink, ISnapshotSource
from raftkv.raft.messages import Message
from raftkv.testing.clock import NodeClock, VirtualClock

_TIME = struct.Struct("<f")
_COUNTED = (
    *("delivered", "lost", "doubled", "reordered", "blocked", "refused", "broken", "closed"),
    *("snapshots", "cut snapshots", "retransmitted", "split", "full buffers", "silenced"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkSettings:
    """Delays and faults of the network. Probabilities apply to each group of messages that are sent together.

    :ivar loss: probability that messages are lost.
    :ivar duplication: probability that messages arrive twice.
    :ivar echo_seconds: largest delay of the duplicates; 0 for that of a normal message.
    :ivar reordering: probability that later messages may arrive earlier.
    :ivar notice_seconds: longest time until a node notices a broken connection.
    """

    min_delay_seconds: float = 0.0005
    max_delay_seconds: float = 0.002
    loss: float = 0.0
    duplication: float = 0.0
    echo_seconds: float = 0.0
    reordering: float = 0.0
    notice_seconds: float = 1.0


@dataclass(slots=True, kw_only=True, eq=False)
class ProcessConnections:
    """The connections of one running process.

    :ivar known: by peer, the identity that it has sent when it connected.
    :ivar members: the peers to which this process connects.
    :ivar receiver: gets the messages; ``None`` until the transport has started.
    :ivar key_value: gets reads and writes.
    :ivar calls: handle the other requests, by name.
    :ivar source: reads snapshots for other processes.
    :ivar sink: stores snapshots from other processes.
    :ivar incoming: cancels the snapshot transfer to this process, if there is one.
    :ivar is_fenced: returns whether the process knows that its state is wrong.
    :ivar open_calls: for each pending response, the caller, and a function for the case that the connection breaks.
    """

    identity: Identity
    clock: NodeClock
    known: dict[str, Identity] = field(default_factory=dict)
    members: frozenset[str] = frozenset()
    receiver: IPeerReceiver | None = None
    key_value: IKeyValue | None = None
    node: INode | None = None
    calls: Mapping[str, Callable[[Mapping[str, Any]], object]] = field(default_factory=dict)
    source: ISnapshotSource | None = None
    sink: ISnapshotSink | None = None
    incoming: Callable[[], None] | None = None
    current_term: Callable[[], int] = lambda: 0
    is_fenced: Callable[[], bool] = lambda: False
    open_calls: dict[int, tuple[str, Callable[[], None]]] = field(default_factory=dict)


@dataclass(slots=True)
class _Link:
    """One direction between two nodes.

    :ivar generation: changes when the connection breaks.
    :ivar free_at: arrival time of the last message, before which no later one may arrive.
    :ivar busy_until: when a link with a rate has transmitted all bytes that it has accepted.
    """

    generation: int = 0
    free_at: float = 0.0
    busy_until: float = 0.0
    report_pending: bool = False


class SimulatedNetwork:
    """The connections between all processes.

    :param random: draws delays and faults.
    :ivar settings: may be replaced at any time.
    :ivar on_send: called with each message that a node sends.
    :ivar on_delivery: called with each message that arrives.
    :ivar on_leave: called with the arguments of :meth:`leave`.
    :ivar on_break: called with the arguments of :meth:`break_connections`.
    :ivar rates: by host, the bytes per second of each link from or to it; may be changed at any time.
    :ivar pooled: by caller and node, the :meth:`epoch` of the connection that is kept for the next request.
    :ivar counts: number of messages, by what happened to them.
    """

    def __init__(self, *, clock: VirtualClock, random: random.Random, settings: NetworkSettings, trace: Trace) -> None:
        self.clock = clock
        self.settings = settings
        self.trace = trace
        self.processes: dict[str, ProcessConnections] = {}
        self.on_delivery: Callable[[Message], None] | None = None
        self.on_send: Callable[[Message], None] | None = None
        self.on_leave: Callable[[str, bool], None] | None = None
        self.on_break: Callable[[str, str], None] | None = None
        self.counts = dict.fromkeys(_COUNTED, 0)
        self.rates: dict[str, float] = {}
        self.pooled: dict[tuple[str, str], int] = {}
        self._silences: dict[str, int] = {}
        self._random = random
        self._links: dict[tuple[str, str], _Link] = {}
        self._blocked: set[tuple[str, str]] = set()
        self._last_number = 0

    # -- faults --------------------------------------------------------------------------------------------------

    def block(self, sender: str, to: str) -> None:
        """Lose everything that one node sends to another."""
        self._blocked.add((sender, to))

    def partition(self, *groups: Iterable[str]) -> None:
        """Block all links between nodes without a common group; a node may be in several groups."""
        sets = [frozenset(group) for group in groups]
        nodes = sorted(frozenset().union(*sets))
        for one in nodes:
            for other in nodes:
                if one != other and not any(one in group and other in group for group in sets):
                    self.block(one, other)

    def heal(self) -> None:
        """Unblock every link."""
        self._blocked.clear()

    def is_blocked(self, sender: str, to: str) -> bool:
        """Return whether messages from ``sender`` to ``to`` are lost."""
        return (sender, to) in self._blocked

    def silence(self, *hosts: str) -> None:
        """Drop all further packets of the present connections of some hosts, as a firewall that has lost its state.

        Neither side is notified, and new connections work.
        """
        for host in hosts:
            self._silences[host] = self._silences.get(host, 0) + 1

    def epoch(self, one: str, other: str) -> int:
        """Return a number that changes whenever the connections between two hosts are silenced."""
        return self._silences.get(one, 0) + self._silences.get(other, 0) if self._silences else 0

    def generation(self, sender: str, to: str) -> int:
        """Return a number that changes whenever the connection from one node to another breaks."""
        return self._link(sender, to).generation

    def break_connections(self, one: str, other: str) -> None:
        """Reset the connections between two nodes: messages in transit are lost.

        Both nodes are notified, as if the process of the other had ended.
        """
        if self.on_break is not None:
            self.on_break(one, other)
        for sender, to in ((one, other), (other, one)):
            self._link(sender, to).generation += 1
            self.counts["broken"] += 1
            self._report_unreachable(sender, to)
            self._report_closed(sender, to)
            self._break_calls(sender, to)

    def _break_calls(self, origin: str, to: str) -> None:
        process = self.processes.get(to)
        if process is None:
            return
        for ticket, (caller, broken) in list(process.open_calls.items()):
            if caller == origin:
                del process.open_calls[ticket]
                broken()

    # -- processes -----------------------------------------------------------------------------------------------

    def join(self, identity: Identity, clock: NodeClock) -> ProcessConnections:
        """Connect a new process, in place of the previous one of its node."""
        process = ProcessConnections(identity=identity, clock=clock)
        self.processes[identity.node_id] = process
        for other in self.processes.values():
            if identity.node_id in other.members:
                # The others reconnect.
                self.clock.callLater(self.delay(), self.greet, other, identity.node_id)
        return process

    def leave(self, node_id: str, *, silently: bool = False) -> None:
        """Disconnect a process that has ended.

        :param silently: whether its machine has failed as well, so that its connections are not closed.
        """
        process = self.processes.pop(node_id)
        if self.on_leave is not None:
            self.on_leave(node_id, silently)
        open_calls, process.open_calls = process.open_calls, {}
        for _, broken in open_calls.values():
            broken()
        for other in self.processes:
            self._link(node_id, other).generation += 1
            self._report_unreachable(other, node_id)
            if not silently:
                self._report_closed(other, node_id)

    def delay(self) -> float:
        """Draw the delay of a message."""
        return self._random.uniform(self.settings.min_delay_seconds, self.settings.max_delay_seconds)

    def is_lost(self) -> bool:
        """Draw whether a packet is lost."""
        return bool(self.settings.loss) and self._random.random() < self.settings.loss

    def rate(self, sender: str, to: str) -> float:
        """Return the bytes per second of a link; infinite without a limit."""
        return min(self.rates.get(sender, inf), self.rates.get(to, inf)) if self.rates else inf

    def transmit(self, sender: str, to: str, size_bytes: int) -> float:
        """Queue bytes on a link, and return the seconds until the last of them has left."""
        rate = self.rate(sender, to)
        if rate == inf:
            return 0.0
        link, now = self._link(sender, to), self.clock.seconds()
        link.busy_until = max(now, link.busy_until) + size_bytes / rate
        return link.busy_until - now

    def notice_delay(self) -> float:
        """Draw the time until a broken connection is noticed."""
        return self._random.uniform(0.0, self.settings.notice_seconds)

    # -- messages ------------------------------------------------------------------------------------------------

    def send(self, process: ProcessConnections, messages: Sequence[Message]) -> None:
        """Send messages; those for the same node travel together."""
        groups: dict[str, list[Message]] = {}
        for message in messages:
            if self.on_send is not None:
                self.on_send(message)
            groups.setdefault(message.to, []).append(message)
        for to, group in groups.items():
            self._send_group(process, to, group)

    def _send_group(self, process: ProcessConnections, to: str, group: list[Message]) -> None:
        settings, chance, sender = self.settings, self._random, process.identity.node_id
        is_connected = to in process.members or self._is_connected_stranger(process, to)
        if not is_connected:
            self.counts["refused"] += 1
            return
        if self.is_blocked(sender, to):
            self.counts["blocked"] += 1
            return
        if self.is_lost():
            self.counts["lost"] += 1
            return
        link, now = self._link(sender, to), self.clock.seconds()
        arrival = now + self.delay()
        if settings.reordering and chance.random() < settings.reordering:
            self.counts["reordered"] += 1
            arrival += chance.uniform(0.0, 10 * settings.max_delay_seconds)
        else:
            arrival = link.free_at = max(arrival, link.free_at)
        self._arrive_at(arrival, link, sender, to, group)
        if settings.duplication and chance.random() < settings.duplication:
            self.counts["doubled"] += 1
            later = chance.uniform(0.0, settings.echo_seconds) if settings.echo_seconds else self.delay()
            self._arrive_at(arrival + later, link, sender, to, group)

    def _is_connected_stranger(self, process: ProcessConnections, peer: str) -> bool:
        """Return whether a node that is not a member is connected to this process.

        That is so if the process has not yet received the configuration that adds the node.
        """
        other = self.processes.get(peer)
        return other is not None and peer in process.known and process.identity.node_id in other.members

    def _arrive_at(self, time: float, link: _Link, sender: str, to: str, group: list[Message]) -> None:
        wait = max(0.0, time - self.clock.seconds())
        self.clock.callLater(wait, self._deliver, link, link.generation, sender, to, group)

    def _deliver(self, link: _Link, generation: int, sender: str, to: str, group: list[Message]) -> None:
        if link.generation != generation:
            self.counts["lost"] += 1
        elif (sender, to) in self._blocked:
            self.counts["blocked"] += 1
        elif (target := self.processes.get(to)) is None or target.receiver is None:
            self.counts["refused"] += 1
            self._report_unreachable(sender, to)
        else:
            target.clock.run(partial(self._hand_over, target.receiver, group))

    def _hand_over(self, receiver: IPeerReceiver, group: list[Message]) -> None:
        self.counts["delivered"] += len(group)
        trace = self.trace
        for message in group:
            if trace.keeps_lines:
                trace.note(str(message))
            else:
                trace.note(f"{message.sender} {message.to} {message.term} {type(message).__name__}")
            if self.on_delivery is not None:
                self.on_delivery(message)
        receiver.received(group)

    def _report_unreachable(self, sender: str, to: str) -> None:
        """Notify a sender once, after a while, that its connection broke or was refused."""
        link = self._link(sender, to)
        process = self.processes.get(sender)
        if process is None or link.report_pending:
            return
        link.report_pending = True

        def report() -> None:
            link.report_pending = False
            if process.receiver is not None and to in process.members and not process.clock.is_dead:
                receiver = process.receiver
                process.clock.run(lambda: receiver.peer_unreachable(to))

        self.clock.callLater(self.notice_delay(), report)

    def _report_closed(self, name: str, peer: str) -> None:
        """Notify a process that a peer has closed its connections, unless the link is blocked."""
        process = self.processes.get(name)
        if process is None or peer not in process.members:
            return

        def report() -> None:
            is_there = process.receiver is not None and not process.clock.is_dead
            if is_there and not self.is_blocked(peer, name):
                self.counts["closed"] += 1
                process.clock.run(partial(self._peer_closed, process, peer))

        self.clock.callLater(self.delay(), report)

    def _peer_closed(self, process: ProcessConnections, peer: str) -> None:
        if process.receiver is not None:
            self.trace.note(f"{process.identity.node_id} sees {peer} close its connections")
            process.receiver.peer_closed(peer)

    def _link(self, sender: str, to: str) -> _Link:
        link = self._links.get((sender, to))
        if link is None:
            link = self._links[sender, to] = _Link()
        return link

    # -- identities ------------------------------------------------------------------------------

    def greet(self, process: ProcessConnections, peer: str) -> None:
        """Exchange identities with a peer as soon as both directions work."""
        if process.clock.is_dead or peer not in process.members:
            return
        other, name = self.processes.get(peer), process.identity.node_id
        is_cut = self.is_blocked(name, peer) or self.is_blocked(peer, name)
        if other is None or is_cut:
            self.clock.callLater(self._random.uniform(0.2, 0.6), self.greet, process, peer)
            return
        process.known[peer] = other.identity
        other.known[name] = process.identity

    # -- requests ------------------------------------------------------------------------------------------------

    def next_call_number(self) -> int:
        """Return a new number for a request."""
        self._last_number += 1
        return self._last_number


class Trace:
    """The events of one run: a checksum, which is equal for equal runs, and optionally a line for each event.

    :param seconds: returns the virtual time.
    :param keep: whether to keep the lines.
    """

    def __init__(self, seconds: Callable[[], float], *, keep: bool = False) -> None:
        self._seconds = seconds
        self._checksum = 0
        self.keeps_lines = keep
        self.lines: list[str] = []

    def note(self, text: str) -> None:
        """Add an event; its text must depend only on the seed."""
        now = self._seconds()
        self._checksum = zlib.crc32(_TIME.pack(now) + text.encode(), self._checksum)
        if self.keeps_lines:
            self.lines.append(f"{now:.6f} {text}")

    def digest(self) -> str:
        """Return the checksum of all events so far, in hex."""
        return f"{self._checksum:08x}"
