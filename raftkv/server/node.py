"""Assembles a node: recovers its data directory, builds all parts from the bottom up, and connects them.

The same function serves a process and the simulator; they differ only in the :class:`Environment` that they pass.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from operator import attrgetter

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.engine.engine_directory import SavedStates
from raftkv.errors import ConfigurationError
from raftkv.interfaces import Recovered
from raftkv.kvstore import Store
from raftkv.kvstore.commands import AUTHORS_HEAD
from raftkv.kvstore.commit_chunks import OverlayRecords
from raftkv.membership import (
    AddressAnnouncer,
    LearnerPromoter,
    MemberDirectory,
    Membership,
    NewerConfiguration,
    RemovalWatch,
)
from raftkv.offline.accounts_file import initial_commands
from raftkv.offline.cluster_recovery import finish_recovery
from raftkv.persistence.data_directory import (
    COMMIT_FOLDER,
    ENCRYPTED_FORMAT_VERSION,
    RemovedNode,
    load_fence,
    refuse_removed,
    remove_fence,
    store_fence,
    store_removed,
)
from raftkv.persistence.disk_reserve import DiskReserve
from raftkv.persistence.storage import Storage
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft import RaftNode, RaftSettings
from raftkv.raft.log import SPARE_CACHE_DIVISOR
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.background_work import BackgroundWork
from raftkv.server.disk_space import DiskSpaceMonitor, look
from raftkv.server.driver import Driver
from raftkv.server.environment import Environment
from raftkv.server.log_repair_service import LogEntriesSource
from raftkv.server.node_identity import (
    check_members,
    identity_of,
    initial_configuration,
    joined_cluster,
    load_or_create_identity,
)
from raftkv.server.readiness import CatchUpCheck, Reachability
from raftkv.server.replica import NodeParts, Replica
from raftkv.server.requests.level_changes import LevelChanges
from raftkv.server.requests.lock_waiters import LockWaiters
from raftkv.server.requests.proposals import ClusterClock, Proposals
from raftkv.server.requests.read_barriers import Reads, StateAge
from raftkv.server.snapshots.engine_state_store import EngineStateStore
from raftkv.server.snapshots.engine_upkeep import EngineUpkeep
from raftkv.server.snapshots.log_archiver import Archiver, ArchiveSettings
from raftkv.server.snapshots.snapshot_backups import Backups
from raftkv.server.snapshots.snapshot_transfers import SnapshotSink, SnapshotSource
from raftkv.server.snapshots.snapshotter import SnapshotSettings, Snapshotter
from raftkv.server.snapshots.state_store import FileStateStore
from raftkv.server.state.encryption_level import EncryptionLevel
from raftkv.server.state.initial_accounts import InitialAccounts
from raftkv.server.state.leader_tasks import AccountCleanup, Compaction, LeaseExpiry, SessionExpiry
from raftkv.server.state.quarantine import Quarantine
from raftkv.server.state.resync import Resync
from raftkv.server.state.state_machine import StateMachine
from raftkv.server.watching import Watches
from raftkv.snapshot.snapshot_directory import SnapshotDirectory

_log = Logger()


def assemble(config: NodeConfig, environment: Environment) -> Replica:
    """Build a node from its data directory, or from an empty one. Blocks; starts nothing.

    :raises raftkv.errors.ConfigurationError: the directory belongs to another node or cluster, or needs a missing key.
    :raises raftkv.errors.DamagedLog: the log is incomplete;
        :func:`~raftkv.server.log_repair_service.assemble_repair` may help.
    :raises raftkv.errors.CorruptData: the data directory cannot be trusted.
    """
    clock, disk, limits, election_ticks = environment.clock, environment.disk, config.limits, config.election_ticks

    # The parts refer to each other in circles: callbacks of early parts use these, which are built later. No callback
    # runs before the node is started.
    archiver: Archiver | None
    state_machine: StateMachine
    driver: Driver
    quarantine: Quarantine
    resync: Resync
    replica: Replica

    def fail(error: BaseException) -> None:
        driver.fail(error)

    def is_trusted() -> bool:
        return not quarantine.is_fenced

    def applied_index() -> int:
        return state_machine.store.applied_index

    # -- the data directory --------------------------------------------------------------------------------------

    refuse_removed(disk)
    joined = joined_cluster(disk)
    meta = load_or_create_identity(config, joined, disk, make_id=environment.make_id, settings=environment.log_settings)
    if meta.founding is not None:
        meta = finish_recovery(disk, meta, environment.log_settings)
    identity = identity_of(config, meta.cluster_id, meta.incarnation, environment.feature_level)
    if config.engine != "memory" and meta.format_version == ENCRYPTED_FORMAT_VERSION:
        raise ConfigurationError(f"{disk.root} is encrypted; turn encryption off before you change raft.engine")
    keyring = environment.keyring
    keyring.attach(disk, meta)
    snapshots = SnapshotDirectory(disk, cluster_id=meta.cluster_id, unreadable=environment.unreadable, keyring=keyring)
    snapshots.clean()
    saved = SavedStates(disk, snapshots)
    if meta.engine not in ("memory", config.engine):
        _log.info("{setting} has changed: a snapshot replaces {what}'s files", setting="raft.engine", what=meta.engine)
        saved.end_engine(meta, environment.engine(meta.engine).engine, environment.make_id())
        keyring.report(COMMIT_FOLDER, ())
    engine_environment = None
    if config.engine != "memory":
        engine_environment = environment.engine(config.engine)  # fails before the directory changes
        saved.begin_engine(meta, config.engine)
    segment_bytes = environment.log_settings.segment_bytes
    reserve = DiskReserve(disk, size_bytes=config.disk_reserve_bytes, segment_bytes=segment_bytes)
    reserve.fill()
    storage = environment.watch(
        Storage(
            disk,
            environment.log_worker,
            environment.log_reader,
            meta=meta,
            newest_snapshot=saved.newest_meta,
            settings=replace(environment.log_settings, cache_bytes=config.log_cache_bytes // SPARE_CACHE_DIVISOR),
            progress=environment.progress,
            release_reserve=reserve.release,
        )
    )
    recovered = storage.recover()
    check_members(config, joined, meta, recovered, root=disk.root)
    calls = BlockingCalls(environment.snapshot_worker)

    def write_short(write: Callable[[], None]) -> Deferred[None]:
        """Write a small file in the snapshot thread, on a full disk with space from the reserve."""
        return calls.run(partial(reserve.write_with_reserve, write))

    # -- Raft, the state machine, the network and the driver that connects them ----------------------------------

    raft = RaftNode(
        node_id=config.node_id,
        incarnation=identity.incarnation,
        settings=RaftSettings(
            election_ticks=election_ticks,
            announce_commit_at_once=False,  # the driver's clock is finer than ticks
            vote_grace_ticks=election_ticks,
            # A follower keeps the lease promises that its leader asks for, whatever its own settings are.
            promise_seconds=config.election_timeout_seconds,
            lease_reads=config.lease_reads,
            clock_drift_bound=config.clock_drift_bound,
            log_cache_bytes=config.log_cache_bytes,
            **environment.raft_bounds,
        ),
        random=environment.random,
        hard_state=recovered.hard_state,
        snapshot=recovered.snapshot,
        entries=recovered.entries,
        first_previous_term=recovered.first_previous_term,
        on_disk=recovered.on_disk,
        configuration=initial_configuration(config, joined),
        joined=joined is not None and not joined.is_founder,
        lost_term=recovered.lost_term,
    )
    background_work = BackgroundWork(clock)
    snapshot_settings = SnapshotSettings(
        interval_seconds=config.snapshot_interval_seconds,
        threshold_bytes=config.snapshot_threshold_bytes,
        trailing_entries=environment.trailing_entries,
        relief_bytes=segment_bytes // 8,
    )
    engine = None
    if engine_environment is not None:
        engine = EngineStateStore(
            engine_environment,
            saved=saved,
            node_id=config.node_id,
            cluster_id=meta.cluster_id,
            calls=calls,
            clock=clock,
            background_work=background_work,
            make_id=environment.make_id,
            retry_seconds=snapshot_settings.retry_seconds,
            fatal=fail,
        )
    snapshotter = Snapshotter(
        node=raft,
        state_machine=lambda: state_machine,
        storage=storage,
        states=engine or FileStateStore(snapshots, calls=calls, clock=clock, max_kept=config.max_snapshots),
        calls=calls,
        clock=clock,
        background_work=background_work,
        settings=snapshot_settings,
        fatal=fail,
        is_trusted=is_trusted,
        compaction_limit=lambda index: index if archiver is None else archiver.compaction_limit(index),
    )
    export = snapshotter.export if engine else None
    archiver = None
    if environment.archive is not None:
        archiver = Archiver(
            node=raft,
            storage=storage,
            archive=environment.archive,
            cluster_id=identity.cluster_id,
            directory=snapshots,
            snapshot_calls=calls,
            clock=clock,
            settings=ArchiveSettings(
                interval_seconds=config.archive_interval_seconds, max_lag_bytes=config.archive_max_lag_bytes
            ),
            may_copy=is_trusted,
            caught_up=snapshotter.tidy,
            export=export,
        )
    state_machine = StateMachine(
        store=Store() if config.engine == "memory" else Store(OverlayRecords),
        clock=clock,
        load=snapshotter.load,
        discard=snapshotter.discard,
        fatal=fail,
        digest_interval=environment.digest_interval,
        step_keys=environment.step_keys,
        step_seconds=environment.step_seconds,
    )

    # The current state, which a restored snapshot replaces. Without a Python frame, since each write reads it often.
    store: Callable[[], Store] = partial(attrgetter("store"), state_machine)

    def is_snapshot_wanted(snapshot: SnapshotMeta) -> bool:
        return snapshot.index > raft.commit_index or resync.wants(snapshot)

    transport = environment.transport(
        identity,
        SnapshotSource(snapshots, calls, found=snapshotter.found, may_send=is_trusted, fatal=fail, export=export),
        SnapshotSink(
            snapshots,
            calls,
            is_wanted=is_snapshot_wanted,
            received=lambda snapshot: resync.received(snapshot),
            fatal=fail,
        ),
        lambda: raft.current_term,
    )
    transport.suggest(config.peers)
    newer_configuration = NewerConfiguration(
        node=raft,
        configuration=joined.configuration if joined is not None else None,
        index=joined.configuration_index if joined is not None else 0,
    )
    transport.trust(newer_configuration.members)
    forwarder = environment.forwarder(identity)
    driver = Driver(
        node=raft,
        clock=clock,
        storage=storage,
        transport=transport,
        applier=state_machine,
        random=environment.random,
        tick_interval_seconds=config.tick_interval_seconds,
        steady_seconds=environment.steady_seconds,
        fatal=environment.fatal,
    )
    directory = MemberDirectory(identity=identity, configuration=lambda: raft.configuration, met=transport.known_peers)

    # -- requests: writes, reads and locks -----------------------------------------------------------------------

    reachability = Reachability(
        node=raft,
        directory=directory,
        transport=transport,
        forwarder=forwarder,
        newer_configuration=newer_configuration,
        join_addresses=config.join,
        election_ticks=election_ticks,
    )
    levels = LevelChanges(store=store, members_without=directory.members_without)
    transport.require_level(levels.required_level)
    proposals = Proposals(
        node=raft,
        store=store,
        forwarder=forwarder,
        leader_rpc_addr=lambda: directory.addresses(raft.leader).rpc_addr,
        cluster_clock=ClusterClock(
            monotonic=clock.seconds,
            wall=environment.wall_seconds,
            applied_ms=partial(attrgetter("store.cluster_time_ms"), state_machine),
        ),
        seconds=clock.seconds,
        wake=driver.wake,
        limits=limits,
        no_leader=reachability.error,
        levels=levels,
        barrier=lambda consistency, done: replica.barrier(consistency, done),
    )
    initial_accounts = InitialAccounts(
        node=raft,
        store=store,
        proposals=proposals,
        read=partial(initial_commands, config.auth_initial) if config.auth_initial else None,
        is_new=not raft.last_index and (joined is None or joined.is_founder),
    )
    reads = Reads(
        node=raft,
        state_machine=state_machine,
        seconds=clock.seconds,
        state_age=StateAge(steady_seconds=environment.steady_seconds, drift_bound=config.clock_drift_bound),
        wake=driver.wake,
        limits=limits,
        ask_again_seconds=config.election_timeout_seconds,
        first_context=environment.random.getrandbits(48),
        no_leader=reachability.error,
    )
    lock_waiters = LockWaiters(
        store=store,
        submit=proposals.submit,
        barrier=reads.barrier,
        seconds=clock.seconds,
        patience_seconds=lambda: limits.request_timeout_seconds,
    )
    catch_up_check = CatchUpCheck(node=raft, barrier=reads.barrier, applied_index=applied_index, seconds=clock.seconds)

    # -- members of the cluster ----------------------------------------------------------------------------------

    promoter = LearnerPromoter(node=raft, directory=directory, wake=driver.wake, election_ticks=election_ticks)
    membership = Membership(
        identity=identity,
        node=raft,
        directory=directory,
        promoter=promoter,
        forwarder=forwarder,
        describe=lambda: replica.local_cluster(),
        required_level=levels.required_level,
        seconds=clock.seconds,
        wake=driver.wake,
        in_next_turn=driver.in_next_turn,
        request_timeout_seconds=lambda: limits.request_timeout_seconds,
        election_ticks=election_ticks,
    )
    announcer = AddressAnnouncer(node=raft, directory=directory, wake=driver.wake, interval_ticks=election_ticks)

    def store_removal(index: int) -> Deferred[None]:
        note = RemovedNode(node_id=identity.node_id, cluster_id=identity.cluster_id, configuration_index=index)
        return write_short(partial(store_removed, disk, note))

    removal = RemovalWatch(
        identity=identity,
        node=raft,
        directory=directory,
        forwarder=forwarder,
        first_index=joined.configuration_index if joined is not None else 0,
        store=store_removal,
        removed=lambda: replica.retire(),
        fatal=fail,
        election_ticks=election_ticks,
    )

    # -- checks of the state and the disk ------------------------------------------------------------------------

    quarantine = Quarantine(
        identity=identity,
        node=raft,
        directory=directory,
        forwarder=forwarder,
        applied_index=applied_index,
        interrupt=lambda reason: replica.interrupt(reason),
        store=lambda index: write_short(partial(store_fence, disk, index)),
        erase=lambda: calls.run(partial(remove_fence, disk)),
        checkpoint=proposals.checkpoint,
        wake=driver.wake,
        fatal=fail,
        election_ticks=election_ticks,
        fenced_index=load_fence(disk),
        recovered_index=recovered.snapshot.index if recovered.snapshot is not None else 0,
    )
    resync = Resync(
        identity=identity,
        node=raft,
        quarantine=quarantine,
        directory=directory,
        forwarder=forwarder,
        snapshotter=snapshotter,
        send_snapshot=transport.send_snapshot,
        rebuild=state_machine.rebuild,
        wake=driver.wake,
        checkpoint=proposals.checkpoint,
        fatal=fail,
        election_ticks=election_ticks,
    )
    upkeep = engine and EngineUpkeep(
        node=raft,
        state_machine=state_machine,
        snapshotter=snapshotter,
        engine=engine,
        overlay_bytes=config.engine_overlay_bytes,
        quarantine=quarantine.state_lost,
    )
    space = DiskSpaceMonitor(
        node=raft,
        calls=calls,
        look=partial(look, disk, storage, reserve),
        log_bytes=storage.room_bytes,
        reserve=reserve,
        segment_bytes=segment_bytes,
        batch_bytes=environment.log_settings.max_batch_bytes,
        snapshot_in_progress=lambda: snapshotter.is_writing,
        is_overlay_full=upkeep.is_overlay_full if upkeep else bool,
        snapshot_bytes=lambda: snapshotter.expected_bytes,
        snapshot_lacks_room=lambda: snapshotter.lacked_room,
        free_disk_space=snapshotter.free_disk_space,
        wake=driver.wake,
        fatal=fail,
        election_ticks=election_ticks,
    )
    space.begin()

    # -- what clients and operators use --------------------------------------------------------------------------

    watches = Watches(
        store=store,
        barrier=lambda done: replica.barrier("linearizable", done),
        refusal=lambda: quarantine.refusal() or initial_accounts.refusal(),
        has_leader=lambda: raft.leader is not None,
        clock=clock,
        limits=limits,
    )
    backups = Backups(
        node=raft,
        store=store,
        barrier=lambda consistency, done: replica.barrier(consistency, done),
        snapshotter=snapshotter,
        directory=snapshots,
        calls=calls,
        may_give=is_trusted,
        times_quarantined=lambda: quarantine.closed,
        archiver=archiver,
        export=export,
    )
    replica = Replica(
        config,
        clock,
        NodeParts(
            identity=identity,
            raft=raft,
            driver=driver,
            transport=transport,
            forwarder=forwarder,
            state_machine=state_machine,
            snapshotter=snapshotter,
            archiver=archiver,
            backups=backups,
            proposals=proposals,
            initial_accounts=initial_accounts,
            reads=reads,
            lock_waiters=lock_waiters,
            watches=watches,
            catch_up_check=catch_up_check,
            reachability=reachability,
            directory=directory,
            membership=membership,
            removal=removal,
            quarantine=quarantine,
            resync=resync,
            entries=LogEntriesSource(node=raft, storage=storage, is_removed=lambda: removal.is_removed),
            reserve=reserve,
            keyring=keyring,
            recovered_snapshot=recovered.snapshot,
            accounts_index=_accounts_index(recovered, saved),
            machine=environment.machine,
            tls_status=environment.tls_status,
        ),
    )

    # -- connections; each list is called in its order -----------------------------------------------------------

    leader_tasks = (
        SessionExpiry(
            node=raft,
            store=store,
            submit=proposals.submit,
            session_ttl_seconds=lambda: limits.session_ttl_seconds,
            tick_interval_seconds=config.tick_interval_seconds,
        ),
        LeaseExpiry(node=raft, store=store, now_ms=proposals.cluster_time_ms, submit=proposals.submit),
        initial_accounts,
        AccountCleanup(node=raft, store=store, wall_seconds=environment.wall_seconds, submit=proposals.submit),
        Compaction(
            node=raft,
            store=store,
            now_ms=proposals.cluster_time_ms,
            submit=proposals.submit,
            max_revisions=config.history_max_revisions,
            max_bytes=config.history_max_bytes,
            max_age_seconds=config.history_max_age_seconds,
            tick_interval_seconds=config.tick_interval_seconds,
        ),
    )
    for participant in (
        *(proposals, reads, lock_waiters, catch_up_check, reachability),
        *(announcer, promoter, membership, removal),
        *(space, quarantine, resync),
        *leader_tasks,
        EncryptionLevel(node=raft, store=store, proposals=proposals, keyring=keyring, election_ticks=election_ticks),
    ):
        driver.add_participant(participant)
    if upkeep:
        driver.add_participant(upkeep)
    driver.in_each_turn(space.check_log_room)
    driver.on_configuration(removal.check_configuration)
    driver.deliver_reads_to(reads.resolved)
    state_machine.on_applied(proposals.applied)
    state_machine.on_applied(watches.applied)
    state_machine.on_paused(watches.applied)
    state_machine.after_long_entry(snapshotter.take_postponed)
    state_machine.on_changed_tickets(lock_waiters.tickets_changed)
    state_machine.on_restored(proposals.restored)
    state_machine.on_restored(lock_waiters.restored)
    state_machine.on_restored(watches.restored)
    state_machine.on_restored(lambda index: snapshotter.tidy())
    state_machine.on_restored(quarantine.replaced)
    state_machine.when_caught_up(driver.wake)
    state_machine.on_digest(quarantine.note)
    quarantine.on_lifted(snapshotter.tidy)
    return replica


def _accounts_index(recovered: Recovered, saved: SavedStates) -> int:
    """Return the last index at which the recovered data may have accounts; 0 if it has none."""
    index, snapshot = recovered.last_by_head.get(AUTHORS_HEAD, 0), recovered.snapshot
    if snapshot is None or index > snapshot.index:
        return index
    return snapshot.index if saved.may_have_accounts(snapshot) else 0
