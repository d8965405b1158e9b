"""Modules, classes and tests that stay beside their subject, but take too long for ``make long``.

``make long`` keeps the main cases with real nodes, each feature's simulation, and the seeds that are regression
tests. The first list here is ``make planted``, and each other one a module of ``tests/acceptance``.
"""

from __future__ import annotations

from tests.support.released.catalogue import STORED, identifier

#: Like the mutants, these test the simulator. The time of their search changes with almost any change of a node.
PLANTED_BUGS = (
    "tests.seeds.test_account_simulation.AccountSimulationTests.test_leader_that_does_not_wait",
    "tests.seeds.test_account_simulation.AccountSimulationTests.test_leases_without_rights",
    "tests.seeds.test_account_simulation.AccountSimulationTests.test_reads_without_rights",
    "tests.seeds.test_account_simulation.AccountSimulationTests.test_tenant_on_old_follower",
    "tests.seeds.test_backup_simulation.BrokenRuleTests",
    "tests.seeds.test_broken_rules",
    "tests.seeds.test_broken_store_rules",
    "tests.seeds.test_corrupted_states.CorruptionTests.test_never_comparing",
    "tests.seeds.test_discovery_simulation.DiscoverySimulationTests.test_promotion_without_limit",
    "tests.seeds.test_discovery_simulation.DiscoverySimulationTests.test_votes_not_returned",
    "tests.seeds.test_discovery_simulation.DiscoverySimulationTests.test_wait_for_stopped_voter",
    "tests.seeds.test_discovery_simulation.DiscoverySimulationTests.test_without_first_wait",
    "tests.seeds.test_discovery_simulation.DiscoverySimulationTests.test_without_promises",
    "tests.seeds.test_discovery_simulation.DiscoverySimulationTests.test_without_replacement",
    "tests.seeds.test_discovery_simulation.DiscoverySimulationTests.test_without_wait_for_connections",
    "tests.seeds.test_features.RunTests.test_delayed_keepalives",
    "tests.seeds.test_features.RunTests.test_grant_too_early",
    "tests.seeds.test_features.RunTests.test_late_cancellation",
    "tests.seeds.test_features.RunTests.test_old_copy",
    "tests.seeds.test_full_disks",
    "tests.seeds.test_full_memory.BrokenRuleTests",
    "tests.seeds.test_kubernetes_simulation.PlantedBugTests",
    "tests.seeds.test_late_writes.PlantedBugTests",
    "tests.seeds.test_lease_reads.BrokenRuleTests",
    "tests.seeds.test_lease_reads.ClockTests.test_ages_beyond_the_bound",
    "tests.seeds.test_lease_reads.ClockTests.test_leases_beyond_the_bound",
    "tests.seeds.test_links.LinkTests.test_slow_recovery",
    "tests.seeds.test_port_paths.PlantedBugTests",
    "tests.seeds.test_reset_leaders.LeaseTests.test_promises_forgotten",
    "tests.seeds.test_semaphore_simulation.SeedTests.test_imported_keys_stay",
    "tests.seeds.test_watchers.WatcherTests.test_node_that_begins_in_the_past",
    "tests.seeds.test_watchers.WatcherTests.test_nodes_that_lie",
)

#: Simulations of every case of a kind, and repeated runs of a seed.
SWEEPS = (
    "tests.seeds.test_address_changes.AddressChangeTests.test_same_story",
    "tests.seeds.test_backup_simulation.BackupSimulationTests.test_same_story",
    "tests.seeds.test_corrupted_states.CorruptionTests.test_sound",
    "tests.seeds.test_fault_tolerance.EveryFaultTests",
    "tests.seeds.test_missed_functions",
    "tests.seeds.test_reduced_runs.ReductionTests.test_changes_of_members_are_left_out",
    "tests.seeds.test_seeds.SeedTests.test_from_2000000010",
    "tests.unit.ports.test_freed_requests.FollowerTests.test_cut_off_later",
    "tests.unit.ports.test_freed_requests.FollowerTests.test_forbidden",
    "tests.unit.ports.test_freed_requests.FollowerTests.test_incomplete",
    "tests.unit.ports.test_freed_requests.FollowerTests.test_no_leader",
    "tests.unit.ports.test_freed_requests.FollowerTests.test_revoked",
    "tests.unit.ports.test_freed_requests.FollowerTests.test_too_many_connections",
    "tests.unit.ports.test_freed_requests.FollowerTests.test_unauthenticated",
    "tests.unit.server.memory.test_delete_memory.SmallFollowerTests.test_returns_without_engine",
    "tests.unit.server.memory.test_delete_memory.WaysTests.test_expired_leases",
    "tests.unit.server.memory.test_delete_memory.WaysTests.test_ranges_at_once",
    "tests.unit.server.memory.test_delete_memory.WaysTests.test_revoked_leases",
    "tests.unit.server.memory.test_delete_memory.WaysTests.test_single_keys_and_transactions",
    "tests.unit.server.memory.test_delete_memory.WaysTests.test_unlike_first_keys",
    "tests.unit.starts.test_whole_sets.WholeSetTests.test_given_up_at_any_moment",
)

#: ``make long`` opens the data of the oldest and the newest release, and upgrades from the newest.
RELEASES = (
    "tests.functional.test_released.NewestFeatureTests.test_encrypted_lmdb",
    "tests.functional.test_released.ReleasedFeatureTests.test_lmdb",
    "tests.functional.test_released.ReleasedTests.test_backup",
    *(f"tests.functional.test_released.Release_{identifier(version)}_Tests" for version in STORED[1:-1]),
    *(f"tests.functional.test_released.Feature_{identifier(version)}_Tests" for version in STORED[2:-1]),
)

#: Further cases with browsers, other stores, other libraries and the benchmarks.
PROGRAMS = (
    "tests.functional.test_benchmarks.SmallestSizeTests",
    "tests.functional.test_browser.BrowserTests.test_event_source_waits_for_a_leader",
    "tests.functional.test_dashboard.DashboardTests.test_editor",
    "tests.functional.test_dashboard.DashboardTests.test_long_names",
    "tests.functional.test_dashboard.DashboardTests.test_requests_of_etcd_clients",
    "tests.functional.test_dashboard.DashboardTests.test_silent_member",
    "tests.functional.test_dashboard.DashboardTests.test_slow_requests",
    "tests.functional.test_discovery.SourceTests.test_consul",
    "tests.functional.test_discovery.SourceTests.test_etcd",
    "tests.functional.test_etcd_gateway.ClientTests.test_three_nodes",
    "tests.functional.test_etcd_gateway.GatewayTests.test_switched_off",
    "tests.functional.test_green_threads",
    "tests.functional.test_operations_pages.OperationsPagesTests.test_benchmark",
    "tests.functional.test_scheduler_recipes",
)

#: Further cases of a fault or an operation with real nodes.
VARIANTS = (
    "tests.functional.test_addresses.AddressTests.test_lost_disk",
    "tests.functional.test_addresses.AddressTests.test_unreachable_rpc_port_of_the_leader",
    "tests.functional.test_closing.PageTests.test_five_minutes",
    "tests.functional.test_damage.DamageTests.test_all_damaged",
    "tests.functional.test_damage.DamageTests.test_closed_cluster",
    "tests.functional.test_damage.DamageTests.test_damaged_and_wiped",
    "tests.functional.test_discovery.ClientTests.test_host_name_in_certificate",
    "tests.functional.test_disk_errors.DiskErrorTests.test_hard_state",
    "tests.functional.test_disk_errors.DiskErrorTests.test_snapshot",
    "tests.functional.test_divergence.DivergenceTests.test_follower",
    "tests.functional.test_encryption.EncryptionTests.test_page",
    "tests.functional.test_engines.LmdbEngineTests.test_one_node",
    "tests.functional.test_full_disk.CopyOnWriteTests",
    "tests.functional.test_full_disk.FullDiskTests.test_leader",
    "tests.functional.test_invalid_clients.IdleClientTests",
    "tests.functional.test_keyvalue.WaitTests.test_leases_over_the_end_of_the_leader",
    "tests.functional.test_membership.ChangeTests.test_join_waits_for_the_cluster",
    "tests.functional.test_membership.ChangeTests.test_moved",
    "tests.functional.test_membership.ChangeTests.test_refused_join",
    "tests.functional.test_membership.ChangeTests.test_removed_while_away",
    "tests.functional.test_membership.ChurnTests",
    "tests.functional.test_memory.MemoryTests.test_far_behind",
    "tests.functional.test_recover.RecoverTests.test_lagging_survivor",
    "tests.functional.test_replaced_disks.FirstStartTests.test_late_founder",
    "tests.functional.test_replaced_disks.FirstStartTests.test_wiped_and_alone",
    "tests.functional.test_replaced_disks.LostMajorityTests",
    "tests.functional.test_replaced_disks.WipedTests.test_joined_node",
    "tests.functional.test_replaced_disks.WipedTests.test_leader",
    "tests.functional.test_replaced_disks.WipedTests.test_one_after_the_other",
)

#: Further cases of the commands and the clients.
COMMANDS = (
    "tests.functional.test_account_commands.ClosedClusterTests.test_local_cluster",
    "tests.functional.test_account_commands.ClosedClusterTests.test_renewed_credentials",
    "tests.functional.test_bench.BenchTests.test_interrupted",
    "tests.functional.test_bench.BenchTests.test_keys_that_exist",
    "tests.functional.test_bench.BenchTests.test_leader_dies",
    "tests.functional.test_bench.BenchTests.test_leader_dies_over_http",
    "tests.functional.test_bench.BenchTests.test_leader_dies_over_http_at_a_rate",
    "tests.functional.test_bench.BenchTests.test_leader_stops_over_http",
    "tests.functional.test_bench.BenchTests.test_refused_by_the_cluster",
    "tests.functional.test_caches.CacheTests.test_restored",
    "tests.functional.test_client_programs.ClientProgramTests.test_spawned_pool",
    "tests.functional.test_clients.FailureTests.test_paused_node",
    "tests.functional.test_doctor.DoctorTests.test_addresses_of_two_clusters",
    "tests.functional.test_doctor.DoctorTests.test_frozen_node",
    "tests.functional.test_local_cluster.LocalClusterTests.test_files_without_peers",
    "tests.functional.test_local_cluster.LocalClusterTests.test_reader_gone",
    "tests.functional.test_local_cluster.LocalClusterTests.test_removed_member",
    "tests.functional.test_local_cluster.LocalClusterTests.test_running_already",
    "tests.functional.test_local_cluster.LocalClusterTests.test_separate_stores",
    "tests.functional.test_mirror.MirrorCommandTests.test_buffering_proxy",
    "tests.functional.test_mirror.MirrorCommandTests.test_client_certificates",
    "tests.functional.test_mirror.MirrorCommandTests.test_from_etcd",
    "tests.functional.test_native_names",
    "tests.functional.test_watch_restored",
)

ALL = (*PLANTED_BUGS, *SWEEPS, *RELEASES, *PROGRAMS, *VARIANTS, *COMMANDS)
