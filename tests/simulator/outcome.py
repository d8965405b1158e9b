"""The result of one run, with statistics of what happened in it."""

import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.client_operations import kind_of_operation
from tests.simulator.history import OperationHistory, OperationOutcome


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of one seed.

    :ivar failure: the error in one line; empty if there was none.
    :ivar details: the error with its traceback.
    :ivar digest: checksum of all events.
    :ivar terms: number of terms with a leader.
    :ivar operations: number of client operations, by outcome.
    :ivar faults: number of faults, by kind.
    :ivar network: number of messages, by what the network did to them.
    :ivar disks: number of disk errors and lost writes, and of their consequences.
    :ivar situations: checksums of the situations that the cluster was in, see :class:`~.coverage.Coverage`.
    :ivar steps: checksums of the changes from one situation to another.
    :ivar injected: all faults in order: number, time and kind.
    :ivar lines: one line for each event, if the trace was kept.
    """

    seed: int
    features: tuple[str, ...] = ()
    failure: str = ""
    details: str = ""
    digest: str
    simulated_seconds: float
    cpu_seconds: float
    events: int
    terms: int
    entries: int
    operations: dict[str, int]
    faults: dict[str, int]
    network: dict[str, int]
    disks: dict[str, int]
    situations: frozenset[int]
    steps: frozenset[int]
    injected: list[tuple[int, float, str]]
    lines: list[str] = field(default_factory=list)


def outcome_of(cluster: CheckedCluster, **fields: Any) -> Outcome:
    """Return an outcome with the statistics that a cluster keeps, and the other fields."""
    return Outcome(
        digest=cluster.trace.digest(),
        simulated_seconds=cluster.clock.seconds(),
        events=cluster.clock.events,
        terms=len(cluster.safety_checker.leaders),
        entries=len(cluster.safety_checker.committed),
        network=dict(cluster.network.counts),
        disks=count_disks(cluster),
        situations=frozenset(cluster.coverage.situations),
        steps=frozenset(cluster.coverage.steps),
        lines=cluster.trace.lines,
        **fields,
    )


def count_disks(cluster: CheckedCluster) -> dict[str, int]:
    """Count the errors and losses of all disks, and the nodes that failed because of them."""
    counts = Counter(cluster.allowed_failures.counts)
    counts.update(cluster.log_reads)
    for node in cluster.nodes.values():
        counts.update(node.disk.counts)
    return dict(counts)


def count_operations(history: OperationHistory) -> dict[str, int]:
    """Count the operations by outcome, and the successful ones by kind and consistency."""
    counts = Counter({outcome.value: history.count(outcome) for outcome in OperationOutcome})
    for operation in history:
        if operation.outcome is not OperationOutcome.OK:
            continue
        if not operation.is_plain:
            counts[kind_of_operation(operation)] += 1
        if operation.is_read:
            counts[f"{operation.consistency}_reads"] += 1
            counts["stale_reads_of_known_age"] += (
                operation.consistency == "stale" and operation.staleness_seconds is not None
            )
    return dict(counts)


@contextmanager
def paused_collector() -> Iterator[None]:
    """Collect no garbage during a run: that would take a third of its time, and it frees little before its end."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
