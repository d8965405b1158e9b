"""Each check of the rehearsal runs against a fake cluster with a planted bug, and must report it."""

import ast
import math
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock, patch

from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from tests.functional.canaries import PASSWORD
from tests.tools.rehearsal import actions, checks, clients, lost_majority, modest_tenant, monitors, one_seed
from tests.tools.rehearsal.cluster import Cluster
from tests.tools.rehearsal.cluster_setup import LOCK_SECONDS, MIB, Setup
from tests.tools.rehearsal.connections import LOST_LOGIN, Held
from tests.tools.rehearsal.greedy_tenant import GreedyTenant
from tests.tools.rehearsal.journal import COUNTED, Fault, Journal
from tests.tools.rehearsal.ledger import Batch, Stored
from tests.tools.rehearsal.scenario import Rehearsal

Case = Callable[[Rehearsal, bool], object]  #: runs a check, with the bug or without it
CASES: list[tuple[Case, str, bool]] = []
OLD, NEW = Stored("app/0", b"old", 3), Stored("app/0", b"new", 7)
GRANT = {"name": "l", "token": 5, "lease": 2}


def reports(text: str, *, is_delay: bool = False) -> Callable[[Case], None]:
    """Register a case with the beginning of its fault.

    :param is_delay: whether a pause of the machine may cause the same.
    """
    return lambda case: CASES.append((case, text, is_delay))


def serve(run: Rehearsal, *stored: Stored) -> None:
    """Let all nodes have these records."""
    found = [SimpleNamespace(key=key, value=value, mod_revision=revision) for key, value, revision in stored]
    run.client.range = lambda prefix, **options: [each for each in found if each.key.startswith(prefix)]


def fake_run(folder: Path, pause_seconds: float) -> Rehearsal:
    """Return a rehearsal in which two writes were acknowledged. Each loop has two turns, and each wait one."""
    stalls = Mock(longest_pause=lambda at: pause_seconds, since=lambda at: 0, running_since=lambda at: math.inf)
    journal, client = Journal(1, stalls), MagicMock()
    journal.say = lambda text: None
    node = MagicMock(settings={"raft.engine": "lmdb"}, data_dir=folder, is_running=False)
    cluster = MagicMock(nodes=[node], folder=folder, setup=Setup.draw(1), _journal=journal)
    cluster.client = lambda *nodes, **options: nullcontext(client)
    cluster.followers.return_value, cluster.make_node.return_value = [node], node
    node.name, cluster.leader.return_value = "n1", node
    base = Batch(prefix="base/", count=0, value_bytes=0, seed=0)
    run, turns = Rehearsal(cluster=cluster, journal=journal, random=Random(1), client=client, base=base), iter((1, 1))
    run.pause = lambda seconds: next(turns, False)
    for written in (OLD, NEW):
        run.ledger.sent(written.key, written.value)
        run.ledger.acknowledged(written)
    serve(run, NEW)
    return run


def connection(**methods: Any) -> Any:
    return SimpleNamespace(**{"name": "HTTP", "get": lambda key: None, **methods})


# -- data ------------------------------------------------------------------------------------------------------------


@reports("an acknowledged write is lost")
def stale_read(run: Rehearsal, bug: bool) -> None:
    with patch.object(clients, "_KEYS", 1):
        run.pause = Mock(side_effect=[True, False])
        clients.write(run, connection(get=lambda key: OLD if bug else NEW, put=lambda *_: 8), "app/", run.random)


@reports("an acknowledged write is lost")
def old_write_applied_again(run: Rehearsal, bug: bool) -> None:
    serve(run, OLD._replace(revision=8) if bug else NEW)
    checks.check_data(run, *run.cluster.nodes)


@reports("an acknowledged write is lost")
def loss_behind_a_timeout(run: Rehearsal, bug: bool) -> None:
    if bug:
        serve(run, OLD)
        run.cluster.client = Mock(side_effect=[TimeoutError(), nullcontext(run.client)])
    one_seed.check_at_end(run)


@reports("a revision is used again")
def repeated_revision(run: Rehearsal, bug: bool) -> None:
    clients.write(run, connection(put=Mock(side_effect=[8, 8 if bug else 9])), "app/", run.random)


@reports("a write is wrong")
def doubled_write(run: Rehearsal, bug: bool) -> None:
    def put(key: str, value: bytes, repeating: Callable[[], None]) -> int:
        run.ledger.problem(key, Stored(key, value, run.ledger.revision + 1), 0)  # as a watch does
        if not bug:
            repeating()
        return run.ledger.revision + 2

    clients.write(run, connection(put=put), "app/", run.random)


@reports("a write is wrong")
def refused_write_applied(run: Rehearsal, bug: bool) -> None:
    def put(key: str, value: bytes, repeating: Callable[[], None]) -> int:
        if bug:
            run.ledger.problem(key, Stored(key, value, 8), 0)
        raise errors.DiskFull("full")

    with run.journal.disturbing(clients.FULL_DISK):
        clients.write(run, connection(put=put), "app/", run.random)


@reports("a restored cluster is wrong")
def backup_lacks_key(run: Rehearsal, bug: bool) -> None:
    run.cluster.ask.return_value = {"restored_revision": 7}
    serve(run, *([] if bug else [NEW]))
    actions.backup_and_restore(run)


@reports("the restored state has revision 6")
def stale_backup(run: Rehearsal, bug: bool) -> None:
    run.cluster.ask.return_value = {"restored_revision": 7 - bug}
    actions.backup_and_restore(run)


def delete_one_key(run: Rehearsal, events: object) -> None:
    run.bulk = Batch(prefix="bulk/", count=1, value_bytes=1, seed=1)
    serve(run, Stored(*next(run.bulk.items()), 1))
    run.client.watch().__enter__().next_revision.side_effect = [events]
    actions.large_delete(run)


@reports("0 events for 1 deleted keys")
def delete_without_event(run: Rehearsal, bug: bool) -> None:
    delete_one_key(run, [] if bug else ["event"])


@reports("a delete cannot be undone", is_delay=True)
def delete_compacted(run: Rehearsal, bug: bool) -> None:
    delete_one_key(run, errors.Compacted(9) if bug else ["event"])


# -- watches ---------------------------------------------------------------------------------------------------------


def watch(run: Rehearsal, *events: Stored, error: Exception | None = None) -> None:
    def deliver(prefix: str, first: int) -> Iterator[Stored]:
        run.ledger.revision = NEW.revision
        yield from events
        if error:
            raise error

    run.ledger.revision, run.pause = 1, Mock(side_effect=[True, False])
    clients.watch(run, connection(watch=deliver))


@reports("a watch is wrong")
def skipped_event(run: Rehearsal, bug: bool) -> None:
    watch(run, *([] if bug else [OLD]), NEW)


@reports("a watch is wrong")
def repeated_event(run: Rehearsal, bug: bool) -> None:
    watch(run, OLD, OLD if bug else NEW)


@reports("a watch is wrong")
def skipped_event_of_slow_write(run: Rehearsal, bug: bool) -> None:
    watch(run, OLD, NEW)
    if bug:
        run.ledger.acknowledged(Stored("app/1", b"", 5))
    checks.check_watches(run)


@reports("a watch is wrong")
def watch_outlives_its_cluster(run: Rehearsal, bug: bool) -> None:
    run.ledger.recovered_at = 5 * bug
    watch(run, OLD, NEW)


@reports("waited 60 s for the HTTP watch")
def silent_watch(run: Rehearsal, bug: bool) -> None:
    watch(run, OLD, *([] if bug else [NEW]))
    checks.check_watches(run)


@reports("a watch was compacted", is_delay=True)
def early_compaction(run: Rehearsal, bug: bool) -> None:
    watch(run, error=errors.Compacted(9) if bug else None)


# -- locks and leases ------------------------------------------------------------------------------------------------


def contend(run: Rehearsal, token: int, *, first_lasts: float | None = None, error: Exception | None = None) -> None:
    """Acquire a lock that had the token 7, whose holder has released it or has so many seconds left."""
    holders = {} if first_lasts is None else {7: time.monotonic() + first_lasts}
    held = Held(token, Mock(return_value=LOCK_SECONDS, side_effect=error), Mock())
    with patch.object(clients, "time", Mock(monotonic=Mock(return_value=time.monotonic()))):
        clients.contend(
            run, connection(acquire=lambda name: held), clients.SharedLock("l", {7: 0}, holders), run.random
        )


@reports("a token does not increase")
def equal_token(run: Rehearsal, bug: bool) -> None:
    contend(run, 7 if bug else 8)


@reports("a token does not increase")
def smaller_token(run: Rehearsal, bug: bool) -> None:
    contend(run, 6 if bug else 8)


@reports("a lock has two holders")
def granted_while_held(run: Rehearsal, bug: bool) -> None:
    contend(run, 8, first_lasts=math.inf if bug else None)


@reports("a lock has two holders")
def old_token_accepted(run: Rehearsal, bug: bool) -> None:
    with patch.object(clients, "note_holder"):
        contend(run, 6 if bug else 7)


@reports("a healthy client lost its lock", is_delay=True)
def renewal_not_answered(run: Rehearsal, bug: bool) -> None:
    contend(run, 8, first_lasts=-1 if bug else None)


@reports(clients.ENDED_EARLY)
def early_expiry(run: Rehearsal, bug: bool) -> None:
    contend(run, 8, error=errors.LeaseNotFound(1) if bug else None)


@reports("a delete ended a lease that was renewed", is_delay=True)
def renewal_waits_for_delete(run: Rehearsal, bug: bool) -> None:
    run.client.keep_alive.side_effect = errors.LeaseNotFound(1) if bug else None
    with patch.multiple(actions, load=Mock(), _SHORT_LEASE_SECONDS=0):
        actions.renew_during_delete(run)


@reports("a lock was released for its holder")
def released_by_follower(run: Rehearsal, bug: bool) -> None:
    run.cluster.call.return_value, run.client.lock_info().token = GRANT, None if bug else GRANT["token"]
    with patch.object(actions, "send"):
        actions.freeze_follower(run)


@reports("a recovered lock is free too early")
def recovery_releases(run: Rehearsal, bug: bool) -> None:
    run.cluster.call.return_value = {"token": None if bug else 9}
    lost_majority.check_old_grants(run, Mock(), [], math.inf)


@reports("a deposed holder is revived")
def recovery_keeps_holder(run: Rehearsal, bug: bool) -> None:
    node = Mock(request=Mock(side_effect=[Mock(status=200 if bug else 404), Mock(status=412)]))
    lost_majority.check_old_grants(run, node, [GRANT], 0)


@reports("a lost number is used again")
def recovery_repeats_lease(run: Rehearsal, bug: bool) -> None:
    lost_majority.check_new_grant(run, {"token": 9, "lease": 2 if bug else 9}, [GRANT])


# -- calls and nodes -------------------------------------------------------------------------------------------------


def call(run: Rehearsal, error: Exception | None) -> None:
    clients.write(run, connection(put=Mock(side_effect=error or [8, 9])), "app/", run.random)


@reports("a call was refused")
def full_disk_without_cause(run: Rehearsal, bug: bool) -> None:
    call(run, errors.DiskFull("full") if bug else None)


@reports("a call had no result", is_delay=True)
def no_response(run: Rehearsal, bug: bool) -> None:
    call(run, errors.RequestTimeout("none", outcome="unknown") if bug else None)


@reports(LOST_LOGIN, is_delay=True)
def login_ends(run: Rehearsal, bug: bool) -> None:
    call(run, errors.Unauthenticated() if bug else None)


def probe(run: Rehearsal, *, status: int = 200, alarms: tuple[str, ...] = (), is_running: bool = True) -> None:
    response = Mock(status=status, body=b"no leader", json={"alarms": alarms})
    run.pause = Mock(side_effect=[*[True] * 4, False])
    monitors.probe(run, MagicMock(request=Mock(return_value=response), is_running=is_running))


@reports("a node has stopped")
def crash(run: Rehearsal, bug: bool) -> None:
    probe(run, is_running=not bug)


@reports("a healthy node is not ready", is_delay=True)
def not_ready(run: Rehearsal, bug: bool) -> None:
    probe(run, status=503 if bug else 200)


@reports("an alarm without a cause")
def states_differ(run: Rehearsal, bug: bool) -> None:
    probe(run, alarms=("fenced",) * bug)


@reports("an alarm without a cause")
def running_member_is_silent(run: Rehearsal, bug: bool) -> None:
    with nullcontext() if bug else run.journal.disturbing("n1"):
        probe(run, alarms=("member_silent",))


@reports("a node did not stop cleanly")
def error_at_stop(run: Rehearsal, bug: bool) -> None:
    with Cluster.down(run.cluster, MagicMock(is_running=False, wait=lambda: int(bug))):
        pass


@reports("a log has a traceback")
def unhandled_error(run: Rehearsal, bug: bool) -> None:
    (run.cluster.folder / "n1.out").write_text("started\n" + "Traceback (most recent call last):" * bug)
    checks.check_logs(run)


@reports("a log has a secret")
def logged_password(run: Rehearsal, bug: bool) -> None:
    (run.cluster.folder / "n1.out").write_text(f"login {PASSWORD * bug}")
    checks.check_logs(run)


@reports("waited 60 s for memory and disks")
def memory_leak(run: Rehearsal, bug: bool) -> None:
    run.levels = {run.cluster.nodes[0].name: (0, 0)}
    with patch.multiple(checks, used_memory=lambda node: 100 * MIB * bug, used_disk=lambda node: 0):
        checks.check_levels(run)


@reports("waited 60 s for memory and disks")
def files_remain(run: Rehearsal, bug: bool) -> None:
    run.levels = {run.cluster.nodes[0].name: (0, 0)}
    with patch.object(checks, "used_disk", lambda node: 30 * MIB * bug):
        checks.check_levels(run)


@reports("deleted values are in memory")
def history_loads_values(run: Rehearsal, bug: bool) -> None:
    with patch.multiple(actions, load=Mock(), used_memory=Mock(side_effect=[0, 40 * MIB * bug])):
        actions.delete_large_values(run)


@reports("waited 60 s for the end of the alarms")
def alarm_remains(run: Rehearsal, bug: bool) -> None:
    run.cluster.call.return_value = {"alarms": ["disk_full"] * bug}
    actions.wait_for_no_alarm(run)


@reports("waited 60 s for an alarm")
def missing_key_unnoticed(run: Rehearsal, bug: bool) -> None:
    (keys := run.cluster.folder / "raftkv.keys").touch()
    run.cluster.call = lambda *request: {"alarms": [] if bug or keys.exists() else ["key_file"]}
    actions.lose_key_file(run)


@reports("waited 60 s for n1 to use only the key")
def old_key_remains(run: Rehearsal, bug: bool) -> None:
    (run.cluster.folder / "raftkv.keys").write_text("k2 00")
    run.cluster.call.return_value = {"encryption": {"in_use": ["k1"] * bug + ["k2"]}}
    actions.rotate_key(run)


@reports("waited 60 s for n1 to compact its log")
def backup_holds_log(run: Rehearsal, bug: bool) -> None:
    run.cluster.call.return_value = {"last_index": 5, "first_index": 1 if bug else 6}
    actions.backup_while_node_is_down(run)


@reports("waited 60 s for n1 to vote again")
def never_promoted(run: Rehearsal, bug: bool) -> None:
    run.client.cluster().members = [Mock(id="n1", role="learner" if bug else "voter", promoting=False)]
    actions.replace_node(run)


@reports("waited 30.0 s for a write after delete")
def disk_stays_full(run: Rehearsal, bug: bool) -> None:
    run.client.set.side_effect = [errors.DiskFull("full"), errors.DiskFull("full") if bug else None]
    actions.fill_disks(run)


# -- tenants ---------------------------------------------------------------------------------------------------------


@reports("a limit does not hold")
def unlimited_leases(run: Rehearsal, bug: bool) -> None:
    GreedyTenant(run)._exhaust("leases", lambda number: {} if bug else {"error": {"message": "limits.maxLeases"}})


@reports("the tenants did too little", is_delay=True)
def starved_tenant(run: Rehearsal, bug: bool) -> None:
    run.journal.counts.update(dict.fromkeys(COUNTED, 9 if bug else 10))
    modest_tenant.check_tenants(run, 300)


@reports("a job of the modest tenant has failed", is_delay=True)
def job_loses_lock(run: Rehearsal, bug: bool) -> None:
    run.cluster.run.side_effect = Fault("the lock was lost") if bug else None
    modest_tenant.run_jobs(run, "--token-file")


class PlantedBugTests(SynchronousTestCase):
    """All cases, on a good machine and on one that is always paused."""

    def journal_of(self, case: Case, *, bug: bool, pause_seconds: float = 0) -> Journal:
        (folder := Path(self.mktemp())).mkdir()
        run = fake_run(folder, pause_seconds)
        try:
            case(run, bug)
        except Fault as error:
            run.journal.fault(str(error), "")
        return run.journal

    def test_found(self) -> None:
        """A check reports its bug, and nothing without it."""
        for case, text, _ in CASES:
            sound, faults = self.journal_of(case, bug=False), self.journal_of(case, bug=True).faults
            self.assertEqual(sound.faults + sound.doubts, [], case.__name__)
            self.assertTrue(any(each.startswith(text) for each in faults), (case.__name__, faults))

    def test_pause_excuses_nothing(self) -> None:
        """A pause turns a delay into an inconclusive run, and leaves every other fault as it is."""
        for case, text, is_delay in CASES:
            journal = self.journal_of(case, bug=True, pause_seconds=math.inf)
            found = journal.doubts if is_delay else journal.faults
            self.assertTrue(any(each.startswith(text) for each in found), (case.__name__, found))

    def test_complete(self) -> None:
        """Each kind of fault in the rehearsal's source has a case."""
        kinds = {
            node.args[0].value
            for path in Path(checks.__file__).parent.glob("*.py")
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.Call)
            and getattr(node.func, "attr", "") in ("fault", "late", "unserved")
            and isinstance(node.args[0], ast.Constant)
        }
        self.assertEqual(
            kinds - {text for _, text, _ in CASES},
            {"the rehearsal cannot continue"},
            "each kind of fault needs a case in CASES of tests/unit/test_rehearsal_bugs.py",
        )
