"""Tests of changes of the accounts while requests are open, nodes lag behind, or there is no leader."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import pairwise
from random import Random
from typing import Any

from raftkv.errors import Fenced
from raftkv.protocols.handshake import client_identity
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.unavailable_node import UnavailableNode
from raftkv.transport import scheduler
from tests import marks
from tests.support.served_cluster import CONTROL, PASSWORD, REMOTE, ServedClusterTestCase, basic, bearer, cheap_hash

STALE = "GET /v1/kv?prefix=app/&consistency=stale"


@marks.long
class OpenRequestTests(ServedClusterTestCase):
    def test_b79_lost_right(self) -> None:
        """B79: a watch that loses its right ends before the next event; other watches continue."""
        ann, bob = self.user("ann"), self.user("bob")
        poll = self.begin("GET /v1/watch?prefix=app/&poll=20", ann)
        lost, kept = (self.watch("GET /v1/watch?prefix=app/", header) for header in (ann, bob))
        self.revoke("ann")
        self.control("PUT /v1/kv/app/secret", b"v")
        self.wait(lambda: b"app/secret" in kept.value())
        self.assertIn(b'event: unauthorized\ndata: {"code":"forbidden"', self.finish(lost).body)
        self.assertNotIn(b"app/secret", lost.value())
        self.assertEqual(self.finish(poll).status, 403)
        self.assertEqual(self.node.replica.counters()["watchers"], 1)

    def test_lost_right_in_long_turn(self) -> None:
        """The events stop at once, even if the report of the end has to wait."""
        lost, reports = self.watch("GET /v1/watch?prefix=app/", self.user("ann")), []
        self.patch(self.node.api.scheduler, "run", reports.append)
        self.revoke("ann")
        self.control("PUT /v1/kv/app/secret", b"v")
        self.advance(1)
        (report,) = reports
        report()
        self.assertIn(b"event: unauthorized", self.finish(lost).body)
        self.assertNotIn(b"app/secret", lost.value())

    def test_b79_expired_login(self) -> None:
        """B79: a watch ends with its login, and resumes without a gap after the next one."""
        self.node.configure(login_ttl_seconds=2)
        login = {"user": "root", "password": PASSWORD}
        stream = self.watch("GET /v1/watch", bearer(self.expect(200, "POST /v1/auth/login", body=login)["token"]))
        self.assertIn(b'event: unauthorized\ndata: {"code":"unauthenticated"', self.finish(stream).body)
        self.control("PUT /v1/kv/missed", b"v")
        token = self.expect(200, "POST /v1/auth/login", body=login)["token"]
        self.assertIn(b"missed", self.ask("GET /v1/watch", bearer(token), "Last-Event-ID: 0").body)

    def test_expired_token(self) -> None:
        """A watch and a wait end within two seconds of their token; the watch of another token continues."""
        self.user("ann")
        self.control("POST /v1/locks/app/l", {"ttl": 100})
        short, long = (
            bearer(self.control("POST /v1/auth/tokens", {"user": "ann", "ttl": ttl})["token"]) for ttl in (10, 20)
        )
        lost, kept = (self.watch("GET /v1/watch?prefix=app/", header) for header in (short, long))
        wait = self.begin("POST /v1/locks/app/l", short, body={"wait": 100})
        self.advance(12)
        self.control("PUT /v1/kv/app/secret", b"v")
        self.wait(lambda: b"app/secret" in kept.value())
        self.assertNotIn(b"app/secret", lost.value())
        self.assertIn(b'event: unauthorized\ndata: {"code":"unauthenticated"', lost.value())
        self.assertEqual(self.finish(wait).status, 401)
        self.advance(10)
        self.assertIn(b"event: unauthorized", kept.value())

    def test_lock_wait(self) -> None:
        """A wait that loses its right is refused, and leaves the queue."""
        self.control("POST /v1/locks/app/l", {"ttl": 100})
        wait = self.begin("POST /v1/locks/app/l", self.user("ann"), body={"wait": 100})
        self.advance(1)
        self.assertEqual(self.control("GET /v1/locks/app/l")["waiting"], 1)
        self.revoke("ann")
        self.assertEqual(self.finish(wait).status, 403)
        self.advance(1)
        self.assertEqual(self.control("GET /v1/locks/app/l")["waiting"], 0)

    def test_downloads(self) -> None:
        """A snapshot or large range that loses its right is broken off."""
        for number in range(5):
            self.control(f"PUT /v1/kv/app/{number}", Random(number).randbytes(70_000))
        for line in ("GET /v1/snapshots/latest", "GET /v1/kv?prefix=app/"):
            download = self.begin(line, self.user("ann", cluster="backup"), room_bytes=1000)
            self.wait(lambda download=download: len(download.value()) > 1000)
            self.revoke("ann")
            self.advance(0.5)
            download.clear()
            download.producer.resumeProducing()
            self.advance(0.5)
            self.assertEqual((download.aborted, download.value()), (True, b""))


@marks.long
class CrowdTests(ServedClusterTestCase):
    """Changes that concern more open requests than fit into a turn."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.leader
        self.scheduler, self.ann = self.node.api.scheduler, self.user("ann")

    def hold_checks(self) -> list[Iterator[None]]:
        held: list[Iterator[None]] = []
        self.patch(self.scheduler, "run_steps", held.append)
        return held

    def watch_crowd(self) -> list[Any]:
        streams = [self.watch("GET /v1/watch?prefix=app/", self.ann) for _ in range(30)]
        self.patch(scheduler, "UNTIMED_STEPS", 1)
        self.patch(scheduler, "TURN_STEPS", 4)
        return streams

    def assert_end_in_turns(self, event: Callable[[], object]) -> None:
        """All watches end, but few between two events of the simulated world."""
        counts = [len(watches := self.node.replica._parts.watches)]
        self.node.clock.callLater(0, event)
        self.cluster.clock.run_while(lambda: not counts.append(len(watches)), limit_seconds=1)
        self.assertEqual((counts[0], counts[-1]), (30, 0))
        self.assertLessEqual(max(before - after for before, after in pairwise(counts)), 10)

    def test_revocation_in_turns(self) -> None:
        """The watches of a user that loses its role end in several turns."""
        streams = self.watch_crowd()
        self.assert_end_in_turns(lambda: self.begin("PUT /v1/auth/users/ann", body={"roles": []}, peer=CONTROL))
        self.assertEqual({b"event: unauthorized" in self.finish(each).body for each in streams}, {True})

    def test_wrong_state_in_turns(self) -> None:
        """So do all watches of a node whose state is wrong. Then it accepts new ones."""
        self.watch_crowd()
        self.assert_end_in_turns(lambda: self.node.replica.interrupt(Fenced))
        stream = self.watch("GET /v1/watch?prefix=app/", self.ann)
        self.control("PUT /v1/kv/app/later", b"v")
        self.wait(lambda: b"app/later" in stream.value())

    def test_event_before_check(self) -> None:
        """A watch whose check still waits gets no event without its right; other watches get theirs."""
        lost, kept = (self.watch("GET /v1/watch?prefix=app/", header) for header in (self.ann, self.user("bob")))
        held = self.hold_checks()
        self.revoke("ann")
        self.user("eve")
        self.control("PUT /v1/kv/app/secret", b"v")
        self.wait(lambda: b"app/secret" in kept.value())
        self.assertIn(b"event: unauthorized", self.finish(lost).body)
        self.assertNotIn(b"app/secret", lost.value())
        self.assertEqual(len(held), 1)

    def test_rights_change_back_during_check(self) -> None:
        """A watch that has passed while its right was back for a moment is checked again."""
        stream, held = self.watch("GET /v1/watch?prefix=app/", self.ann), self.hold_checks()
        self.control("PUT /v1/auth/users/ann", {"roles": []})
        next(held[0]), next(held[0])  # has found that the rights differ
        self.control("PUT /v1/auth/users/ann", {"roles": ["ann"]})
        next(held[0])
        self.control("PUT /v1/auth/users/ann", {"roles": []})
        list(held[0])
        self.assertIn(b"event: unauthorized", self.finish(stream).body)

    def test_grant_before_check(self) -> None:
        """A wait whose check still waits does not get the lock without its right, and releases it."""
        token = self.control("POST /v1/locks/app/l", {"ttl": 100})["token"]
        wait = self.begin("POST /v1/locks/app/l", self.ann, body={"wait": 100, "ttl": 100})
        self.advance(1)
        self.hold_checks()
        self.revoke("ann")
        self.control(f"DELETE /v1/locks/app/l?token={token}")
        self.assertEqual(self.finish(wait).status, 403)
        self.advance(1)
        self.control("POST /v1/locks/app/l", {"ttl": 100})

    def test_event_before_end(self) -> None:
        """A watch that waits for its end gets no event of a state that is wrong, also none that was pending."""
        stream, watches, ends = self.watch("GET /v1/watch?prefix=app/", self.ann), self.node.replica._parts.watches, []
        self.patch(self.scheduler, "run_each", lambda step, items: ends.extend(partial(step, each) for each in items))
        self.node.replica.state_machine.on_applied(lambda entry, results: watches.interrupt(Fenced))
        for _ in range(2):
            self.control("PUT /v1/kv/app/wrong", b"v")
        self.advance(1)
        for end in ends:
            end()
        self.assertNotIn(b"app/wrong", self.finish(stream).body)

    def test_stop_cancels_all_waits(self) -> None:
        """A stopping node accepts commands until it has cancelled all waits for locks."""
        self.control("POST /v1/locks/app/l", {"ttl": 100})
        for _ in range(20):
            self.begin("POST /v1/locks/app/l", self.ann, body={"wait": 100})
        self.advance(1)
        self.patch(scheduler, "TURN_STEPS", 4)
        self.scheduler.add(lambda: None)
        stopping, self.node = self.node, next(each for each in self.nodes.values() if each is not self.node)
        stopping.clock.run(stopping.replica.stopService)
        self.advance(5)
        self.assertEqual(self.expect(200, "GET /v1/locks/app/l", peer=CONTROL)["waiting"], 0)

    def test_uses_before_check(self) -> None:
        """The token of an idle watch is reported as used now, since the leader revokes those that seem unused."""
        login = self.expect(200, "POST /v1/auth/login", body={"user": "root", "password": PASSWORD})
        self.watch("GET /v1/watch", bearer(login["token"]))
        self.hold_checks()
        self.advance(2)
        uses = self.node.replica._parts.tokens.local_uses
        before = max(uses().values())
        self.advance(2)
        self.assertGreater(max(uses().values()), before)


class LaggingNodeTests(ServedClusterTestCase):
    is_closed = False

    @marks.long
    def test_changes_are_in_force_everywhere(self) -> None:
        """B77: an answered grant, revocation or new password holds on a node that has missed it, for each request."""
        self.close()
        random, token, password, is_granted = Random(3), self.user("ann", cluster="monitor operate"), PASSWORD, True
        lines = ("GET /v1/kv?prefix=app/", "PUT /v1/kv/app/a", "GET /v1/watch?key=app/a&poll=0&from_revision=1")
        for number in range(40):
            self.isolate()
            old_password = password
            if random.random() < 0.5:
                is_granted = not is_granted
            else:
                password = f"password {number}"
                token = bearer(self.control("POST /v1/auth/tokens", {"user": "ann"})["token"])
            self.control(
                "PUT /v1/auth/users/ann", {"roles": ["ann"] * is_granted, "password_hash": cheap_hash(password)}
            )
            self.cluster.network.heal()
            status = 200 if is_granted else 403
            expected = {basic("ann", old_password): 401, basic("ann", password): status, token: status}
            peer = replace(REMOTE, host=f"192.0.2.{number}")
            sent = [(line, h, self.begin(line, h, peer=peer)) for line in (*lines, "GET /v1/status") for h in expected]
            for line, header, each in sent:
                self.assertEqual(self.finish(each).status, expected[header], (number, line))

    def test_missed_closing(self) -> None:
        """A node that has not yet heard of any user serves no stranger, and ends the watches of the open cluster."""
        stream = self.watch("GET /v1/watch")
        self.isolate()
        self.close()
        self.advance(0.1)
        self.cluster.network.heal()
        lines = (
            "GET /v1/kv",
            "PUT /v1/kv/k",
            "POST /v1/cluster/transfer-leadership",
            "GET /v1/snapshots/latest?fresh=1",
        )
        sent = [*map(self.begin, lines), self.begin("PUT /v1/kv/k", basic("root"))]
        self.assertEqual([self.finish(each).status for each in sent], [401, 401, 401, 401, 200])
        self.assertIn(b"event: unauthorized", self.finish(stream).body)

    @marks.long
    def test_max_staleness(self) -> None:
        """Without a leader, a closed node serves stale reads and backups for a while, and its status for ever."""
        self.close()
        ann = self.user("ann", cluster="monitor backup")
        self.node.configure(max_staleness_seconds=5)
        self.advance(10)
        self.isolate()
        self.advance(3)
        self.expect(200, STALE, ann)
        self.expect(401, STALE)
        self.advance(5)
        for line in (STALE, "GET /v1/snapshots/latest"):
            self.assertEqual(self.expect(503, line, ann)["error"]["code"], "no_leader")
        for line in ("GET /v1/status", "GET /v1/auth/self"):
            self.expect(200, line, basic("ann"))
        self.expect(200, "GET /v1/snapshots/latest?fresh=true&consistency=stale", peer=CONTROL)
        self.assertEqual(self.expect(503, "GET /health/ready")["error"]["message"], "the node is not ready")
        self.assertIn("leader", self.expect(503, "GET /health/ready", ann)["error"]["message"])
        self.cluster.network.heal()
        self.wait_ready()
        self.expect(200, STALE, ann)

    @marks.long
    def test_replaying_the_open_past(self) -> None:
        """A node without data serves no stranger while it catches up with the time before the closing."""
        self.control("PUT /v1/kv/app/a", b"v")
        self.close()
        name, sent = self.node.config.node_id, []
        self.cluster.lose_disk(name)
        self.cluster.start(name)
        self.wait(lambda: self.nodes[name] is not self.node)
        self.node = self.nodes[name]

        def applied(entry: object, results: object) -> None:
            if self.node.replica.revision() and not sent:
                self.assertTrue(self.node.authorizer.is_open)
                sent.extend(map(self.begin, (STALE, "GET /v1/watch?from_revision=1", "GET /v1/snapshots/latest")))

        self.node.replica.state_machine.on_applied(applied)
        self.wait(lambda: sent)
        self.assertEqual([self.finish(each).status for each in sent], [401] * 3)

    def test_reload_of_joining_node(self) -> None:
        """A node without a state cannot know whether its cluster is open, so only its control socket can reload it."""
        clock = self.node.clock
        node = UnavailableNode(identity=client_identity(), reason=str, seconds=clock.seconds)
        self.node.site = client_ports(node, self.node.config, PortEnvironment(clock=clock, wall_seconds=float)).site
        self.expect(503, "POST /v1/reload")
        self.expect(200, "POST /v1/reload", peer=CONTROL)

    def test_reason_of_joining_node(self) -> None:
        """A node that does not know its accounts yet says only at its control socket why it is not ready."""
        clock = self.node.clock
        node = UnavailableNode(
            identity=client_identity(), reason=lambda: "waiting for n2", seconds=clock.seconds, may_have_accounts=True
        )
        self.node.site = client_ports(node, self.node.config, PortEnvironment(clock=clock, wall_seconds=float)).site
        self.assertEqual(self.expect(503, "GET /health/ready", peer=CONTROL)["error"]["message"], "waiting for n2")
        self.assertEqual(self.expect(503, "GET /health/ready")["error"]["message"], "the node is not ready")

    def restart_alone(self) -> None:
        """Restart the node where it cannot reach a leader."""
        name = self.node.config.node_id
        self.advance(1)
        self.isolate()
        self.cluster.crash(name, power_loss=False)
        self.cluster.start(name)
        self.node = self.nodes[name]

    @marks.long
    def test_restart(self) -> None:
        """A restarted node is not open while its snapshot from before the closing is all that it has applied."""
        self.control("PUT /v1/kv/app/a", b"v")
        self.expect(200, "POST /v1/snapshots")
        self.close()
        self.restart_alone()
        for line in ("GET /v1/status", STALE, "GET /v1/snapshots/latest", "GET /v1/watch?from_revision=1&poll=0") * 2:
            self.assertIn(self.ask(line).status, (401, 503), line)
        self.expect(200, "GET /v1/status", peer=CONTROL)

    @marks.long
    def test_restart_of_open_node(self) -> None:
        """An open node reports its status while it restores its snapshot. Stale reads wait for a leader."""
        self.expect(200, "POST /v1/snapshots")
        self.restart_alone()
        self.expect(200, "GET /v1/status")
        self.advance(70)
        self.expect(503, STALE)
        self.cluster.network.heal()
        self.advance(5)
        self.expect(200, STALE)
