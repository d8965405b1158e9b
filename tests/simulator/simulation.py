"""Simulates one seed: a cluster, its clients and its faults, all drawn from one number.

While faults occur, safety is checked after every event. After the faults, the cluster has to make progress. At the end,
everything that clients saw is compared with the log. The same seed gives the same events, in any process.
"""

import random
import time
import traceback
from collections.abc import Collection
from dataclasses import replace

from twisted.logger import globalLogPublisher

from raftkv.persistence.file_cipher import NO_KEYS
from raftkv.server.node import assemble
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.churn import Churn, draw_churn
from tests.simulator.cluster import ClusterSettings, Composition
from tests.simulator.corruption import Corruption, draw_corruption
from tests.simulator.disk_faults import StorageFaults, StorageFaultSettings, draw_storage_faults, with_reserve
from tests.simulator.disk_losses import DiskLosses, DiskLossSettings, draw_disk_losses
from tests.simulator.fault_schedule import FaultSchedule
from tests.simulator.faults import Faults, draw_faults, draw_network
from tests.simulator.features import FEATURES, features_of
from tests.simulator.final_checks import LoggedFailures, check_plain_keys, check_results, check_states, describe_event
from tests.simulator.final_scenarios import (
    ClusterShrinkage,
    LeadershipRotation,
    PersistentFault,
    draw_persistent_fault,
    draw_survivor,
)
from tests.simulator.history import OperationHistory
from tests.simulator.liveness import Liveness
from tests.simulator.outcome import Outcome, count_operations, outcome_of, paused_collector
from tests.simulator.program_changes import ProgramChanges, draw_pause_seconds, with_later_operations
from tests.simulator.random_settings import (
    FAULT_SECONDS,
    RandomSources,
    draw_cache,
    draw_cluster,
    draw_digests,
    draw_first_table,
    draw_history,
    draw_leases,
    draw_operations,
    draw_reads,
    draw_steps,
    draw_workload,
)
from tests.simulator.shrinking import COMPLETE, Reduction
from tests.simulator.store_queries import Query, is_of_the_past
from tests.simulator.watchers import Watchers, draw_watchers
from tests.simulator.workload import Workload


@paused_collector()  # until the run is unreachable, so that one pass of the collector frees it
def run_seed(
    seed: int,
    compose: Composition = assemble,
    *,
    features: Collection[str] = (),
    keep_trace: bool = False,
    reduction: Reduction = COMPLETE,
) -> Outcome:
    """Simulate one seed."""
    return Simulation(seed, compose, features=features, keep_trace=keep_trace, reduction=reduction).run()


class Simulation:
    """One run.

    :param compose: assembles a node.
    :param features: names of features to add to those of the seed, see :mod:`tests.simulator.features`.
    :param keep_trace: whether the outcome has a line for each event.
    :param reduction: the parts that are left out of the run.
    :raises ValueError: the features cannot be combined.
    :ivar features: by name; :class:`~tests.simulator.features.feature.Run` describes the attributes that they use.
    """

    def __init__(
        self,
        seed: int,
        compose: Composition = assemble,
        *,
        features: Collection[str] = (),
        keep_trace: bool = False,
        reduction: Reduction = COMPLETE,
    ) -> None:
        self.compose = compose
        self.keyring = NO_KEYS
        self.without = reduction.without
        self.seed = seed
        self.fault_seconds = FAULT_SECONDS if reduction.seconds is None else reduction.seconds
        self.history = OperationHistory()
        self.checked: dict[str, int] = {}
        sources, without = RandomSources(seed), reduction.without
        spares, churn = draw_churn(sources.churn)
        losses = draw_disk_losses(sources.losses, members_change=spares > 0)
        # A node without its disk cannot help to decide which state is correct, so the majority might not suffice.
        members_change = bool(churn.weights or losses.pause_seconds)
        digest_interval, corruption = draw_corruption(sources.corruption, members_change=members_change)
        storage_faults = draw_storage_faults(
            sources.storage, states_change=digest_interval > 0, members_change=members_change
        )
        settings = _draw_settings(sources, spares=spares, losses=losses, storage_faults=storage_faults)
        self._change_pause_seconds = draw_pause_seconds(sources.programs)
        self.cluster = CheckedCluster(
            settings=draw_digests(digest_interval, settings),
            network_settings=draw_network(sources.main),
            seed=sources.main.getrandbits(64),
            compose=lambda config, environment: self.compose(config, environment),
            keep_trace=keep_trace,
        )
        faults = draw_faults(sources.main)
        self.workload = self._make_workload(sources, reduction)
        self.workload.known.past_stays_right = not corruption.pause_seconds
        self.faults = Faults(
            self.cluster,
            random=random.Random(sources.main.getrandbits(64)),
            settings=faults,
            write_burst=self.workload.write_burst,
            read_burst=self.workload.read_burst,
            without=without,
        )
        self.churn = Churn(self.cluster, random=sources.churn, settings=churn, without=without)
        self.losses = DiskLosses(
            self.cluster,
            random=sources.losses,
            settings=losses,
            write_burst=self.workload.write_burst,
            without=without,
        )
        self.corruption = Corruption(self.cluster, random=sources.corruption, settings=corruption, without=without)
        self.storage_faults = StorageFaults(
            self.cluster,
            random=sources.storage,
            settings=storage_faults,
            write_burst=self.workload.write_burst,
            without=without,
        )
        self.program_changes = ProgramChanges(
            self.cluster, random=sources.programs, pause_seconds=self._change_pause_seconds, without=without
        )
        self.watchers = self._make_watchers(sources.watchers)
        self.persistent_fault = draw_persistent_fault(sources.persistent_fault) if not spares else ""
        may_rotate = not (
            self.persistent_fault or spares or corruption.pause_seconds or not self.workload.settings.complex_share
        )
        self.rotates_leadership = may_rotate and sources.rotation.random() < 0.2
        self.liveness = Liveness(
            self.cluster, workload=self.workload, history=self.history, churn=self.churn, watchers=self.watchers
        )
        self.survivor = draw_survivor(sources.shrinkage)
        self._shrinkage_rng = sources.shrinkage
        self.logged = LoggedFailures(alarms_count=not corruption.pause_seconds)
        self.others_keep_states = not (members_change or corruption.pause_seconds)
        self.features = {name: FEATURES[name](self) for name in features_of(seed, features)}

    def _make_workload(self, sources: RandomSources, reduction: Reduction) -> Workload:
        settings = draw_operations(sources.operations, draw_workload(sources.main))
        if reduction.clients is not None:
            settings = replace(settings, clients=min(reduction.clients, settings.clients))
        settings = replace(settings, mix=with_later_operations(settings.mix, self._change_pause_seconds))
        workload = Workload(
            network=self.cluster.network,
            history=self.history,
            random=random.Random(sources.main.getrandbits(64)),
            nodes=self.cluster.names,
            settings=draw_reads(sources.reads, settings),
            reads_rng=sources.reads,
            operations_rng=sources.operations,
        )
        workload.is_excused = self._is_excused
        return workload

    def _make_watchers(self, rng: random.Random) -> Watchers:
        return Watchers(
            network=self.cluster.network,
            nodes=self.cluster.names,
            random=rng,
            settings=draw_watchers(rng),
            past_is_right=lambda: self.cluster.safety_checker.states.past_is_right,
        )

    def _is_excused(self, name: str, index: int, query: Query | None) -> bool:
        """Return whether a node may answer a query incorrectly, because its state was corrupted on purpose."""
        states = self.cluster.safety_checker.states
        reads_wrong_past = query is not None and is_of_the_past(query) and not states.past_is_right
        return reads_wrong_past or states.is_excused(name, index)

    @paused_collector()
    def run(self) -> Outcome:
        """Simulate everything and check the results."""
        began = time.process_time()
        failure = details = ""
        globalLogPublisher.addObserver(self.logged)
        try:
            self._simulate()
        except Exception as error:
            failure = f"{type(error).__name__}: {error}".splitlines()[0]
            details = traceback.format_exc()
        finally:
            globalLogPublisher.removeObserver(self.logged)
        return self._outcome(failure, details, time.process_time() - began)

    def _simulate(self) -> None:
        features, live = self.features.values(), self.liveness
        for feature in features:
            feature.prepare()
        self._run_with_faults()
        for feature in features:
            feature.recover()
        if self.cluster.starts_empty:
            self._require_progress()
        else:
            live.require(live.has_stable_members, "the members are running, and no change of them is in progress")
            live.require(live.has_answered_all_writes, "every accepted write is answered")
        for feature in features:
            feature.settle()
        self._check()
        for feature in features:
            feature.check()

    def _run_with_faults(self) -> None:
        """Inject faults until their time is over."""
        self.losses.start_all()
        self.workload.start()
        if self.cluster.starts_empty and self.watchers.settings.watchers:
            self.cluster.observers.append(self.watchers.expected)
            self.watchers.start()
        self.faults.start()
        self.churn.start()
        self.corruption.start()
        self.storage_faults.start()
        self.program_changes.start()
        for feature in self.features.values():
            feature.start()
        self.cluster.clock.run_until(self.fault_seconds)
        for feature in self.features.values():
            feature.end()
        self.losses.end()
        self.storage_faults.end()
        self.faults.end_all()
        self.churn.end()
        self.corruption.end()
        self.program_changes.end()

    def _require_progress(self) -> None:
        """Require that the cluster recovers and answers."""
        cluster, live, require = self.cluster, self.liveness, self.liveness.require
        if self.churn.counts:
            # Requests to change the members last until their timeout.
            cluster.clock.run_until(self.fault_seconds + 2 * cluster.settings.request_timeout_seconds)
        require(live.has_replaced_dead_connections, "the nodes replace their silent and stalled connections")
        require(live.has_stable_members, "the members are running, and no change of them is in progress")
        require(lambda: self.corruption.is_undone, "every node has the state of the majority")
        require(live.is_in_sync, "all nodes have the same leader and the same log")
        # Again, since a node that has just started may not have noticed its damaged engine the first time.
        require(lambda: self.corruption.is_undone, "no node is in quarantine")
        self.watchers.calm_down()
        self.workload.stop()
        require(lambda: self.workload.is_idle, "the last operations of the clients return")
        PersistentFault(cluster, kind=self.persistent_fault, workload=self.workload, liveness=live).run()
        if self.rotates_leadership:
            LeadershipRotation(cluster, self.workload.clients[0], require).run()
        for feature in self.features.values():
            feature.challenge()
        live.check_every_node_answers()
        require(live.has_answered_all_writes, "every accepted write is answered")
        require(live.has_no_leases, "leases without keepalives expire, and their locks are released")
        require(lambda: self.watchers.are_up_to_date, "every watcher receives all changes")
        self.watchers.stop()
        require(live.is_in_sync, "the cluster is idle")
        ClusterShrinkage(
            cluster, survivor=self.survivor, random=self._shrinkage_rng, workload=self.workload, liveness=live
        ).run()

    def _check(self) -> None:
        """Check what the clients saw, and the final state of each node."""
        if self.workload.served_by_fenced:
            raise Violation("fenced node serves", self.workload.served_by_fenced[0])
        history = self.corruption.without_excused(self.history)
        if self.cluster.starts_empty:
            self.checked = check_results(history, self.cluster)
            check_states(self.cluster)
        else:
            check_plain_keys(history, self.cluster)
        if self.logged.events:
            raise Violation("logged failure", "; ".join(map(describe_event, self.logged.events)))

    def _outcome(self, failure: str, details: str, cpu_seconds: float) -> Outcome:
        cluster = self.cluster
        schedules: tuple[FaultSchedule, ...] = (
            *(self.faults, self.churn, self.losses, self.corruption, self.storage_faults),
            self.program_changes,
            *(schedule for feature in self.features.values() for schedule in feature.schedules),
        )
        of_features = dict(item for feature in self.features.values() for item in feature.counts.items())
        return outcome_of(
            cluster,
            seed=self.seed,
            features=tuple(self.features),
            failure=failure,
            details=details,
            cpu_seconds=cpu_seconds,
            operations={**count_operations(self.history), **self.checked, **of_features, **cluster.long_entries},
            faults=dict(item for each in schedules for item in each.counts.items()) | dict(self.watchers.counts),
            injected=sorted((fault for schedule in schedules for fault in schedule.injected), key=lambda each: each[1]),
        )


def _draw_settings(
    sources: RandomSources, *, spares: int, losses: DiskLossSettings, storage_faults: StorageFaultSettings
) -> ClusterSettings:
    """Draw the settings of a cluster, as its faults need them."""
    return replace(
        with_reserve(draw_leases(sources.reads, draw_cluster(sources.main)), storage_faults),
        spares=spares,
        asks_first=losses.asks_first,
        founding_needs_all_peers=False,  # allows each start that the default does, and late founders too
        log_cache_bytes=draw_cache(sources.cache),
        first_table_keys=draw_first_table(sources.cache),
        **draw_history(sources.operations),
        **draw_steps(sources.steps),
    )
