"""Writes of users in a cluster: the wait for account changes, forwarded callers, and initial accounts."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from raftkv.access.reads.audit_trail import AuditQuery, audit_page
from raftkv.errors import DiskFull, NoLeader
from raftkv.kvstore import commands
from raftkv.kvstore.account_commands import (
    add_token,
    remove_namespace,
    remove_user,
    set_namespace,
    set_open,
    set_role,
    set_user,
)
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import ANONYMOUS, Caller
from raftkv.kvstore.commands import (
    FORBIDDEN,
    OK,
    Command,
    compact,
    delete_range,
    lock,
    put,
)
from raftkv.offline.archive_audit import archived_entries
from raftkv.offline.archive_replay import ReplayTarget, rebuild_state
from raftkv.server.node import assemble
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.server.state import token_cleanup
from raftkv.server.state.initial_accounts import InitialAccounts
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests import marks
from tests.unit.kvstore.accounts_test_case import (
    CONTROL,
    on_prefix,
)
from tests.unit.server.proposals_test_case import ProposalsTestCase
from tests.unit.server.trio import NAMES, TrioTestCase


class WaitTests(ProposalsTestCase):
    """A leader whose entries the test commits."""

    def setUp(self) -> None:
        super().setUp()
        self.submit("setup", set_user("app", roles=["all"]))
        self.proposals.gather()
        self.commit(self.node.log[0])

    def put(self) -> list[Any]:
        answers: list[Any] = []
        self.proposals.submit([put(b"k", b"")], answers.append, caller=Caller(1))
        self.proposals.gather()
        return answers

    def assert_refused_after_commit(self, *waiting: list[Any]) -> None:
        self.assertFalse(any(waiting))
        self.commit(self.node.log[1])
        self.proposals.gather()
        self.proposals.gather()  # after the barrier
        self.assertEqual(({answers[0][0][0] for answers in waiting}, len(self.node.log)), ({FORBIDDEN}, 2))

    def test_b77_own_change(self) -> None:
        """Writes after a revocation wait for it, in the same turn and in later ones (B77)."""
        self.submit("revoke", set_user("app", roles=[]))
        self.assert_refused_after_commit(self.put(), self.put())

    def test_b77_run_of_puts(self) -> None:
        """So do puts that are authorized together, although the same caller's last ones were allowed."""
        answers: list[Any] = []
        run = [put(b"a", b""), put(b"b", b"")]
        self.proposals.submit(run, answers.append, caller=Caller(1))
        self.submit("revoke", set_user("app", roles=[]))
        self.proposals.submit(run, answers.append, caller=Caller(1))
        self.proposals.gather()
        for entry in self.node.log[1:]:
            self.commit(entry)
        self.proposals.gather()
        self.proposals.gather()  # after the barrier
        self.assertEqual([[result[0] for result in each] for each in answers], [[OK] * 2, [FORBIDDEN] * 2])

    def test_b77_inherited_change(self) -> None:
        """A new leader authorizes nothing before it has applied the entries of earlier leaders (B77)."""
        self.node.propose(commands.pack_batch(0, 0, [set_user("app", roles=[])]))
        self.node.current_term = self.node.last_index = 2
        self.assert_refused_after_commit(self.put())

    def test_login(self) -> None:
        """A new token does not delay writes."""
        self.submit("login", add_token(bytes(32), 1))
        answers = self.put()
        self.commit(self.node.log[1])
        self.assertEqual(answers, [[(OK, 1)]])

    def test_b74_full_disk(self) -> None:
        """With full disks, rights can be revoked, and are checked (B74)."""
        self.node.cluster_lacks_room = True
        self.assertIsInstance(self.put()[0], DiskFull)
        self.submit("revoke", set_user("app", roles=[]))
        self.assert_refused_after_commit(self.put())


class ClusterTestCase(TrioTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.starts_empty = False  # the reference store has no accounts

    def send(self, name: str, command: Command, caller: Caller) -> list[Any]:
        answers: list[Any] = []
        self.run_in(name, lambda: self.replica(name).write([command], answers.append, caller=caller))
        return answers

    def status(self, name: str, command: Command, caller: Caller = CONTROL) -> Any:
        """Write through a node; return the status of the result, or the error."""
        answers = self.send(name, command, caller)
        self.assertTrue(self.cluster.clock.run_while(lambda: not answers, limit_seconds=10))
        return answers[0] if isinstance(answers[0], Exception) else answers[0][0][0]

    def replaying_after_restarts(self) -> list[bool]:
        """Return whether n1 reports unapplied accounts when it starts from its log, and then from a snapshot."""
        found = []
        for _ in range(2):
            self.run_for(1)
            self.cluster.crash("n1", power_loss=False)
            self.cluster.start("n1")
            found.append(self.replica("n1").is_replaying_accounts())
            self.run_for(4)
            self.assertFalse(self.replica("n1").is_replaying_accounts())
            self.run_in("n1", lambda: self.replica("n1").backups.take("linearizable"))
        return found

    def restart_all(self) -> None:
        for name in NAMES:
            self.cluster.crash(name, power_loss=True)
        self.cluster.start_all()
        self.stabilize()
        self.run_for(1)


@marks.long
class UpgradeTests(ClusterTestCase):
    def test_anonymous(self) -> None:
        """Without accounts, anonymous may write all keys, but can neither create an account nor use a namespace."""
        for name in NAMES:
            self.assertEqual(self.status(name, delete_range(b"", b""), Caller(0, address="192.0.2.1")), OK)
            self.assertEqual(self.status(name, set_user("root", roles=["admin"]), ANONYMOUS), FORBIDDEN)
            self.assertEqual(self.status(name, put(b"k", b""), Caller(0, namespace="a")), commands.NAMESPACE_NOT_FOUND)

    def test_start(self) -> None:
        """A node without accounts does not wait for any when it starts."""
        self.status("n1", put(b"k", b""))
        self.assertEqual(self.replaying_after_restarts(), [False, False])


@marks.long
class ClosedTests(ClusterTestCase):
    app = Caller(1, token_id(bytes(32)), "192.0.2.1")

    def setUp(self) -> None:
        super().setUp()
        self.leader = self.stabilize()
        self.follower = next(name for name in NAMES if name != self.leader)
        for command in (
            *(
                set_role("app", [on_prefix(b"k"), on_prefix(b"")._replace(namespace="a")]),
                set_user("app", roles=["app"]),
            ),
            *(set_user("root", roles=["admin"]), add_token(bytes(32), 1), set_namespace("a"), set_open(False)),
        ):
            self.assertEqual(self.status(self.follower, command), OK)

    def assert_rights(self) -> None:
        for name in NAMES:
            requests = ((b"k", self.app), (b"other", self.app), (b"k", ANONYMOUS))
            self.assertEqual([self.status(name, put(k, b""), c) for k, c in requests], [OK, FORBIDDEN, FORBIDDEN])

    def test_b100_one_refusal(self) -> None:
        """One of 100 writes that are forwarded together is refused, and each other one gets its own result (B100)."""
        replica, results = self.replica(self.follower), list[Any]()
        callers = [ANONYMOUS if number == 40 else self.app for number in range(100)]
        self.run_in(self.follower, lambda: [replica.write([put(b"k", b"")], results.extend, caller=c) for c in callers])
        self.run_for(1)
        self.assertEqual(results.pop(40)[0], FORBIDDEN)
        self.assertEqual(results, [(OK, revision) for revision in range(1, 100)])

    def test_forwarded_without_callers(self) -> None:
        """A forwarded write that names no caller is anonymous."""
        results: list[Any] = []
        self.run_in(
            self.leader, lambda: self.replica(self.leader).write([put(b"k", b"")], results.extend, forwarded=True)
        )
        self.run_for(1)
        self.assertEqual(results[0][0], FORBIDDEN)

    def test_b77_former_leader(self) -> None:
        """A leader that was replaced without its knowledge does not refuse a right that its successor granted (B77)."""
        self.cluster.pause(self.leader)
        self.cluster.network.partition([self.leader], set(NAMES) - {self.leader})
        self.run_for(4)
        self.assertEqual(self.status(self.follower, set_user("app", roles=["all"])), OK)
        self.cluster.resume(self.leader)
        self.assertTrue(self.replica(self.leader).leadership().is_leader)
        self.assertIsInstance(self.status(self.leader, put(b"other", b""), self.app), Exception)

    def test_b74_b78_transfer_and_restart(self) -> None:
        """Rights and tokens hold after a transfer of leadership and a restart of all nodes (B74, B78)."""
        self.cluster.transfer_leadership(self.follower)
        self.assert_rights()
        self.run_in("n1", lambda: self.replica("n1").backups.take("linearizable"))
        self.run_for(1)
        self.restart_all()
        self.assert_rights()

    def test_b74_fenced_node(self) -> None:
        """A node with wrong accounts gives no rights, is fenced, and gets the accounts of the others (B74)."""
        replica = self.replica(self.follower)
        self.run_for(1)
        self.patch(self.cluster, "observers", [])  # the checks would report the difference first
        replica.state().accounts.user_table.set("anonymous", None)
        self.assertEqual(self.status(self.follower, put(b"k", b""), ANONYMOUS), FORBIDDEN)
        self.run_in(self.leader, self.replica(self.leader)._parts.proposals.checkpoint)
        self.run_for(10)
        self.assertEqual((replica.quarantine.closed, replica.state().accounts.is_open), (1, False))
        self.assert_rights()

    def test_start(self) -> None:
        """A starting node knows that its state lacks the accounts."""
        self.assertEqual(self.replaying_after_restarts(), [True, True])

    def test_lock_wait(self) -> None:
        """A wait in a namespace ends with the holder's token, and can be given up after the user was removed."""
        replica, caller, results = self.replica(self.follower), self.app._replace(namespace="a"), list[Any]()
        cancels: list[Any] = []
        locks = [lock(b"l", ttl_ms=60_000, wait_ms=wait_ms) for wait_ms in (0, 100, 60_000)]
        self.run_in(
            self.follower, lambda: cancels.extend(replica.acquire(c, results.append, caller=caller) for c in locks)
        )
        self.run_for(1)
        self.assertEqual([result[:2] for result in results], [(OK, 1), (commands.LOCK_HELD, 1)])
        self.status(self.leader, remove_user("app"))
        self.run_in(self.follower, cancels[2])
        self.run_for(1)
        self.assertEqual(replica.state().ticket_count, 1)

    def test_cleanup(self) -> None:
        """The leader removes the keys of removed namespaces, and tokens that have been expired for a day."""
        self.patch(token_cleanup, "_HOUR_SECONDS", 0.1)
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=False)
        self.cluster.start_all()
        self.stabilize()
        self.assertEqual(self.status("n1", put(b"k", b""), self.app._replace(namespace="a")), OK)
        self.assertEqual(self.status("n1", add_token(b"x" * 32, 1, expires_ms=1)), OK)
        self.status("n1", set_role("app"))
        self.status("n1", remove_namespace("a", force=True))
        self.assertEqual(len(self.replica("n1").state().accounts.tokens()), 2)
        self.run_for(5)
        state = self.replica(self.follower).state()
        self.assertEqual((len(state), len(state.accounts.tokens())), (0, 1))

    def test_archive(self) -> None:
        """An archive has the authors of compacted revisions, and restores the accounts of an earlier revision."""
        disks = {name: MemoryDisk(f"/{name}") for name in NAMES}
        self.cluster.archive_of = lambda name, clock: ArchiveEnvironment(
            disk=disks[name], worker=ClockWorker(clock, lambda items: 0.001)
        )
        self.restart_all()
        self.assert_rights()
        self.assertEqual([self.status("n1", each) for each in (compact(3), remove_user("app"))], [OK, OK])
        self.run_for(1)
        self.run_in("n1", lambda: self.replica("n1").backups.archive())
        self.run_for(2)
        entries = list(archived_entries([disks["n1"]], AuditQuery(), lambda *_: None))
        self.assertEqual([each.action for each in entries[5:]], ["close", "put", "put", "put", "remove_user"])
        self.assertEqual({each[2:5] for each in entries[6:9]}, {("app", self.app.token, "192.0.2.1")})
        past = rebuild_state(
            base=None, archives=[disks["n1"]], target=ReplayTarget(revision=2), progress=lambda *_: None
        )
        self.assertEqual(audit_page(past.store, AuditQuery(), limit=99).entries, entries[:8])


@marks.long
class InitialAccountsTests(ClusterTestCase):
    """A cluster with ``auth.initial``, in which n3 at first runs a program without accounts."""

    def setUp(self) -> None:
        self.file = Path(self.mktemp())
        self.file.write_text("users: {root: {roles: [admin]}, first: {}}")
        self.delay = self.patch(InitialAccounts, "tick", lambda accounts: None)
        super().setUp()

    def _compose(self, config: Any, world: Any) -> Any:
        return assemble(replace(config, auth_initial=str(self.file)), world)

    def test_founding(self) -> None:
        """No client is served before the accounts are in force, and the file is not needed or applied again."""
        self.run_for(2)
        for name in NAMES:
            self.assertIsInstance(self.status(name, put(b"k", b""), ANONYMOUS), NoLeader)
            self.assertIsInstance(self.read(name, b"k"), NoLeader)
            self.assertIn("auth.initial", self.replica(name).is_ready()[1])
        self.delay.restore()
        self.restart_all()
        self.assertEqual({self.status(name, put(b"k", b""), ANONYMOUS) for name in NAMES}, {FORBIDDEN})
        self.assertEqual(self.status("n1", remove_user("first")), OK)
        self.restart_all()
        self.file.unlink()
        self.restart_all()
        self.assertEqual([user.name for user in self.replica("n2").state().accounts.users()], ["anonymous", "root"])
