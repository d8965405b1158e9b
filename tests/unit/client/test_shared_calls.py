"""Concurrent calls share requests, and each caller sees what it would see alone."""

import asyncio
import json
import threading
from random import Random

from twisted.internet.defer import CancelledError, Deferred

from raftkv import errors
from raftkv.client import ClientClosed, Fence
from raftkv.client.operations.answers import Answer
from raftkv.client.routing.session import SESSION_WINDOW
from raftkv.client.sending.runtime import ExchangeFailed, Stopped
from raftkv.client.sending.shared_calls import CROWD
from raftkv.common.shared_calls import MAX_CALLS
from raftkv.web.call_routes import MAX_READ_BYTES
from tests import marks
from tests.simulator.ports.grpc_client import LOOPBACK
from tests.simulator.ports.python_client import ClientMachine
from tests.support.served_cluster import PASSWORD, ServedClusterTestCase
from tests.unit.client.flavour_drivers import AsyncioDriver, FlavouredTestCase, in_all_flavours

FILLER = "app/filler"
LARGE = b"v" * (MAX_READ_BYTES + 1)


class SharingTestCase(ServedClusterTestCase):
    """The Twisted client of a user, with a simulated cluster.

    :ivar requests: all that the client has sent, except those of :meth:`crowd`.
    :ivar interfere: a coroutine function that gets each shared request in place of the network.
    """

    size = 1
    settings = {**ServedClusterTestCase.settings, "audit_file": "audit", "audit_level": "all"}  # noqa: RUF012

    def setUp(self):
        super().setUp()
        self.user("app")
        self.requests, self.reports, self.interfere = [], [], None
        self.under_way = self.most_under_way = 0
        self.client = self.make()

    def make(self, **options):
        def accept(name):
            return self.nodes[name].site.buildProtocol(LOOPBACK), self.nodes[name].clock

        options = {"port": 8080, "user": "app", "password": PASSWORD, "on_call": self.reports.append, **options}
        client = ClientMachine(self.cluster, accept, Random(1), **options).client
        self.runtime = client._runner.runtime
        exchange = self.runtime.exchange

        async def observed(send, stop):
            if send.url.endswith("filler"):
                return await exchange(send, stop)
            self.requests.append(send)
            self.under_way += 1
            self.most_under_way = max(self.most_under_way, self.under_way)
            try:
                if self.interfere and send.url.endswith("/v1/calls"):
                    return await self.interfere(lambda: exchange(send, stop), send, stop)
                return await exchange(send, stop)
            finally:
                self.under_way -= 1

        self.runtime.exchange = observed
        for _ in range(2):  # the second one goes to the leader
            self.result(client.get(FILLER))
        self.requests.clear()
        self.reports.clear()
        self.addCleanup(lambda: self.result(client.close()))
        return client

    def crowd(self):
        """Begin so many calls that further ones share."""
        for _ in range(CROWD):
            self.client.get(FILLER).addErrback(lambda failure: failure.trap(errors.RaftKVError))

    def sets(self, count, **options):
        return [self.client.set(f"app/{number}", "v", **options) for number in range(count)]

    def gets(self, count, **options):
        return [self.client.get(f"app/{number}", **options) for number in range(count)]

    def results(self, calls):
        """Return the result or the error of each call."""
        found = {}
        for place, call in enumerate(calls):
            call.addErrback(lambda failure: failure.value).addCallback(lambda got, at=place: found.update({at: got}))
        self.wait(lambda: len(found) == len(calls))
        return [found[place] for place in range(len(calls))]

    def result(self, call):
        return self.results([call])[0]

    def assert_written(self, calls):
        self.assertEqual({type(each).__name__ for each in self.results(calls)}, {"Written"})

    def groups(self):
        """Return the number of calls in each shared request."""
        return [len(json.loads(send.body)["calls"]) for send in self.requests if send.url.endswith("/v1/calls")]

    def alone(self):
        return [f"{send.method} {send.url.split('/', 3)[3]}" for send in self.requests if "/v1/calls" not in send.url]

    def respond(self, status, body=b"<html>"):
        async def respond(exchange, send, stop):
            return Answer(status=status, headers={}, body=body)

        self.interfere = respond

    def delay_responses(self, seconds):
        async def delay(exchange, send, stop):
            answer = await exchange()
            if await self.runtime.wait(stop, min(seconds, send.timeout_seconds)):
                raise Stopped
            if seconds > send.timeout_seconds:
                raise ExchangeFailed("no response in time", maybe_received=True, timed_out=True)
            return answer

        self.interfere = delay

    def version(self, key):
        record = self.result(self.client.get_record(key))
        return record.version if record else 0


class GroupTests(SharingTestCase):
    def test_few_calls(self):
        """Calls go alone while few are pending, and so does a single further one."""
        self.assert_written(self.sets(CROWD + 1))
        self.assertEqual(self.groups(), [])

    def test_waves(self):
        """Just after a crowd, only the first call of the next one goes alone. A small group ends that."""
        for count in (2 * CROWD, 2 * CROWD, 3, CROWD):
            self.assert_written(self.sets(count))
        self.assertEqual(self.groups(), [CROWD, 2 * CROWD - 1, 2])

    def test_after_a_crowd(self):
        """A lone call is sent at once, so that no later call overtakes it. After a pause, so are a few."""
        for count, pause_seconds in ((1, 0), (CROWD, 0.2)):
            self.assert_written(self.sets(2 * CROWD))
            self.advance(pause_seconds)
            self.requests.clear()
            calls = self.sets(count)
            self.assertEqual(len(self.alone()), count)
            self.assert_written(calls)

    def test_many_calls(self):
        """Further calls share requests, up to the node's limit."""
        self.client = self.make(max_connections=2 * MAX_CALLS)
        self.assert_written(self.sets(CROWD + MAX_CALLS + 2))
        self.assertEqual(self.groups(), [MAX_CALLS, 2])

    def test_own_results(self):
        """Each kind of call gets the result or error that it gets alone."""

        def calls(key):
            client = self.client
            yield lambda: client.get(f"{key}text")
            yield lambda: client.get(f"{key}missing")
            yield lambda: client.get(f"{key}binary")
            yield lambda: client.get_bytes(f"{key}binary")
            yield lambda: client.get_record(f"{key}text").addCallback(lambda record: record.version)
            yield lambda: client.get("forbidden")
            yield lambda: client.set("forbidden", "v")
            yield lambda: client.set(f"{key}text", "v", if_absent=True)
            yield lambda: client.set(f"{key}leased", "v", lease=99)
            yield lambda: client.set(f"{key}brief", "v", ttl=5).addCallback(lambda written: written.lease > 0)
            yield lambda: client.delete(f"{key}old").addCallback(lambda result: result.deleted)
            yield lambda: client.increment(f"{key}count", 2).addCallback(lambda counter: counter.value)
            yield lambda: client.increment(f"{key}text")

        def shown(results):
            return [(type(each), each.outcome) if isinstance(each, errors.RaftKVError) else each for each in results]

        for prefix in ("app/a/", "app/b/é ?"):
            self.result(self.client.put_many({f"{prefix}text": "é", f"{prefix}binary": b"\xff", f"{prefix}old": ""}))
        expected = [self.result(call()) for call in calls("app/a/")]
        self.crowd()
        self.assertEqual(shown(self.results([call() for call in calls("app/b/é ?")])), shown(expected))
        self.assertEqual(self.groups(), [6, 7])

    def test_own_fences(self):
        """Each write has the fence of its own caller, also from a block."""
        held = self.result(self.client.lock("app/held").acquire())
        lost = Fence(name="app/lost", token=1)

        async def in_block():
            async with self.client.lock("app/block"):
                await self.client.unlock("app/block")
                self.crowd()
                writes = [self.client.set("app/a", "v", lock=lock) for lock in (None, False, held, lost)]
                started.callback(writes)
                await Deferred()

        started = Deferred()
        block = Deferred.fromCoroutine(in_block())
        results = self.results(self.result(started))
        block.cancel()
        self.result(block)
        self.assertEqual([isinstance(each, errors.LockNotHeld) for each in results], [True, False, False, True])
        self.assertEqual(self.groups(), [4])

    def test_late_read(self):
        """A read that begins after a write sees it, although an earlier group with its key is still under way."""
        self.assert_written([self.client.set("app/a", "old")])
        self.delay_responses(0.5)
        self.crowd()
        early = [self.client.get("app/a") for _ in range(CROWD)]
        self.advance(0.1)
        self.assert_written([self.client.set("app/a", "new")])
        late = [self.client.get("app/a") for _ in range(2)]
        self.assertEqual(self.results(late), ["new", "new"])
        self.assertEqual(self.results(early), ["old"] * CROWD)

    def test_reads_beside_writes(self):
        """Reads do not wait for the writes that began with them."""

        async def hold_writes(exchange, send, stop):
            if b"PUT" in send.body:
                await self.runtime.wait(stop, 0.5)
            return await exchange()

        self.interfere = hold_writes
        self.crowd()
        writes, reads = self.sets(2), self.gets(2)
        self.assertEqual(self.results(reads), [None, None])
        self.assertNoResult(writes[0])
        self.assert_written(writes)

    def test_other_reads(self):
        """Reads with another consistency or a revision go alone."""
        self.crowd()
        self.results([*self.gets(2, consistency="stale"), *self.gets(2, revision=1)])
        self.assertEqual(self.groups(), [])

    def test_large_write(self):
        """A large write goes alone."""
        self.crowd()
        self.assert_written([self.client.set("app/large", b"v" * 4096), *self.sets(2)])
        self.assertEqual(self.groups(), [2])

    def test_large_read(self):
        """A large value is read alone after the others have their results, and the next time at once."""
        self.result(self.client.set("app/large", LARGE))
        for _ in range(2):
            self.crowd()
            large = self.client.get_bytes("app/large")
            self.assertEqual(self.results(self.gets(2)), [None, None])
            self.assertEqual(self.result(large), LARGE)
        self.assertEqual(self.groups(), [3, 2])

    def test_only_large_reads(self):
        """If most values of a group are large, the next reads go alone."""
        self.result(self.client.put_many({"app/0": LARGE, "app/1": LARGE}))
        self.crowd()
        self.results(self.gets(3))
        self.crowd()
        self.results([self.client.get("app/a"), self.client.get("app/b")])
        self.assertEqual(self.groups(), [3])

    @marks.long
    def test_beyond_window(self):
        """Writes beyond the window of sequence numbers wait for a number, and then share too."""
        self.client = self.make(max_connections=2 * SESSION_WINDOW)
        self.crowd()
        self.assert_written(self.sets(SESSION_WINDOW + 2 * MAX_CALLS))
        self.assertEqual(self.groups(), [MAX_CALLS] * 10)
        self.assertEqual(self.most_under_way, SESSION_WINDOW // MAX_CALLS)
        self.assertTrue(self.client._runner.core.is_idle)

    def test_max_connections(self):
        """A group waits for a connection like a call."""
        self.client = self.make(max_connections=CROWD)
        self.assert_written(self.sets(CROWD + 5))
        self.assertEqual(self.groups(), [5])
        self.assertEqual(self.most_under_way, CROWD)

    def calls_under_way(self, seconds, count):
        """Return the most calls that are in shared requests at once, if each response takes a time."""
        counts = [0]

        async def count_calls(exchange, send, stop):
            size = len(json.loads(send.body)["calls"])
            counts.append(counts[-1] + size)
            await self.runtime.wait(stop, seconds)
            counts.append(counts[-1] - size)
            return await exchange()

        self.interfere = count_calls
        self.crowd()
        self.assertEqual(self.results(self.gets(count)), [None] * count)
        self.assertEqual(self.alone(), [])
        return max(counts)

    def test_slow_responses(self):
        """A slow link gets no more calls at once than without groups, even after a burst with prompt responses."""
        self.client = self.make(max_connections=CROWD)
        self.calls_under_way(0.01, 8 * CROWD)
        self.assertEqual(self.calls_under_way(0.11, 4 * CROWD), CROWD)

    def test_prompt_responses(self):
        """While the responses are prompt, the calls under way double with each round trip."""
        self.client = self.make(max_connections=CROWD)
        self.assertEqual(self.calls_under_way(0.05, 15 * CROWD), 8 * CROWD)

    def test_one_connection(self):
        """With one connection, calls keep their order."""
        self.client = self.make(max_connections=1)
        revisions = [written.revision for written in self.results(self.sets(2 * CROWD))]
        self.assertEqual(revisions, sorted(revisions))
        self.assertEqual(self.groups(), [])

    def test_other_address(self):
        """An address that no node advertises gets no group, since it may be a proxy with rules for paths."""
        self.client = self.make(port=80)
        self.assert_written(self.sets(2 * CROWD))
        self.assertEqual(self.groups(), [])

    def test_namespace(self):
        """Shared calls stay in the client's namespace."""
        self.control("PUT /v1/namespaces/team", {})
        self.user("team", namespace="team")
        self.client = self.make(user="team", namespace="team")
        self.crowd()
        self.assert_written(self.sets(2))
        self.assertEqual(self.groups(), [2])
        self.control("GET /ns/team/v1/kv/app/1")


class ReleaseTests(SharingTestCase):
    """Writes that wait for their group while their block ends."""

    def test_not_overtaken(self):
        """The release follows them, so none is refused."""
        writes = []

        async def write_in_block():
            async with self.client.lock("app/lock"):
                writes.extend(self.sets(20))

        self.assertIsNone(self.result(Deferred.fromCoroutine(write_in_block())))
        self.assert_written(writes)
        self.assertNotEqual(self.groups(), [])


class EndTests(SharingTestCase):
    """Cancellations, time limits and ``close``."""

    def test_cancelled_before_sending(self):
        """Writes that are cancelled before their group is sent are not applied, even the first; the others are."""
        self.crowd()
        writes = self.sets(4)
        for write in writes[1::-1]:
            write.cancel()
            self.failureResultOf(write, CancelledError)
        self.assert_written(writes[2:])
        self.assertEqual([self.version("app/0"), self.version("app/1")], [0, 0])

    def test_cancelled_under_way(self):
        """A cancelled call ends at once, and the request continues for the others."""
        self.delay_responses(0.5)
        self.crowd()
        first, *others = self.sets(3)
        self.advance(0.1)
        first.cancel()
        self.failureResultOf(first, CancelledError)
        self.assert_written(others)
        self.assertEqual(self.alone(), [])

    def test_all_cancelled(self):
        """The request ends with its last call."""
        self.delay_responses(0.5)
        self.crowd()
        writes = self.sets(2)
        self.advance(0.1)
        for write in writes:
            write.cancel()
        self.results(writes)
        self.assertEqual(self.under_way, 0)

    def test_own_time_limits(self):
        """Calls with a short time limit end their attempt early, and those with the usual one do not."""
        self.delay_responses(0.8)
        self.crowd()
        patient, hasty = self.sets(2), [self.client.increment("app/n", timeout=0.6) for _ in range(2)]
        self.advance(0.6)
        self.assertEqual({self.successResultOf(call).value for call in hasty}, {1, 2})
        self.assert_written(patient)
        self.assertEqual(self.alone(), ["POST v1/increment"] * 2)

    def test_time_limit_in_queue(self):
        """Calls whose group gets no connection in time fail at their limit, and are not applied."""
        self.client = self.make(max_connections=CROWD)
        self.node.clock.pause()
        self.crowd()
        writes = self.sets(2, timeout=0.5)
        self.advance(0.49)
        self.assertNoResult(writes[0])
        self.advance(0.02)
        for write in writes:
            self.assertEqual(self.failureResultOf(write, errors.RequestTimeout).value.outcome, "not_applied")
        self.node.clock.resume()

    def test_close(self):
        """At the end of the client, writes that were sent have an unknown outcome, and all other calls have none."""
        self.delay_responses(0.5)
        self.crowd()
        sent = [*self.sets(CROWD), *self.gets(2)]
        self.advance(0.1)
        unsent = self.sets(2)
        self.result(self.client.close())
        kinds = [type(each) for each in self.results([*sent, *unsent])]
        self.assertEqual(kinds, [errors.OutcomeUnknown] * CROWD + [ClientClosed] * 4)


class FailureTests(SharingTestCase):
    def test_lost_response(self):
        """After a lost response, each write is repeated under its number, and applied once."""
        self.delay_responses(60)
        self.crowd()
        counters = self.results([self.client.increment("app/n") for _ in range(3)])
        self.assertEqual(sorted(counter.value for counter in counters), [1, 2, 3])
        self.assertEqual(self.version("app/n"), 3)

    def test_doubt_is_kept(self):
        """A write whose response was lost has an unknown outcome if its repeat is refused."""
        self.delay_responses(60)
        self.crowd()
        writes = self.sets(2)
        self.advance(0.1)
        self.revoke("app")
        self.assertEqual([each.outcome for each in self.results(writes)], ["unknown", "unknown"])

    def test_burst_into_outage(self):
        """Of a burst of writes to a silent node, most are never sent, and so are not in doubt."""
        self.client = self.make(max_connections=2 * CROWD, timeout=2)
        self.node.clock.pause()
        outcomes = [each.outcome for each in self.results(self.sets(10 * CROWD))]
        self.node.clock.resume()
        self.assertEqual(outcomes.count("unknown"), 3 * CROWD)

    @marks.long
    def test_many_waiting_groups(self):
        """Hundreds of groups that wait for admission continue alone after a refusal."""
        self.client = self.make(max_connections=CROWD)
        self.respond(404)
        self.assertEqual(self.results(self.gets(200 * CROWD)), [None] * 200 * CROWD)

    def test_route_refused(self):
        """After the refusal of a proxy, the calls go alone, with their own errors."""
        for status, body in ((404, b"<html>"), (403, b"<html>"), (405, b""), (413, b"<html>"), (301, b"")):
            self.client = self.make()
            self.respond(status, body)
            self.crowd()
            written, refused = self.results([self.client.set("app/a", "v"), self.client.set("other", "v")])
            self.assertGreater(written.revision, 0)
            self.assertIsInstance(refused, errors.Forbidden)
            self.assertEqual(self.groups(), [2])
            self.assertEqual(self.client.counters.retries, 0)

    def test_unexpected_response(self):
        """After any other response without results, the calls succeed alone."""
        for status, body in ((500, b""), (502, b""), (200, b"<html>"), (200, b'{"results": [null]}'), (200, b"[]")):
            self.client = self.make()
            self.respond(status, body)
            self.crowd()
            self.assert_written(self.sets(2))
            self.assertEqual(self.groups(), [2])

    def test_pause(self):
        """After a refusal, the calls go alone for a while, and then share again."""
        self.respond(404)
        for pause, groups in ((0, [2]), (0, [2]), (1, [2, 2])):
            self.advance(pause)
            self.crowd()
            self.assert_written(self.sets(2))
            self.assertEqual(self.groups(), groups)

    def test_alone_with_admission(self):
        """Calls that continue alone use no more connections than allowed."""
        self.client = self.make(max_connections=CROWD)
        self.respond(404)
        self.assert_written(self.sets(5 * CROWD))
        self.assertEqual(self.most_under_way, CROWD)

    def test_overload(self):
        """Calls that an overloaded node has refused wait for as long as it asks."""
        self.crowd()
        self.advance(0)
        overload = self.patch(self.node.api.overload, "refuses", lambda _, count, *more: count > 1)
        writes = self.sets(2)
        self.advance(0.9)
        self.assertEqual(self.alone(), [])
        overload.restore()
        self.assert_written(writes)

    def test_refused_calls_keep_their_places(self):
        """Calls that wait for an overloaded node hold up the later ones, and are repeated before them."""
        self.client = self.make(max_connections=CROWD)
        self.crowd()
        self.advance(0)
        overload = self.patch(self.node.api.overload, "refuses", lambda _, count, *more: count > 1)
        writes = self.sets(4 * CROWD)
        self.advance(0.9)
        self.assertEqual(self.groups(), [CROWD])
        overload.restore()
        revisions = [written.revision for written in self.results(writes)]
        self.assertEqual(min(revisions), min(revisions[:CROWD]))

    def test_prompt_refusals(self):
        """The refusals of an overloaded node add no places, although they are prompt."""
        self.client = self.make(max_connections=CROWD)
        self.patch(self.node.api.overload, "refuses", lambda _, count, *more: count > 1)
        self.delay_responses(0.1)
        self.crowd()
        reads = self.gets(8 * CROWD)
        self.advance(0.75)
        self.assertEqual(self.most_under_way, 1)
        self.assertEqual(self.results(reads), [None] * 8 * CROWD)

    def test_ended_login(self):
        """If the token has ended, the calls share one new login, and succeed."""
        for token in self.control("GET /v1/auth/tokens")["tokens"]:
            self.control(f"DELETE /v1/auth/tokens/{token['id']}")
        self.crowd()
        self.assert_written(self.sets(3))
        self.assertEqual(self.groups(), [3])
        self.assertEqual(self.alone().count("POST v1/auth/login"), 1)


class CountTests(SharingTestCase):
    """Each call counts by itself."""

    def audited(self, key):
        self.advance(2)
        return [json.loads(line)["result"] for line in self.node.audit.splitlines() if f'"{key}"'.encode() in line]

    def test_audit(self):
        """The audit file has each call once, also the read of a large value."""
        self.result(self.client.set("app/large", LARGE))
        self.crowd()
        self.results([*self.gets(2), *self.sets(2), self.client.get("app/large"), self.client.get("other")])
        self.assertEqual(self.groups(), [4, 2])
        self.assertEqual(self.audited("app/1"), ["allowed", "allowed"])
        self.assertEqual(self.audited("app/large"), ["allowed", "allowed"])  # with its write
        self.assertEqual(self.audited("other"), ["forbidden"])

    def test_size_is_secret(self):
        """A key that the user may not read is refused in the group, whatever its size."""
        self.control("PUT /v1/kv/other", LARGE)
        self.crowd()
        self.assertIsInstance(self.results([self.client.get("other"), *self.gets(1)])[0], errors.Forbidden)
        self.assertEqual(self.alone(), [])

    def test_quota(self):
        """Each call counts against the user's rate."""
        for calls in (self.gets, self.sets):
            self.control("PUT /v1/auth/users/app", {"roles": ["app"], "requests_per_second": 20})
            self.advance(2)
            self.requests.clear()
            self.crowd()
            self.results(calls(30))
            self.assertEqual(self.groups()[-1], 30)
            self.assertGreaterEqual(len(self.alone()), 5)

    def test_metrics(self):
        """The metrics have each call under its own route and status."""
        self.crowd()
        self.results([*self.sets(3), self.client.set("other", "v")])
        metrics = self.ask("GET /metrics", self.user("monitor", cluster="monitor")).body.decode()
        self.assertIn('requests_total{method="PUT",route="/v1/kv/{key}",status="200"} 3.0', metrics)
        self.assertIn('requests_total{method="PUT",route="/v1/kv/{key}",status="403"} 1.0', metrics)

    def test_callers(self):
        """The list of callers counts each call."""

        def requests():
            return sum(
                each["requests"] for each in self.control("GET /v1/auth/callers")["callers"] if each["user"] == "app"
            )

        before = requests()
        self.results(self.gets(CROWD + 5))
        self.assertEqual(requests() - before, CROWD + 5)

    def test_slow_requests(self):
        """The log of slow requests has each call with its key, and not the shared request."""
        reports = []
        self.patch(self.node.replica, "report_slow", reports.append)
        object.__setattr__(self.node.api.limits, "slow_request_seconds", 1e-9)
        self.crowd()
        self.assert_written(self.sets(2))
        found = [(each.operation, each.user, each.key) for each in reports if each.key != FILLER.encode()]
        self.assertEqual(found, [("PUT /v1/kv/{key}", "app", b"app/0"), ("PUT /v1/kv/{key}", "app", b"app/1")])

    def test_on_call(self):
        """The hook gets each call with its node, its attempts and its own error."""
        self.crowd()
        self.results([*self.sets(2), self.client.set("other", "v")])
        reports = [report for report in self.reports if report.operation == "set"]
        self.assertEqual({(report.node, report.attempts) for report in reports}, {("http://n1:8080", 1)})
        self.assertEqual([report.error is None for report in reports], [True, True, False])


@marks.long
class FlavourTests(FlavouredTestCase):
    def setUp(self):
        super().setUp()
        self.cluster.leader = self.cluster.addresses[0]
        self.run_call(lambda: self.client.get("k"))

    def hold_crowd(self):
        """Begin calls that wait until the end of the client."""
        for _ in range(CROWD):
            self.cluster.plan("hang", "GET /v1/kv/held")
            self.addCleanup(self.driver.start(lambda: self.client.get("held")).exception, 20)
        self.addCleanup(self.driver.run, self.client.close)
        self.cluster.wait_for(lambda: len(self.cluster.seen) > CROWD)

    def start_together(self, calls):
        """Begin calls while the client's event loop is blocked."""
        runtime, may_continue = self.client._runner.runtime, threading.Event()
        if worker := getattr(runtime, "_worker", None):
            worker.post(may_continue.wait)
            self.cluster.wait_for(lambda: not worker._ready)
        else:
            self.driver.start(may_continue.wait)
        started = [*map(self.driver.start, calls)]
        self.cluster.wait_for(lambda: not worker or len(worker._ready) >= len(calls))
        may_continue.set()
        return started

    def test_shared(self):
        """Writes share a request, and are applied once although its response is lost."""
        self.hold_crowd()
        self.cluster.plan("lose answer", "POST /v1/calls")
        calls = self.start_together([lambda: self.client.increment("n")] * 5)
        self.assertEqual(sorted(call.result(20).value for call in calls), [1, 2, 3, 4, 5])
        self.assertIn("POST /v1/calls", [seen.line for seen in self.cluster.seen])

    def test_close(self):
        """The end of the client ends a shared request."""
        self.hold_crowd()
        self.cluster.plan("hang", "POST /v1/calls")
        calls = self.start_together([lambda: self.client.set("a", "v")] * 2)
        self.cluster.wait_for(lambda: self.cluster.seen[-1].line == "POST /v1/calls")
        self.run_call(self.client.close)
        for call in calls:
            self.assertIsInstance(call.exception(20), errors.OutcomeUnknown)


@marks.long
class TaskTests(FlavouredTestCase):
    driver_class = AsyncioDriver

    def test_request_cancelled(self):
        """If the program cancels the task of a shared request at any step, the calls continue alone."""

        async def cancel_after(turns):
            calls = {asyncio.create_task(self.client.increment(f"n{turns}")) for _ in range(CROWD + 3)}
            for _ in range(turns):
                await asyncio.sleep(0)
            cancelled.extend(task.cancel() for task in self.client._runner.runtime._launched)
            return sorted(counter.value for counter in await asyncio.gather(*calls))

        cancelled = []
        self.cluster.leader = self.cluster.addresses[0]
        self.run_call(lambda: self.client.get("k"))
        for turns in range(1, 11):
            self.assertEqual(self.run_call(lambda: cancel_after(turns)), [*range(1, CROWD + 4)])  # noqa: B023
        self.assertIn(True, cancelled)

    def test_close_with_queue(self):
        """The calls of groups that wait for a place end with the client, and not at their time limit."""

        async def close_in_burst():
            calls = [asyncio.create_task(client.set("a", "v")) for _ in range(20 * CROWD)]
            for _ in range(10):
                await asyncio.sleep(0)
            await client.close()
            for _ in range(100):
                await asyncio.sleep(0)
            waiting = sum(call.cancel() for call in calls)
            await asyncio.gather(*calls, return_exceptions=True)
            return waiting

        client = self.make(max_connections=2 * CROWD)
        self.cluster.leader = self.cluster.addresses[0]
        self.run_call(lambda: client.get("k"))
        self.cluster.plan("hang", "POST /v1/calls")
        self.assertEqual(self.run_call(close_in_burst), 0)


in_all_flavours(globals(), FlavourTests)
