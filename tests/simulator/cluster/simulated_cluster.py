"""The simulated cluster: it starts, stops, kills, pauses and restarts nodes, and notifies observers of what they do."""

import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from twisted.internet.defer import succeed

from raftkv.config import NodeConfig
from raftkv.errors import Conflict, CorruptData, DamagedLog, NotLeader, StorageError
from raftkv.interfaces import Identity, IStorage, Result, Standing
from raftkv.persistence.data_directory import REMOVED_FILE, load_joined
from raftkv.persistence.node_keyring import NodeKeyring
from raftkv.persistence.segmented_log import LogSettings
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotSink, ISnapshotSource
from raftkv.protocols.rpc_port.rpc_calls import node_calls
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, EntryKind, Message
from raftkv.raft.ready import Role
from raftkv.server.bootstrap import Bootstrap, OrderedServices, SearchEnvironment, Services
from raftkv.server.environment import Environment
from raftkv.server.log_repair_service import assemble_repair
from raftkv.server.node import assemble
from raftkv.server.node_identity import has_begun, identity_of_new_node, initial_configuration
from raftkv.server.replica import Replica
from raftkv.server.snapshots.engine_jobs import EngineEnvironment
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.testing.clock import NodeClock, VirtualClock
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests.simulator.cluster.bootstrap import search_environment
from tests.simulator.cluster.observer import ClusterObserver, ObservedStorage
from tests.simulator.cluster.settings import ClusterSettings, make_config
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.simulator.cluster.simulated_node import Life, SimulatedNode
from tests.simulator.network import NetworkSettings, ProcessConnections, SimulatedNetwork, Trace
from tests.simulator.transport import SimulatedForwarder, SimulatedTransport

_EXIT_SECONDS: Final = 0.03  #: from an error that stops a node to the end of its process; messages may still leave


class Composition(Protocol):
    """Assembles one node, as :func:`raftkv.server.node.assemble` does; the cluster starts it."""

    def __call__(self, config: NodeConfig, environment: Environment) -> Replica: ...


class SimulatedCluster:
    """Some nodes and their network.

    :param compose: assembles a node.
    :param keep_trace: whether ``trace`` keeps all lines, and not only their checksum.
    :ivar observers: notified of what the nodes do; may be extended at any time.
    :ivar failure: the first error that stopped a node and was not provoked. It ends the run.
    :ivar archive_of: returns the archive of a node for its next process; ``None`` for no archive.
    :ivar adapt: changes the configuration that a node gets at its next start.
    """

    def __init__(
        self,
        *,
        settings: ClusterSettings,
        network_settings: NetworkSettings,
        seed: int,
        compose: Composition = assemble,
        keep_trace: bool = False,
    ) -> None:
        self.clock = VirtualClock(after_event=self._event_processed)
        self.trace = Trace(self.clock.seconds, keep=keep_trace)
        self.observers: list[ClusterObserver] = []
        self.failure: BaseException | None = None
        self.archive_of: Callable[[str, NodeClock], ArchiveEnvironment | None] = lambda name, clock: None
        self.adapt: Callable[[NodeConfig], NodeConfig] = lambda config: config
        self.random = random.Random(seed)
        self.settings = settings
        self.network = SimulatedNetwork(
            clock=self.clock,
            random=random.Random(self.random.getrandbits(64)),
            settings=network_settings,
            trace=self.trace,
        )
        self.network.on_send = self._message_sent
        self.names = [f"n{number}" for number in range(1, settings.nodes + settings.spares + 1)]
        self.founders = self.names[: settings.nodes]
        self.nodes = {
            name: SimulatedNode(
                name,
                settings=settings,
                random=random.Random(self.random.getrandbits(64)),
                is_founder=name in self.founders,
            )
            for name in self.names
        }
        self._compose = compose
        self._configs: dict[tuple[str, bool], NodeConfig] = {}
        self._committed = (0, initial_configuration(self.config(self.names[0])))
        self._owners: dict[NodeClock, tuple[str, Life]] = {}

    # -- start and end of processes ------------------------------------------------------------------------------

    def start_all(self) -> None:
        """Start every node that is a member or can become one."""
        for name in self.names:
            self.start(name)

    def may_start(self, name: str) -> bool:
        """Return whether a node can be started."""
        return self.is_installed(name)

    def start(self, name: str) -> None:
        """Start a node from what its disk holds; does nothing if it runs or cannot be started."""
        node = self.nodes[name]
        if node.is_running or not self.may_start(name):
            return
        node.lives += 1
        clock = NodeClock(self.clock, name=name, rate=node.rate)
        life = node.life = Life(clock=clock, keyring=NodeKeyring(node.keys, node.random.randbytes))
        self._owners[clock] = (name, life)
        self.trace.note(f"start {name}")
        node.disk.on_error = partial(self._disk_failed, name, life)
        try:
            if node.is_founder and (self.settings.asks_first or node.was_wiped) and not has_begun(node.disk):
                self._find_cluster(node, life)
                return
            replica = life.replica = self._compose(self.config(name), self._environment(node, life))
        except DamagedLog as error:
            self._repair_log(node, life, error)
            return
        except StorageError as error:
            self.node_failed(name, error)
            if self.failure is not None:
                raise
            return
        if life.storage is None or life.storage.recovered is None or life.process is None:
            raise ValueError("the composition has to use the storage and the transport of its environment")
        node.incarnation = replica.identity.incarnation
        for observer in self.observers:
            observer.node_started(name, replica.driver.node, life.storage.recovered)
        replica.state_machine.is_awaited = lambda entry: True  # observers check the results of each node
        replica.state_machine.on_applied(partial(self._entry_applied, name))
        if keys := self.settings.first_table_keys:
            replica.state_machine.on_applied(
                lambda entry, results: replica.state_machine.store.scale_down(first_table_keys=keys, block_keys=4)
            )
        replica.state_machine.on_paused(partial(self._entry_paused, name))
        replica.state_machine.on_restored(partial(self._snapshot_restored, name))
        life.process.key_value = life.process.node = replica
        life.process.is_fenced = lambda: replica.quarantine.is_fenced
        life.process.calls = {**node_calls(replica), **replica.calls(), "standing": partial(_standing, replica)}
        clock.run(replica.startService)

    def wall_seconds(self) -> float:
        """Return the Unix time of all machines."""
        return 1.7e9 + self.clock.seconds()

    def _environment(self, node: SimulatedNode, life: Life) -> Environment:
        """Return the clocks, the disk and the connections of one process; none of them outlives it."""
        name, settings = node.name, self.settings

        def worker() -> ClockWorker:
            made = ClockWorker(life.clock, node.draw_disk_delay)
            life.workers.append(made)
            return made

        def transport(
            identity: Identity, source: ISnapshotSource, sink: ISnapshotSink, current_term: Callable[[], int]
        ) -> SimulatedTransport:
            process = life.process = self.network.join(identity, life.clock)
            process.source, process.sink, process.current_term = source, sink, current_term
            return SimulatedTransport(self.network, process)

        def forwarder(identity: Identity) -> SimulatedForwarder:
            if life.process is None:
                raise ValueError("the transport has to be created before the forwarder")
            return SimulatedForwarder(self.network, life.process)

        def watch(storage: IStorage) -> IStorage:
            observed = life.storage = ObservedStorage(storage, name, self.observers)
            return observed

        return Environment(
            clock=life.clock,
            random=random.Random(node.random.getrandbits(64)),
            steady_seconds=life.clock.seconds,
            wall_seconds=self.wall_seconds,
            disk=node.disk,
            log_worker=worker(),
            log_reader=worker(),
            snapshot_worker=worker(),
            transport=transport,
            forwarder=forwarder,
            make_id=lambda: f"{node.random.getrandbits(128):032x}",
            fatal=partial(self.node_failed, name),
            progress=lambda done, all_of_it: None,
            log_settings=LogSettings(
                segment_bytes=settings.segment_bytes, max_batch_bytes=settings.segment_bytes // 2, zero_ahead_bytes=0
            ),
            min_log_bytes=settings.min_log_bytes,
            trailing_entries=settings.trailing_entries,
            digest_interval=settings.digest_interval,
            step_keys=settings.step_keys,
            step_seconds=settings.step_seconds,
            raft_bounds=settings.raft_bounds,
            unreadable=partial(self._snapshot_rejected, name),
            watch=watch,
            keyring=life.keyring,
            engine=lambda name: EngineEnvironment(
                engine=SimulatedEngine(node.disk),
                commit_worker=worker(),
                export_worker=worker(),
                in_reactor=lambda function: function(),
                packed_bytes=1024,
            ),
            archive=self.archive_of(name, life.clock),
        )

    def _find_cluster(self, node: SimulatedNode, life: Life) -> None:
        """Let a process without data look for its cluster. The node then runs in a new process."""
        config, services = self.config(node.name), OrderedServices()
        identity = identity_of_new_node(config, node.disk, make_id=lambda: f"{node.random.getrandbits(128):032x}")
        process = life.process = self.network.join(identity, life.clock)

        def restart() -> Services:
            self.clock.callLater(0, self._bootstrapped, node.name, life)
            return ()

        def fatal(error: BaseException) -> None:
            self.node_failed(node.name, error)

        bootstrap = Bootstrap(config, services=services, clock=life.clock, make_node=restart, fatal=fatal)
        bootstrap.find_cluster(identity, self._search_environment(node, life, identity, process))
        life.clock.run(services.startService)

    def _search_environment(
        self, node: SimulatedNode, life: Life, identity: Identity, process: ProcessConnections
    ) -> SearchEnvironment:
        return search_environment(node, identity, self.network, process)

    def _bootstrapped(self, name: str, life: Life) -> None:
        """Start a node whose disk now says how."""
        if self.nodes[name].life is life:
            life.clock.die()
            self.nodes[name].life = None
            self._process_ended(name)
            self.start(name)

    def _repair_log(self, node: SimulatedNode, life: Life, damage: DamagedLog) -> None:
        """Let a process repair its log with the help of the other nodes, and restart it afterwards."""
        name = node.name
        self.trace.note(f"damaged {name} {damage}")
        for observer in self.observers:
            observer.log_damaged(name, damage)

        def repaired() -> None:
            self.trace.note(f"repaired {name}")
            for observer in self.observers:
                observer.log_repaired(name)
            self.clock.callLater(0, restart)

        def restart() -> None:
            if node.life is life:
                self.crash(name, power_loss=False)
                self.start(name)

        environment = self._environment(node, life)
        try:
            repairing = assemble_repair(self.config(name), environment, damage, repaired=repaired)
        except StorageError as error:
            self.node_failed(name, error)
            return
        if life.process is None:
            raise ValueError("the repair has to use the transport of its environment")
        waiting = life.process.key_value = life.process.node = repairing.waiting
        life.process.calls = {
            **node_calls(waiting),
            **repairing.calls(),
            "standing": lambda _: Standing(identity=repairing.identity, holds=True),
        }
        life.clock.run(repairing.startService)

    def crash(self, name: str, *, power_loss: bool) -> None:
        """End the process of a node at once; does nothing if the node is down.

        :param power_loss: whether the whole machine fails, and may lose unsynced data.
        """
        node = self.nodes[name]
        if not node.is_running:
            return
        self.trace.note(f"crash {name} {power_loss}")
        if power_loss:
            node.lose_power()
        else:
            node.die()
        self._process_ended(name, silently=power_loss)

    def stop(self, name: str, *, hand_over: bool = False) -> None:
        """Shut a node down in order, which takes a while.

        :param hand_over: whether it first passes on its vote and its leadership while it serves, as a process does.
        """
        life = self.nodes[name].life
        if life is None or life.replica is None or life.stopping is not None or life.clock.is_paused:
            return
        self.trace.note(f"stop {name}")
        replica = life.replica

        def stop_service() -> None:
            handed_over = replica.hand_over() if hand_over else succeed(None)
            life.stopping = handed_over.addCallback(lambda _: replica.stopService())
            life.stopping.addCallbacks(
                lambda _: self._stopped(name, life), lambda failure: self.node_failed(name, failure.value)
            )

        life.clock.run(stop_service)

    def _stopped(self, name: str, life: Life) -> None:
        node = self.nodes[name]
        if node.life is life:
            node.life = None
            life.clock.die()
            self._process_ended(name)

    def _process_ended(self, name: str, *, silently: bool = False) -> None:
        if name in self.network.processes:  # else it ended before it had joined the network
            self.network.leave(name, silently=silently)
        for observer in self.observers:
            observer.node_stopped(name)

    def mend(self, name: str) -> None:
        """Bring a node back into service, whatever its state is."""
        node = self.nodes[name]
        if node.life is not None and (node.life.stopping is not None or node.life.is_over):
            self.crash(name, power_loss=False)
        self.resume(name)
        node.disk_recovers()
        self.start(name)

    def pause(self, name: str) -> None:
        """Suspend the process of a node (SIGSTOP)."""
        life = self.nodes[name].life
        if life is not None:
            life.clock.pause()

    def resume(self, name: str) -> None:
        """Let a paused process continue (SIGCONT)."""
        life = self.nodes[name].life
        if life is not None and life.clock.is_paused:
            life.clock.resume()

    # -- errors --------------------------------------------------------------------------------------------------

    def may_fail(self, name: str, life: Life, error: BaseException) -> bool:
        """Return whether an error may stop a node; otherwise it ends the run.

        By default, only an error of a disk that was made to fail may.
        """
        return isinstance(error, StorageError) and life.disk_errors > 0

    def node_failed(self, name: str, error: BaseException) -> None:
        """Stop a node because of an error, and start it again after a while, as a supervisor does."""
        self.trace.note(f"fatal {name} {type(error).__name__}")
        life = self.nodes[name].life
        if life is None or life.is_over:
            return
        if self.may_fail(name, life, error):
            life.is_over = True
            self.clock.callLater(_EXIT_SECONDS, self._restart_failed, name, life)
        elif self.failure is None:
            self.failure = error

    def _restart_failed(self, name: str, life: Life) -> None:
        if self.nodes[name].life is life:
            self.crash(name, power_loss=self.random.random() < 0.5)
            self.clock.callLater(self.random.uniform(0.1, 3.0), self.start, name)

    def _disk_failed(self, name: str, life: Life, operation: str, file: str, code: int) -> None:
        self.trace.note(f"disk error {name} {operation} {file}")
        life.disk_errors += 1
        for observer in self.observers:
            observer.disk_failed(name, operation, file, code)

    def _snapshot_rejected(self, name: str, error: CorruptData) -> None:
        self.trace.note(f"unreadable {name} {error}")
        for observer in self.observers:
            observer.snapshot_rejected(name, error)

    # -- machines and their disks --------------------------------------------------------------------------------

    def is_removed(self, name: str) -> bool:
        """Return whether the disk of a node says that it was removed from the cluster."""
        return self.nodes[name].disk.exists(REMOVED_FILE)

    def is_installed(self, name: str) -> bool:
        """Return whether a node can start: it is an initial member, or the cluster has accepted it."""
        node = self.nodes[name]
        if self.is_removed(name):
            return False
        joined = None if node.is_founder else load_joined(node.disk)
        return node.is_founder or (joined is not None and joined.configuration is not None)

    def lose_disk(self, name: str) -> None:
        """Crash a machine and replace its disk by an empty one."""
        counts = self.nodes[name].disk.counts
        self._replace_disk(name, f"lose disk {name}")
        self.nodes[name].disk.counts = counts
        self.nodes[name].was_wiped = True

    def revert_disk(self, name: str, copy: MemoryDisk) -> None:
        """Crash a machine and replace its disk by an earlier copy."""
        copy.counts = self.nodes[name].disk.counts
        self._replace_disk(name, f"revert disk {name}")
        self.nodes[name].disk = copy

    def wipe(self, name: str) -> None:
        """Turn the machine of a removed node into a new machine, which can join under the same name."""
        self._replace_disk(name, f"wipe {name}")
        self.nodes[name].is_founder = False

    def _replace_disk(self, name: str, note: str) -> None:
        node = self.nodes[name]
        self.crash(name, power_loss=False)
        self.trace.note(note)
        node.disk = MemoryDisk(name)
        incarnation, node.incarnation = node.incarnation, None
        for observer in self.observers:
            observer.disk_replaced(name, incarnation)

    def config(self, name: str) -> NodeConfig:
        """Return the configuration of a node."""
        founds = self.nodes[name].is_founder
        if (name, founds) not in self._configs:
            self._configs[name, founds] = make_config(self.settings, name, self.founders, founds=founds)
        return self.adapt(self._configs[name, founds])

    # -- leader and members --------------------------------------------------------------------------------------

    def leader(self) -> str | None:
        """Return the leader of the latest term, or ``None``."""
        leading = [
            (raft.current_term, name)
            for name, node in self.nodes.items()
            if (raft := node.raft) is not None and raft.role is Role.LEADER
        ]
        return max(leading)[1] if leading else None

    def transfer_leadership(self, to: str | None) -> None:
        """Ask the leader to transfer leadership.

        :param to: the next leader; ``None`` for the most up-to-date voter.
        """
        name = self.leader()
        life = self.nodes[name].life if name is not None else None
        if life is None or life.replica is None:
            return
        driver = life.replica.driver

        def transfer() -> None:
            try:
                driver.node.transfer_leadership(to)
            except Conflict, NotLeader:
                return  # it is itself the target, or has lost its leadership meanwhile
            driver.wake()

        life.clock.run(transfer)

    def committed_configuration(self) -> Configuration:
        """Return the latest configuration that a node knows to be committed.

        A node knows this before it has applied the configuration, and may already report it to a new member.
        """
        for node in self.nodes.values():
            if (raft := node.raft) is not None:
                configuration, index = raft.committed_configuration()
                if index > self._committed[0]:
                    self._committed = (index, configuration)
        return self._committed[1]

    def voter_count(self) -> int:
        """Return how many of the founders vote. One that has started late is a learner until it has caught up."""
        return min(self.settings.nodes, len(self.committed_configuration().voters) or self.settings.nodes)

    # -- notifications -------------------------------------------------------------------------------------------

    def _event_processed(self, clock: NodeClock) -> None:
        name, life = self._owners[clock]
        if life.replica is not None and self.nodes[name].life is life:
            for observer in self.observers:
                observer.event_processed(name, life.replica)
        if self.failure is not None:
            raise self.failure

    def _entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        if entry.kind is EntryKind.CONFIGURATION and entry.index > self._committed[0]:
            self._committed = (entry.index, Configuration.decode(entry.payload))
        for observer in self.observers:
            observer.entry_applied(name, entry, results)

    def _entry_paused(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        for observer in self.observers:
            observer.entry_paused(name, entry)

    def _snapshot_restored(self, name: str, index: int) -> None:
        for observer in self.observers:
            observer.snapshot_restored(name, index)

    def _message_sent(self, message: Message) -> None:
        for observer in self.observers:
            observer.message_sent(message)


def _standing(replica: Replica, arguments: Mapping[str, Any]) -> Standing:
    """Answer another node that asks what this one holds, as the Raft port of a process does."""
    node, asker = replica.driver.node, arguments["asker"]
    member = node.configuration.members.get(asker.node_id)
    was_met = member is not None and member.incarnation == asker.incarnation
    return Standing(identity=replica.identity, holds=True if node.current_term > 0 else False if was_met else None)
