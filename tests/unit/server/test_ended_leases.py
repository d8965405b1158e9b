"""A recalled or late result does not report a lock or a lease that has ended."""

from dataclasses import replace
from typing import Any

from raftkv.errors import OutcomeUnknown
from raftkv.kvstore import commands
from raftkv.kvstore.commands import LEASE_NOT_FOUND, LOCK_HELD, OK
from tests import marks
from tests.support.served_cluster import ServedClusterTestCase
from tests.unit.server.trio import NAMES, TrioTestCase


@marks.long
class RepeatTests(ServedClusterTestCase):
    """A user repeats requests at a follower, as after lost responses."""

    def setUp(self) -> None:
        super().setUp()
        self.login = self.user("app")

    def send(self, status: int, sequence: int, line: str, **body: Any) -> Any:
        return self.expect(status, line, self.login, "X-Client-Id: c", f"X-Request-Seq: {sequence}", body=body or b"")

    def test_lock(self) -> None:
        """The repeat gets its token while that holds the lock, and afterwards 409 with the token of the holder."""
        line = "POST /v1/locks/app/a"
        first = self.send(200, 1, line, ttl=1, wait=30)
        self.assertEqual(self.send(200, 1, line, ttl=1, wait=30), first)
        second = self.send(200, 2, line, ttl=1, wait=30)
        self.assertEqual(self.send(409, 1, line, ttl=1, wait=30)["holder"], second["token"])
        self.advance(2)
        self.assertEqual(self.send(409, 1, line, ttl=1, wait=30)["token"], 0)

    def test_lease(self) -> None:
        """The repeats of a grant and of a keepalive succeed only while the lease lasts."""
        lease = self.send(200, 1, "POST /v1/leases", ttl=1)["lease"]
        for status in (200, 200, 404):
            self.advance(2 if status == 404 else 0)
            self.send(status, 1, "POST /v1/leases", ttl=1)
            self.send(status, 2, f"POST /v1/leases/{lease}/keepalive")


class EtcdTests(ServedClusterTestCase):
    is_closed = False

    def test_late_grant(self) -> None:
        """etcd's clients expect no such refusal of a grant, so the node grants the lease again."""
        self.leader.replica.state_machine.throttle = lambda: 0.1
        self.control("PUT /v1/kv/k", b"the last entry that is applied at once")
        granting = self.begin("POST /v3/lease/grant", body={"TTL": 1})
        self.advance(2)
        self.leader.replica.state_machine.throttle = None
        lease = self.finish(granting).json()["ID"]
        self.expect(200, f"POST /v1/leases/{lease}/keepalive")


@marks.long
class LongCommandTests(TrioTestCase):
    """Requests wait for a delete of nine seconds."""

    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3)

    def setUp(self) -> None:
        super().setUp()
        self.leader = self.stabilize()
        self.follower = next(name for name in NAMES if name != self.leader)
        self.write(self.leader, commands.transaction([], [commands.put(b"%d" % n, b"") for n in range(60)]))
        self.run_for(1)
        self.write(self.leader, commands.delete_range(b"", b""))
        self.run_for(5.5)

    def acquire(self, name: str, ttl_ms: int) -> list[Any]:
        answers: list[Any] = []
        self.run_in(name, lambda: self.replica(name).acquire(commands.lock(b"l", ttl_ms=ttl_ms), answers.append))
        return answers

    def test_two_holders(self) -> None:
        """Of two clients that have held a lock one after the other meanwhile, only the second gets a token."""
        first = self.acquire(self.follower, 2000)
        self.run_for(2.3)
        second = self.acquire(self.leader, 3000)
        self.run_for(3)
        self.assertEqual((first, second[0][0]), ([(LOCK_HELD, second[0][1])], OK))

    def test_lease(self) -> None:
        """A lease whose time has passed is refused, although no entry has ended it yet. A longer one is granted."""
        answers = [self.write(self.leader, commands.grant(ttl_ms)) for ttl_ms in (2000, 8000)]
        self.run_for(5)
        self.assertEqual([each[0][0] for each in answers], [(LEASE_NOT_FOUND, 1), (OK, 2)])

    def test_former_leader(self) -> None:
        """A node that has lost its leadership meanwhile also looks at the later entries."""
        first = self.acquire(self.leader, 2000)
        self.run_for(0.2)
        self.cluster.transfer_leadership(self.follower)
        self.run_for(1)
        self.write(self.follower, commands.unlock(b"l"))
        second = self.acquire(self.follower, 9000)
        self.run_for(4)
        self.assertEqual(first, [(LOCK_HELD, second[0][1])])

    def test_end_cannot_be_committed(self) -> None:
        """The outcome is unknown if the leader loses its followers before it can end the lease."""
        answers = self.write(self.leader, commands.grant(2000))
        self.cluster.clock.run_while(lambda: self.replica(self.leader).state().is_applying, limit_seconds=9)
        self.cluster.network.partition([self.leader], [name for name in NAMES if name != self.leader])
        self.run_for(8)
        self.assertIsInstance(answers[0], OutcomeUnknown)
