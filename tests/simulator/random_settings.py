"""Draws the settings of a cluster and its clients. The settings of the faults are drawn in the
modules that inject them.
"""

import dataclasses
import random
from typing import Any, Final

from tests.simulator.client_operations import MIXES
from tests.simulator.cluster import ClusterSettings
from tests.simulator.workload import WorkloadSettings

FAULT_SECONDS: Final = 30.0  #: for how long faults are injected and clients work

#: Small messages, few of them in flight, few entries applied at once, and some writes refused.
_NARROW_BOUNDS: Final = {
    "max_append_bytes": 200,
    "max_inflight_messages": 3,
    "max_inflight_bytes": 500,
    "max_committed_bytes": 300,
    "max_uncommitted_bytes": 2000,
}


class RandomSources:
    """The random generators of one seed. Each subject has its own, so that a change of one does not affect the others.

    :ivar main: for everything that has no generator of its own, in the order in which it is drawn.
    """

    def __init__(self, seed: int) -> None:
        self.main = random.Random(f"raftkv {seed}")
        self.cache = random.Random(f"raftkv cache {seed}")
        self.churn = random.Random(f"raftkv churn {seed}")
        self.corruption = random.Random(f"corruption {seed}")
        self.losses = random.Random(f"raftkv losses {seed}")
        self.operations = random.Random(f"raftkv errands {seed}")
        self.programs = random.Random(f"raftkv programs {seed}")
        self.persistent_fault = random.Random(f"raftkv lasting {seed}")
        self.reads = random.Random(f"reads {seed}")
        self.rotation = random.Random(f"raftkv succession {seed}")
        self.shrinkage = random.Random(f"raftkv shrinkage {seed}")
        self.steps = random.Random(f"raftkv steps {seed}")
        self.storage = random.Random(f"raftkv scarcity {seed}")
        self.watchers = random.Random(f"raftkv watchers {seed}")


def draw_cluster(rng: random.Random) -> ClusterSettings:
    """Draw the size and the timing of a cluster."""
    return ClusterSettings(
        nodes=rng.choice((3, 3, 3, 5)),
        heartbeat_interval_seconds=0.1,
        election_timeout_seconds=rng.choice((0.5, 0.8)),
        snapshot_interval_seconds=rng.choice((0.3, 0.3, 1.0, 5.0)),
        snapshot_threshold_bytes=rng.choice((512, 512, 2048, 65536)),
        min_log_bytes=1024,
        trailing_entries=rng.choice((0, 2, 10, 1024)),
        max_snapshots=rng.choice((1, 2)),
        segment_bytes=rng.choice((4096, 16384)),
        raft_bounds=rng.choice(({}, _NARROW_BOUNDS)),
        max_batch_commands=rng.choice((4096, 1)),
        request_timeout_seconds=rng.choice((5.0, 1.5)),
        drift=rng.choice((0.0, 0.01, 0.1)),
        disk_delay_seconds=rng.choice((0.001, 0.004, 0.02)),
    )


def draw_cache(rng: random.Random) -> int:
    """Draw how much of the log stays in memory: mostly so little that followers are served from the disk."""
    return rng.choice((1, 1, 200, 1000, 4000, 32 * 1024 * 1024))


def draw_first_table(rng: random.Random) -> int:
    """Draw from how many keys on a store counts as large; in most runs it never does."""
    return rng.choice((0, 0, 0, 1, 4))


def draw_history(rng: random.Random) -> dict[str, Any]:
    """Draw how many past revisions are kept, and the limits for leases and locks."""
    return {
        "history_max_revisions": rng.choice((5, 50, 50, 1000)),
        "history_max_age_seconds": rng.choice((0.0, 0.0, 3.0)),
        "max_leases": rng.choice((100_000, 100_000, 100_000, 3)),
        "max_lock_waiters": rng.choice((100_000, 100_000, 100_000, 2)),
    }


def draw_steps(rng: random.Random) -> dict[str, Any]:
    """Draw the steps of long commands. In half of the runs they are so small and slow that faults interrupt them."""
    if rng.random() < 0.5:
        return {}
    return {"step_keys": rng.choice((1, 2, 3)), "step_seconds": rng.choice((0.001, 0.01, 0.02))}


def draw_leases(rng: random.Random, settings: ClusterSettings) -> ClusterSettings:
    """Draw whether leaders have a lease; the nodes know exactly how wrong their clocks can be."""
    return dataclasses.replace(settings, lease_reads=rng.random() < 0.7, clock_drift_bound=settings.drift)


def draw_digests(interval: int, settings: ClusterSettings) -> ClusterSettings:
    """Return the settings of a cluster whose states are corrupted.

    Its logs are never compacted, so that no follower needs a snapshot: before a wrong state is detected, its snapshot
    could spread to a majority.

    :param interval: number of entries between two comparisons of state digests; 0 for no corruption.
    """
    return dataclasses.replace(settings, digest_interval=interval, trailing_entries=100_000) if interval else settings


def draw_workload(rng: random.Random) -> WorkloadSettings:
    """Draw the plain operations of the clients: about 300 in total."""
    clients = rng.choice((3, 6, 10))
    return WorkloadSettings(
        clients=clients,
        keys=rng.choice((1, 3, 6)),
        think_seconds=clients * FAULT_SECONDS / 330,
        patience_seconds=rng.choice((0.5, 2.0, 6.0)),
        attempts=rng.choice((2, 4, 8)),
        session_share=rng.choice((0.0, 0.5, 1.0)),
        large_share=rng.choice((0.0, 0.0, 0.1, 0.4)),
    )


def draw_operations(rng: random.Random, settings: WorkloadSettings) -> WorkloadSettings:
    """Draw the share of the other operations; some runs have none."""
    share = rng.choice((0.0, 0.5, 0.75, 0.75))
    think_seconds = settings.think_seconds * (1 + 0.5 * share)  # they cost more to simulate
    return dataclasses.replace(settings, think_seconds=think_seconds, complex_share=share, mix=rng.choice(MIXES))


def draw_reads(rng: random.Random, settings: WorkloadSettings) -> WorkloadSettings:
    """Draw the consistency of the reads."""
    lease_share, stale_share = rng.choice(((0.0, 0.0), (0.4, 0.3), (0.9, 0.0), (0.2, 0.7)))
    return dataclasses.replace(settings, lease_share=lease_share, stale_share=stale_share)
