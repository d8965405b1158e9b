"""The checks after a run: the results that clients got, the final state of each node, and logged errors."""

from twisted.logger import ILogObserver, LogEvent, LogLevel, formatEvent
from zope.interface import implementer

from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.consistency_checks import check_reads, check_real_time, check_reported_states, reported_ends
from tests.simulator.history import OperationHistory
from tests.simulator.lease_checks import LeaseChecker
from tests.simulator.linearizability import check_history
from tests.simulator.store_queries import difference, past_difference

_COMPARED_REVISIONS = 12  # of the history of each node


def check_plain_keys(history: OperationHistory, cluster: CheckedCluster) -> OperationHistory:
    """Check what needs no reference store: writes got the results of the log, and plain keys are linearizable.

    :return: the history with the results that clients did not get.
    :raises Violation: a result is wrong.
    """
    allowed = {**cluster.replay.excused, **reported_ends(history, cluster.replay)}
    completed = cluster.applied_writes.complete(history, allowed)
    verdict = check_history(completed)
    if not verdict.linearizable:
        raise Violation("linearizability", verdict.reason)
    return completed


def check_results(history: OperationHistory, cluster: CheckedCluster) -> dict[str, int]:
    """Check the results of all client operations.

    :param history: without excused reads.
    :return: number of checked operations, by check.
    :raises Violation: a result is wrong.
    """
    replay = cluster.replay
    completed = check_plain_keys(history, cluster)
    cluster.key_timelines.check(history)
    counts = {
        "reads_compared": check_reads(completed, replay),
        "operations_in_order": check_real_time(completed, replay),
        "lease_results": LeaseChecker(completed, replay, drift=cluster.settings.drift).check(),
    }
    check_reported_states(completed, replay)
    return counts


def check_states(cluster: CheckedCluster) -> None:
    """Compare the state of every node, and its past revisions, with the reference store; the cluster must be idle.

    :raises Violation: a state differs.
    """
    reference = cluster.replay.reference
    step = 1 + (reference.revision - reference.compact_revision) // _COMPARED_REVISIONS
    for name, node in cluster.nodes.items():
        replica = node.life.replica if node.life is not None else None
        if replica is None or name not in cluster.committed_configuration().members:
            continue
        store = replica.state_machine.store
        found = difference(store, reference)
        if not found and cluster.safety_checker.states.past_is_right:
            found = past_difference(store, reference, step=step)
        if found:
            raise Violation("wrong state", f"{name}, {found}")


@implementer(ILogObserver)
class LoggedFailures:
    """Collects log events of level error and above.

    :param alarms_count: whether alarms are included; if states are corrupted on purpose, they are expected.
    """

    def __init__(self, *, alarms_count: bool) -> None:
        self.events: list[LogEvent] = []
        self._alarms_count = alarms_count
        # An archive that missed entries because of a full disk continues after a snapshot, and is checked separately.
        self.expected_alarms = {"archive_behind"}

    def __call__(self, event: LogEvent) -> None:
        is_excused = "alarm" in event and (not self._alarms_count or event["alarm"] in self.expected_alarms)
        if event.get("log_level") in (LogLevel.error, LogLevel.critical) and not is_excused:
            self.events.append(event)


def describe_event(event: LogEvent) -> str:
    """Return the text of a log event, with the traceback of its error."""
    failure = event.get("log_failure")
    return formatEvent(event) + (f" ({failure.getTraceback()})" if failure is not None else "")
