"""What watches the nodes all the time, like a load balancer and a monitoring system."""

import time

from tests.functional.processes import Node
from tests.tools.rehearsal.cluster import ELECTION, FULL_DISK, NO_RESPONSE, ending_of
from tests.tools.rehearsal.cluster_setup import CERTIFICATE_SECONDS, ELECTION_SECONDS, HISTORY_SECONDS, LOGIN_SECONDS
from tests.tools.rehearsal.journal import counted
from tests.tools.rehearsal.scenario import Rehearsal, background

KEY_FILE = "key file"  #: the disturbance while the key file is missing
_PROBE_SECONDS = 10
_GAP_SECONDS = 30  # in which a node that has caught up by a snapshot archives one; it tries every ten seconds

_PROBES = counted("readiness probes")
_CERTIFICATE_ENDED = counted("lifetime: certificate")
_HISTORY_ENDED = counted("lifetime: history")


@background
def start_probes(run: Rehearsal) -> None:
    """Probe each node in its own thread, so that a frozen one does not delay the others."""
    for node in run.cluster.nodes:
        run.spawn(probe, node)


def probe(run: Rehearsal, node: Node) -> None:
    """A node that the operator leaves alone runs, is ready, and raises no alarm."""
    journal, turn = run.journal, 0
    while run.pause(0.5):
        began, turn = time.monotonic(), turn + 1
        alarms, problem = set(), None
        try:
            response = node.request("GET", "/health/ready", limit=_PROBE_SECONDS)
            if response.status != 200:
                problem = response.body.decode().strip()
            if turn % 4 == 0:
                alarms = set(node.request("GET", "/v1/status", limit=_PROBE_SECONDS).json.get("alarms", ()))
        except NO_RESPONSE as error:
            problem = repr(error)
        if run.ending.is_set() or journal.was_disturbed(node.name, since=began):
            continue
        if not node.is_running:
            journal.fault("a node has stopped", ending_of(node))
            run.ending.set()
        elif not journal.was_disturbed(ELECTION, FULL_DISK, since=began):
            journal.count(_PROBES)
            seconds = time.monotonic() - began + 2 * ELECTION_SECONDS
            if problem:
                journal.late("a healthy node is not ready", f"{node.name}: {problem}", seconds)
            if journal.was_disturbed(
                node.name, since=began - _GAP_SECONDS - journal.stalls.since(began - _GAP_SECONDS)
            ):
                alarms -= {"archive_gap", "archive_failed"}
            if journal.was_disturbed(*(each.name for each in run.cluster.nodes), since=began - _PROBE_SECONDS):
                alarms.discard("member_silent")  # an action may keep a follower down for more than a minute
            alarms -= run.cluster.setup.tenant_alarms
            for alarm in () if journal.was_disturbed(KEY_FILE, since=began) else alarms:
                if alarm == "disk_stalled":
                    journal.late("an alarm without a cause", f"{node.name}: {alarm}", seconds)
                elif alarm == "certificate":
                    journal.late("an alarm without a cause", f"{node.name}: {alarm}", CERTIFICATE_SECONDS * 0.8)
                else:
                    journal.fault("an alarm without a cause", f"{node.name}: {alarm}")


@background
def follow_certificates(run: Rehearsal) -> None:
    """Count the certificates that the nodes have outlived."""
    expiry = time.time() + CERTIFICATE_SECONDS
    while run.cluster.ca:
        if time.time() > expiry and all(node.status() for node in run.cluster.nodes):
            run.journal.count(_CERTIFICATE_ENDED)
            expiry = time.time() + CERTIFICATE_SECONDS
        if not run.pause(LOGIN_SECONDS / 4):
            return


@background
def follow_history(run: Rehearsal) -> None:
    """Count how often the whole history is compacted."""
    revision = 1
    while run.pause(HISTORY_SECONDS / 8):
        status = run.cluster.nodes[0].status() or {}
        if status.get("compact_revision", 0) > revision:
            run.journal.count(_HISTORY_ENDED)
            revision = status["revision"]
