"""The network interfaces of a simulated process: Raft messages, requests with responses, and snapshot transfers.

Faults are injected by :mod:`tests.simulator.network`.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.errors import NoLeader, OutcomeUnknown, RaftKVError, StorageError
from raftkv.interfaces import Command, Identity, IForwarder, IPeerReceiver, IPeerTransport, Position, Result
from raftkv.kvstore.callers import CallerRuns
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotFile
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import InstallSnapshot, Message, SnapshotMeta
from raftkv.testing.clock import NodeClock
from tests.simulator.network import ProcessConnections, SimulatedNetwork

_HEADER_BYTES: Final = 100  #: of each request and response
_TIMEOUT_SECONDS: Final = 3.0  #: after which a caller or the sender of a snapshot gives up a silent connection


class RemoteCall:
    """A request to a process, and its response.

    :param origin: name of the caller, which may be partitioned from the process.
    :param clock: of the calling process; ``None`` for a caller outside of the cluster.
    :param ask: called in the other process, with a function that takes the response.
    :param answered: called once with the response. It is :exc:`NoLeader` if the request did not arrive, and
        :exc:`OutcomeUnknown` if the connection broke afterwards, or is silent.
    :param size_bytes: of the request's body, for a link with a rate.
    """

    def __init__(
        self,
        network: SimulatedNetwork,
        *,
        origin: str,
        clock: NodeClock | None,
        to: str,
        ask: Callable[[ProcessConnections, Callable[[Any], None]], None],
        answered: Callable[[Any], None],
        size_bytes: int = 0,
    ) -> None:
        self._network = network
        self._origin = origin
        self._clock = clock
        self._to = to
        self._ask = ask
        self._answered = answered
        self._size_bytes = size_bytes
        self._epoch = network.pooled.setdefault((origin, to), network.epoch(origin, to))
        self._ended = False

    def depart(self) -> None:
        """Send the request."""
        if self._network.is_blocked(self._origin, self._to):
            # The request cannot have arrived, whether there was a connection or not.
            self._later(self._network.notice_delay(), NoLeader())
        else:
            self._network.clock.callLater(self._travel(self._origin, self._to, self._size_bytes), self._arrive)

    def _travel(self, sender: str, to: str, size_bytes: int) -> float:
        return self._network.transmit(sender, to, _HEADER_BYTES + size_bytes) + self._network.delay()

    def _times_out(self) -> bool:
        """Return whether the connection is silent. If so, this call fails later, and the next one has a new one."""
        network = self._network
        if self._epoch == network.epoch(self._origin, self._to):
            return False
        network.counts["silenced"] += 1
        network.pooled.pop((self._origin, self._to), None)
        self._later(_TIMEOUT_SECONDS, OutcomeUnknown())
        return True

    def _arrive(self) -> None:
        if self._times_out():
            return
        network = self._network
        process = network.processes.get(self._to)
        if process is None or process.key_value is None:
            self._later(network.delay(), NoLeader())
            return
        if network.is_blocked(self._origin, self._to):
            self._later(network.notice_delay(), OutcomeUnknown())
            return
        ticket = network.next_call_number()
        process.open_calls[ticket] = (self._origin, self._broken)
        network.trace.note(f"{self._origin} calls {self._to}")
        process.clock.run(lambda: self._ask(process, lambda answer: self._return(process, ticket, answer)))

    def _return(self, process: ProcessConnections, ticket: int, answer: Any) -> None:
        if process.open_calls.pop(ticket, None) is None or self._times_out():
            return
        if self._network.is_blocked(self._to, self._origin):
            self._broken()
        else:
            self._later(self._travel(self._to, self._origin, 0), answer)

    def _broken(self) -> None:
        self._later(self._network.notice_delay(), OutcomeUnknown())

    def _later(self, seconds: float, answer: Any) -> None:
        self._network.clock.callLater(seconds, self._end, answer)

    def _end(self, answer: Any) -> None:
        if self._ended:
            return
        self._ended = True
        if self._clock is None:
            self._answered(answer)
        else:
            self._clock.run(lambda: self._answered(answer))


def call_process(
    process: ProcessConnections, name: str, arguments: Mapping[str, Any], answer: Callable[[Any], None]
) -> None:
    """Call a method of a process, as its RPC port does; ``answer`` gets the value or the error."""
    if name not in process.calls:
        answer(NoLeader())
        return
    asked = maybeDeferred(process.calls[name], arguments)
    asked.addErrback(lambda failure: failure.trap(RaftKVError) and failure.value)
    asked.addCallback(answer)


@implementer(IPeerTransport)
class SimulatedTransport:
    """Connects one process to its peers."""

    def __init__(self, network: SimulatedNetwork, process: ProcessConnections) -> None:
        self._network = network
        self._process = process

    def start(self, receiver: IPeerReceiver) -> None:
        self._process.receiver = receiver

    def send(self, messages: Sequence[Message]) -> None:
        self._network.send(self._process, messages)

    def set_members(self, configuration: Configuration) -> None:
        process = self._process
        members = frozenset(configuration.members) - {process.identity.node_id}
        for peer in sorted(members - process.members):
            self._network.clock.callLater(self._network.delay(), self._network.greet, process, peer)
        process.members = members

    def leave(self) -> None:
        self._process.receiver = None
        self._process.members = frozenset()
        self._process.known.clear()

    def send_snapshot(self, peer: str) -> None:
        send_snapshot(self._network, self._process, peer)

    def known_peers(self) -> Mapping[str, Identity]:
        return self._process.known

    def suggest(self, addresses: Mapping[str, str]) -> None:
        """See :class:`IPeerTransport`; addresses are not used here."""

    def trust(self, later: Callable[[], Mapping[str, Member]]) -> None:
        """See :class:`IPeerTransport`; identities are not checked here."""

    def problems(self) -> Mapping[str, str]:
        return {}

    def connected_peers(self) -> frozenset[str]:
        return self._process.members


@implementer(IForwarder)
class SimulatedForwarder:
    """Sends requests of one process to the RPC ports of others."""

    def __init__(self, network: SimulatedNetwork, process: ProcessConnections) -> None:
        self._network = network
        self._process = process
        self._report_position: Callable[[Position], None] = lambda position: None

    def on_position(self, listener: Callable[[Position], None]) -> None:
        self._report_position = listener

    def write(
        self,
        rpc_addr: str,
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        callers: CallerRuns = (),
        term: int = 0,
    ) -> None:
        position = Position()

        def ask(process: ProcessConnections, answer: Callable[[Any], None]) -> None:
            if (leader := process.key_value) is None:
                return

            def written(outcome: Sequence[Result] | RaftKVError) -> None:
                nonlocal position
                position = leader.position()
                answer(outcome)

            leader.write(commands, written, forwarded=True, callers=callers, term=term)

        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            if not isinstance(outcome, RaftKVError):
                self._report_position(position)
            done(outcome)

        self._call(rpc_addr, ask, answered)

    def call(self, rpc_addr: str, name: str, arguments: Mapping[str, Any]) -> Deferred[Any]:
        fired: Deferred[Any] = Deferred()

        def ask(process: ProcessConnections, answer: Callable[[Any], None]) -> None:
            call_process(process, name, arguments, answer)

        def answered(answer: Any) -> None:
            if isinstance(answer, RaftKVError):
                fired.errback(answer)
            else:
                fired.callback(answer)

        self._call(rpc_addr, ask, answered)
        return fired

    def prepare(self, rpc_addr: str) -> None:
        """See :class:`IForwarder`; there is no connection to prepare."""

    def suspect(self, rpc_addr: str) -> None:
        """Do nothing: the simulated network ends the calls to a process that cannot be reached."""

    def problem(self, rpc_addr: str) -> str:
        return ""

    def stop(self) -> Deferred[None]:
        return succeed(None)

    def _call(
        self,
        rpc_addr: str,
        ask: Callable[[ProcessConnections, Callable[[Any], None]], None],
        answered: Callable[[Any], None],
    ) -> None:
        to = next(
            (name for name, each in self._network.processes.items() if each.identity.rpc_addr == rpc_addr), rpc_addr
        )
        origin = self._process.identity.node_id
        RemoteCall(self._network, origin=origin, clock=self._process.clock, to=to, ask=ask, answered=answered).depart()


_CHUNK_BYTES: Final = 512  #: so small that snapshots have several chunks
_NO_SNAPSHOT_SECONDS: Final = 0.5  #: until the core is notified that there is no snapshot to send


def send_snapshot(network: SimulatedNetwork, process: ProcessConnections, peer: str) -> None:
    """Send the newest snapshot of a process to a peer, and report the result to the process."""

    def opened(file: ISnapshotFile | None) -> None:
        if file is not None:
            _Transfer(network, process, peer, file).begin()
        elif process.receiver is not None:
            receiver = process.receiver
            network.clock.callLater(
                _NO_SNAPSHOT_SECONDS, process.clock.run, lambda: receiver.snapshot_sent(peer, 0, False)
            )

    def not_opened(failure: Failure) -> None:
        failure.trap(RaftKVError, StorageError)  # the node stops, or its engine has no space for the file
        opened(None)

    if process.source is not None:
        opening: Deferred[ISnapshotFile | None] = process.source.newest()
        opening.addCallbacks(opened, not_opened)


class _Transfer:
    """The transfer of one snapshot. Each step runs in one of the two processes, while they are connected."""

    def __init__(self, network: SimulatedNetwork, origin: ProcessConnections, peer: str, file: ISnapshotFile) -> None:
        self._network = network
        self._origin = origin
        self._peer = peer
        self._file = file
        self._term = origin.current_term()
        self._target: ProcessConnections | None = None
        self._generations = self._read_generations()
        self._ended = False
        self._receiving = False
        self._steps = 0

    def begin(self) -> None:
        self._hop(self._offer, arriving=True)
        self._watch(0)

    # -- at the receiver -----------------------------------------------------------------------------------------

    def _offer(self) -> None:
        target = self._target
        if target is None or target.sink is None:
            self._break()
            return
        if target.incoming is not None:
            target.incoming()  # the new transfer replaces it
        target.incoming = self._break
        self._receiving = True
        begun: Deferred[int] = target.sink.begin(self._file.meta, self._file.size, self._file.digest)
        begun.addCallbacks(self._accepted, self._refused)

    def _accepted(self, offset: int) -> None:
        self._hop(partial(self._send_chunk, offset), arriving=False)

    def _refused(self, failure: Failure) -> None:
        self._receiving = False
        failure.trap(RaftKVError, StorageError)
        self._break()

    def _write(self, offset: int, data: bytes) -> None:
        sink = self._target.sink if self._target is not None else None
        if sink is not None and self._receiving:
            written: Deferred[None] = sink.write(offset, data)
            written.addCallbacks(lambda _: self._accepted(offset + len(data)), self._refused)

    def _finish(self) -> None:
        target = self._target
        if target is None or target.sink is None or not self._receiving:
            return
        self._receiving = False  # the snapshot is complete, even if the connection breaks now
        finished: Deferred[SnapshotMeta] = target.sink.finish()
        finished.addCallbacks(partial(self._installed, target), self._refused)

    def _installed(self, target: ProcessConnections, meta: SnapshotMeta) -> None:
        self._network.counts["snapshots"] += 1
        self._network.trace.note(f"snapshot {self._peer} has {meta.index} of {meta.term}")
        if target.receiver is not None:
            sender = self._origin.identity.node_id
            target.receiver.received(
                [InstallSnapshot(term=self._term, sender=sender, to=self._peer, snapshot=meta)],
            )
        self._hop(partial(self._report, True), arriving=False)

    # -- at the sender -------------------------------------------------------------------------------------------

    def _send_chunk(self, offset: int) -> None:
        if offset >= self._file.size:
            self._hop(self._finish, arriving=True)
            return
        reading: Deferred[bytes] = self._file.read(offset, min(_CHUNK_BYTES, self._file.size - offset))
        reading.addCallbacks(lambda data: self._hop(partial(self._write, offset, data), arriving=True), self._unread)

    def _unread(self, failure: Failure) -> None:
        failure.trap(RaftKVError, StorageError, OSError)
        self._break()

    def _report(self, delivered: bool) -> None:
        self._ended = True
        self._file.close()
        if self._origin.receiver is not None:
            self._origin.receiver.snapshot_sent(self._peer, self._file.meta.index, delivered)

    # -- connection -------------------------------------------------------------------------------------------------

    def _hop(self, step: Callable[[], Any], *, arriving: bool) -> None:
        """Run the next step at the other side, if it is connected."""
        self._network.clock.callLater(self._network.delay(), self._arrive, step, arriving)

    def _arrive(self, step: Callable[[], Any], arriving: bool) -> None:
        if self._ended:
            return
        self._steps += 1
        if arriving and self._target is None:
            self._target = self._network.processes.get(self._peer)
        if not self._is_connected():
            self._break()
            return
        process = self._target if arriving else self._origin
        if process is not None:
            process.clock.run(lambda: None if self._ended else step())

    def _is_connected(self) -> bool:
        one, other = self._origin.identity.node_id, self._peer
        return (
            not self._origin.clock.is_dead
            and self._target is not None
            and not self._target.clock.is_dead
            and not self._network.is_blocked(one, other)
            and not self._network.is_blocked(other, one)
            and self._generations == self._read_generations()
        )

    def _read_generations(self) -> tuple[int, int]:
        one, other = self._origin.identity.node_id, self._peer
        return self._network.generation(one, other), self._network.generation(other, one)

    def _watch(self, steps_before: int) -> None:
        """End a transfer that makes no progress."""
        if not self._ended:
            if self._steps == steps_before and self._steps:
                self._break()
            else:
                self._network.clock.callLater(_TIMEOUT_SECONDS, self._watch, self._steps)

    def _break(self) -> None:
        """End a transfer whose connection is broken; both sides are notified."""
        if self._ended:
            return
        self._ended = True
        network, target = self._network, self._target
        network.counts["cut snapshots"] += self._receiving  # not if it has not begun
        if target is not None:
            network.clock.callLater(0, target.clock.run, partial(self._abort, target))
        network.clock.callLater(network.notice_delay(), self._origin.clock.run, partial(self._report, False))

    def _abort(self, target: ProcessConnections) -> None:
        if self._receiving and target.sink is not None:
            self._receiving = False
            target.sink.abort()
