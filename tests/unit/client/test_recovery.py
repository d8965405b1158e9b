"""``lead``, ``observe``, ``register`` and ``cache`` during refusals, and their start without a leader."""

import math
from itertools import pairwise
from random import Random
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import StaleCache, results
from raftkv.client.recipes import lease_program
from raftkv.client.routing.policy import Backoff, RetryPolicy
from raftkv.client.routing.remedies import REMEDIES, Remedy, remedy_of
from raftkv.client.sending.reporting import Reporter
from raftkv.kvstore import commands
from tests import marks
from tests.unit.client.fakecluster import Request
from tests.unit.client.fakes import FakeResponse
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.http_case import ClientTestCase

FULL = (errors.DiskFull("full"), errors.QuotaExceeded("max_keys"))
NO_ACCESS = (errors.Unauthenticated("no token"), errors.Forbidden("no role"), errors.NotFound("no namespace"))
EMPTY_PAGE = {"kvs": [], "count": 0, "continue": None, "revision": 3}
ELECTED = {"name": "x", "token": 4, "lease": 5, "ttl": 3, "revision": 4}


def collect_warnings(case: SynchronousTestCase, client: Any) -> list[str]:
    """Return a list that receives the warnings of a client."""
    lines: list[str] = []

    def write(message: str, *, is_warning: bool = False, **fields: Any) -> None:
        if is_warning:
            lines.append(message.format(**fields))

    reporter: Reporter = client._runner.reporter
    case.patch(reporter, "_write", write)
    return lines


class RemedyTests(SynchronousTestCase):
    """The table of errors."""

    def test_every_class_is_sorted(self) -> None:
        """Each class of error that a client can raise has its own entry."""
        found = {
            kind
            for module in (errors, results)
            for kind in vars(module).values()
            if isinstance(kind, type) and issubclass(kind, errors.RaftKVError)
        }
        self.assertEqual(
            found - {errors.RaftKVError},
            set(REMEDIES),
            "each error needs one place in _SORTED of raftkv/client/routing/remedies.py",
        )

    def test_other_classes(self) -> None:
        """A program's subclass counts as its base class, and any other exception is the program's."""
        self.assertIs(remedy_of(type("Own", (errors.DiskFull,), {})()), Remedy.OPERATOR)
        self.assertIs(remedy_of(TimeoutError()), Remedy.PROGRAM)

    def test_proxy(self) -> None:
        """A proxy without a node is an outage; another server's response is a wrong address."""
        found = [remedy_of(results.UnexpectedAnswer(status, "", "unknown")) for status in (502, 404)]
        self.assertEqual(found, [Remedy.TIME, Remedy.ACCESS])

    def test_jitter(self) -> None:
        """Clients that are refused at the same moment return at different ones."""
        self.assertEqual(len({Backoff().next_attempt(0, Random(seed)) for seed in range(10)}), 10)


class _Everywhere(dict[str, Any]):
    """A hook of the fake cluster for every request."""

    def get(self, line: str, default: Any = None) -> Any:
        return super().get("", default)


class RefusalTestCase(FlavouredTestCase):
    """A client with short pauses, and a cluster that can refuse everything."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(RetryPolicy, "backoff_seconds", lambda *_: 0.01)
        self.warnings = collect_warnings(self, self.client)
        self.refused = 0

    def refuse(self, error: errors.RaftKVError, *, serves_stale: bool = False) -> None:
        def hook(request: Request) -> None:
            if not (serves_stale and request.query.get("consistency") == "stale"):
                self.refused += 1
                raise error

        with self.cluster.changed:
            self.refused = 0
            self.cluster.before = _Everywhere({"": hook})

    def repair(self) -> None:
        self.cluster.before = {}

    def repair_after_attempts(self) -> None:
        self.cluster.wait_for(lambda: self.refused >= 6)
        self.repair()

    def put(self, key: str, value: str) -> None:
        self.cluster.apply(commands.put(key.encode(), value.encode()))

    def value(self, key: str) -> Any:
        return self.run_call(lambda: self.client.get(key))

    def assert_logged_once(self, text: str) -> None:
        self.assertEqual(len([line for line in self.warnings if text in line]), 1, self.warnings)


class LeadTests(RefusalTestCase):
    """Elections."""

    def lead(self, work: Any = lambda _: "done") -> Any:
        return self.driver.start(lambda: self.client.election("e").lead(work, "me", ttl=90))

    def test_refused_at_the_start(self) -> None:
        """A full cluster and a missing role delay the first election, and are logged once."""
        for error in (*FULL, errors.Forbidden("no role")):
            self.refuse(error)
            leading = self.lead()
            self.repair_after_attempts()
            self.assertEqual(leading.result(20), "done")
            self.assert_logged_once(f"lead() of the election 'e' is refused, and is tried again: {error}")

    def test_wrong_credentials(self) -> None:
        """Wrong credentials end it at the start, which is logged."""
        self.refuse(errors.Unauthenticated("no token"))
        self.assertIsInstance(self.lead().exception(20), errors.Unauthenticated)
        self.assertEqual(self.warnings, ["lead() of the election 'e' has ended with Unauthenticated: no token"])

    @marks.long
    def test_refused_while_waiting(self) -> None:
        """A candidate that was never elected outlasts every refusal, in ``lead`` and in a campaign without a limit."""
        other = self.make()
        for error in (*FULL, *NO_ACCESS):
            held = self.run_call(other.election("e").campaign("other", ttl=90).campaign)
            single = self.client.election("e").campaign("me", ttl=90)
            leading = self.lead()
            self.cluster.wait_for(lambda: self.cluster.store.lease_count == 1 and self.waiting() == 1)
            campaigning = self.driver.start(single.campaign)
            self.cluster.wait_for(lambda: self.waiting() == 2)
            self.refuse(error)
            self.cluster.break_connections()
            self.cluster.wait_for(lambda: self.refused >= 12)
            self.repair()
            self.run_call(held.resign)
            campaigning.result(20)
            self.run_call(single.resign)
            self.assertEqual(leading.result(20), "done")

    def waiting(self) -> int:
        return self.cluster.store.lock(b"elections/e").waiting

    def test_limited_waits(self) -> None:
        """A lock, and a campaign with a limit, raise a refusal. So does any single campaign without a right."""
        self.refuse(errors.DiskFull())
        self.fails(errors.DiskFull, self.client.lock("l", wait=None).acquire)
        self.fails(errors.DiskFull, self.client.election("e").campaign("me", wait=90).campaign)
        self.refuse(errors.Forbidden("no role"))
        self.fails(errors.Forbidden, self.client.election("e").campaign("me").campaign)

    def test_refused_in_the_work(self) -> None:
        """The function runs again after each refusal and a lost history, and its own mistake ends ``lead``."""
        raised = [*FULL, *FULL, *NO_ACCESS, errors.Compacted(3), ExceptionGroup("tasks", FULL), errors.BadRequest("no")]

        def work(_: Any) -> None:
            raise raised.pop(0)

        self.assertIsInstance(self.lead(work).exception(20), errors.BadRequest)
        self.assertEqual(len(self.warnings), 10)
        self.assertEqual(self.warnings[-1], "lead() of the election 'e' has ended with BadRequest: no")


class ObserveTests(RefusalTestCase):
    """Observers."""

    def elect(self, value: str) -> Any:
        return self.run_call(self.make().election("e").campaign(value, ttl=90).campaign)

    def test_refused_later(self) -> None:
        """After its first result, it outlasts each refusal."""
        leaders = self.client.election("e").observe()
        self.assertIsNone(self.next_of(leaders))
        for error in NO_ACCESS:
            self.refuse(error)
            self.cluster.break_streams()
            waiting = self.driver.start(self.step(leaders))
            self.repair_after_attempts()
            held = self.elect(str(error))
            self.assertEqual(waiting.result(20).text, str(error))
            self.run_call(held.resign)
            self.assertIsNone(self.next_of(leaders))
            self.assert_logged_once(str(error))

    def test_refused_at_the_start(self) -> None:
        """Refused credentials or rights fail at the start, also without a limit."""
        for error in NO_ACCESS:
            self.refuse(error)
            self.fails(type(error), self.step(self.client.election("e").observe(max_outage=None)))

    def test_closed_while_refused(self) -> None:
        """``close`` ends the iteration during a refusal."""
        leaders = self.client.election("e").observe()
        self.next_of(leaders)
        self.refuse(errors.Forbidden("no role"))
        waiting = self.driver.start(self.step(leaders))
        self.cluster.wait_for(lambda: self.refused >= 2)
        self.run_call(leaders.close)
        self.assertIsInstance(waiting.exception(20), StopAsyncIteration)

    def test_other_history(self) -> None:
        """It reads the leader again in a restored cluster that has the same revision."""
        self.cluster.history, self.cluster.leader = "first", self.cluster.addresses[0]
        self.elect("old")
        leaders = self.client.election("e").observe()
        self.assertEqual(self.next_of(leaders).text, "old")
        self.cluster.replace_store()
        self.cluster.history = "second"
        self.elect("new")
        self.assertEqual(self.next_of(leaders).text, "new")


class CacheStartTests(RefusalTestCase):
    """Caches with ``start_within``."""

    def start(self, **options: Any) -> Any:
        cache = self.client.cache("flags/", **{"start_within": 0.2, **options})
        self.changes: list[list[tuple[str, str]]] = []
        cache.on_change(lambda events: self.changes.append([(event.type, event.key) for event in events]))
        self.enter(cache)
        self.addCleanup(self.leave, cache)
        return cache

    def test_healthy(self) -> None:
        """With a leader it starts current, and never shows the fallback."""
        self.put("flags/a", "1")
        flags = self.start(start_within=90, fallback={"b": "2"})
        self.assertEqual((dict(flags), flags.is_current), ({"a": "1"}, True))
        self.assertEqual((self.changes, self.warnings), ([[("put", "flags/a")]], []))
        self.leave(flags)
        self.assertFalse(flags.is_current)

    def test_fallback(self) -> None:
        """If no node responds, it starts with the fallback, and later announces only what differs."""
        for key in "abc":
            self.put(f"flags/{key}", "1")
        self.refuse(errors.NoLeader())
        flags = self.start(fallback={"a": "1", "b": b"0", "gone": "0"})
        self.assertEqual(dict(flags), {"a": "1", "b": "0", "gone": "0"})
        self.assertEqual((flags.is_current, flags.revision, flags.last_heard), (False, 0, math.inf))
        self.assert_logged_once("the cache of 'flags/' starts with its fallback")
        self.repair()
        self.cluster.wait_for(lambda: len(self.changes) == 2)
        self.assertEqual(self.changes[1], [("delete", "flags/gone"), ("put", "flags/b"), ("put", "flags/c")])
        self.assertEqual((dict(flags), flags.is_current), (dict.fromkeys("abc", "1"), True))

    def test_stale_copy(self) -> None:
        """A node's stale copy has priority over the fallback, and does not count as current."""
        self.put("flags/a", "1")
        self.refuse(errors.Forbidden("no leader would serve this"), serves_stale=True)
        flags = self.start(start_within=90, fallback={"a": "0"})
        self.assertEqual((dict(flags), flags.is_current, flags.revision), ({"a": "1"}, False, 1))
        self.put("flags/b", "2")
        self.repair()
        # If only the cluster's id was still refused, the cache reads the range once more.
        self.cluster.wait_for(lambda: len(self.changes) == 2 and flags.is_current)
        self.assertEqual(self.changes[1], [("put", "flags/b")])

    def test_refused(self) -> None:
        """Refused credentials do not delay the start. They are logged once, and retried."""
        self.put("flags/a", "1")
        self.refuse(errors.Unauthenticated("no token"))
        self.fails(errors.Unauthenticated, self.client.cache("flags/").start)
        flags = self.start(start_within=90)
        self.assertRaises(StaleCache, dict, flags)
        self.cluster.wait_for(lambda: self.refused >= 12)
        self.repair()
        self.cluster.wait_for(lambda: flags.is_current)
        self.assertEqual(dict(flags), {"a": "1"})
        self.assert_logged_once("is refused, and is tried again: no token")

    def test_refused_later(self) -> None:
        """A cache is not current while it is refused."""
        flags = self.start(start_within=90)
        self.refuse(errors.Forbidden("no role"))
        self.cluster.break_streams()
        self.cluster.wait_for(lambda: bool(self.warnings))
        self.assertFalse(flags.is_current)
        self.repair()
        self.put("flags/a", "1")
        self.cluster.wait_for(lambda: flags.is_current and "a" in flags)

    def test_max_stale(self) -> None:
        """With ``max_stale`` it starts, and cannot be read until it has reached a leader."""
        self.refuse(errors.Forbidden("no role"), serves_stale=True)
        flags = self.start(max_stale=90)
        self.assertIn("has not reached a leader", str(self.assertRaises(StaleCache, flags.get, "a")))
        self.repair()
        self.cluster.wait_for(lambda: flags.is_current)
        self.assertIsNone(flags.get("a"))

    def test_mistakes(self) -> None:
        """The program's own mistakes fail at once."""
        for options in (
            {"fallback": {}},
            {"start_within": -1},
            {"start_within": True},
            {"start_within": 1, "fallback": {}, "max_stale": 1},
        ):
            self.assertRaises(errors.BadRequest, self.client.cache, "flags/", **options)
        for fallback in ({"a": 1}, {1: "a"}, ["a"]):
            self.assertRaises(TypeError, self.client.cache, "flags/", start_within=1, fallback=fallback)
        self.refuse(errors.TooLarge("prefix"))
        self.fails(errors.TooLarge, self.client.cache("flags/", start_within=90).start)
        self.run_call(self.client.close)
        self.fails(results.ClientClosed, self.client.cache("flags/", start_within=90).start)


class RegisterStartTests(RefusalTestCase):
    """Registrations with ``start_within``."""

    def test_healthy(self) -> None:
        """With a leader, the key exists from the start of the block to its end."""
        registration = self.client.register_service("s", address="a:1", id="i", start_within=90)
        self.enter(registration)
        self.assertIsNotNone(self.value("services/s/i"))
        self.leave(registration)
        self.assertEqual((self.value("services/s/i"), self.warnings), (None, []))

    def test_refused(self) -> None:
        """The block begins despite any refusal, and the key is set after the repair."""
        for error in (*FULL, *NO_ACCESS):
            self.refuse(error)
            self.fails(type(error), self.entering(self.client.register("k", "v")))
            registration = self.client.register("k", "v", ttl=90, start_within=90)
            self.enter(registration)
            self.repair_after_attempts()
            self.cluster.wait_for(lambda: self.cluster.store.get(b"k"))
            self.leave(registration)
            self.assert_logged_once(f"the registration of 'k' is refused, and is tried again: {error}")

    def test_first_attempt_replaces(self) -> None:
        """The first attempt replaces an older registration, also if the block has begun before it."""
        self.put("k", "older")
        registration = self.client.register("k", "v", ttl=90, start_within=0)
        self.enter(registration)
        self.cluster.wait_for(lambda: b"v" in self.cluster.store.get(b"k"))
        self.leave(registration)

    def test_newer_registration_stays(self) -> None:
        """A later attempt leaves the key to an instance that has registered meanwhile, and sets it after its end."""
        self.patch(lease_program, "_CHECK_SECONDS", 0.01)
        self.refuse(errors.Unauthenticated())
        registration = self.client.register("k", "v", ttl=90, start_within=90)
        self.enter(registration)
        self.put("k", "newer")
        checks: list[Request] = []
        self.cluster.before = {"GET /v1/kv/k": checks.append}
        self.cluster.wait_for(lambda: checks)
        self.assertEqual(self.value("k"), "newer")
        self.cluster.apply(commands.delete(b"k"))
        self.cluster.wait_for(lambda: self.cluster.store.get(b"k"))
        self.assertEqual(self.value("k"), "v")
        self.leave(registration)

    def test_no_leader(self) -> None:
        """The block begins without a leader, and can end before it had a lease."""
        self.refuse(errors.NoLeader())
        registration = self.client.register("k", "v", start_within=0.05, timeout=0.2)
        self.enter(registration)
        self.assert_logged_once("the registration of 'k' starts without its key")
        self.leave(registration)
        self.repair()
        self.assertEqual((self.value("k"), self.cluster.store.lease_count), (None, 0))

    def test_refused_end(self) -> None:
        """The block ends without an error, and leaves the key to its lease."""
        registration = self.client.register("k", "v", ttl=90, start_within=90)
        self.enter(registration)
        self.refuse(errors.Unauthenticated())
        self.leave(registration)
        self.repair()
        self.cluster.advance(91)
        self.assertIsNone(self.value("k"))

    def test_mistake(self) -> None:
        """A value that is too large fails at the start, and leaves no lease."""

        def too_large(_: Request) -> None:
            raise errors.TooLarge("value")

        self.cluster.before["PUT /v1/kv/k"] = too_large
        self.fails(errors.TooLarge, self.entering(self.client.register("k", "v", start_within=90)))
        self.assertEqual(self.cluster.store.lease_count, 0)

    def test_late_mistake(self) -> None:
        """If the value turns out to be too large after the start, the registration ends with a warning."""

        def too_large(_: Request) -> None:
            raise errors.TooLarge("value")

        self.refuse(errors.Unauthenticated())
        registration = self.client.register("k", "v", start_within=90)
        self.enter(registration)
        self.cluster.before = {"PUT /v1/kv/k": too_large}
        self.cluster.wait_for(lambda: "the registration of 'k' has ended with TooLarge: value" in self.warnings)
        self.leave(registration)
        self.assertEqual(self.cluster.store.lease_count, 0)


class TimingTests(ClientTestCase):
    """On a virtual clock."""

    def refuse_for(self, seconds: int, status: int, code: str) -> list[float]:
        """Refuse every request; return their times."""
        times = []
        for _ in range(seconds * 4):
            while pending := [sent for sent in self.treq.sent if not sent.responding.called]:
                times.append(self.clock.seconds())
                pending[0].refuse(status, code)
            self.clock.advance(0.25)
        return times

    def test_start_in_time(self) -> None:
        """Without any response, the start takes ``start_within``; with a stale copy, half of it."""
        silent = self.client.cache("a/", start_within=2).start()
        self.clock.pump([0.25] * 7)
        self.assertNoResult(silent)
        self.clock.advance(0.25)
        self.assertFalse(self.successResultOf(silent).is_current)
        stale = self.client.cache("b/", start_within=2).start()
        self.clock.advance(1)
        self.assertIn("consistency=stale", self.treq.last.url)
        self.treq.last.answer(200, EMPTY_PAGE)
        self.assertEqual(self.successResultOf(stale).revision, 3)

    def test_silence(self) -> None:
        """A cache is not current after five seconds without a message."""
        starting = self.client.cache("a/").start()
        self.treq.last.answer(200, EMPTY_PAGE)
        self.treq.last.refuse(403, "forbidden")
        cache = self.successResultOf(starting)
        self.clock.advance(5)
        self.assertTrue(cache.is_current)
        self.clock.advance(0.1)
        self.assertFalse(cache.is_current)

    def test_pauses_grow(self) -> None:
        """The pauses double up to eight seconds, and the cause is logged once."""
        warnings = collect_warnings(self, self.client)
        leading = self.client.election("x").lead(lambda _: None, "me")
        times = self.refuse_for(32, 507, "disk_full")
        self.assertEqual([after - before for before, after in pairwise(times)], [1, 2, 4, 8, 8, 8])
        self.assertEqual(len(warnings), 1)
        self.successResultOf(self.client.close())
        self.failureResultOf(leading, results.ClientClosed)
        self.assertEqual(len(warnings), 1)

    def test_refused_logins(self) -> None:
        """All objects of a client share their refused logins, with growing pauses. A single call does not wait."""
        client = self.make(user="ann", password="old")
        registration = client.register("k", "v", ttl=1)
        entering = registration.__aenter__()
        self.treq.last.answer(200, {"token": "first"})
        self.treq.last.answer(200, {"lease": 5, "ttl": 1})
        self.treq.last.answer(200, {"revision": 1})
        self.successResultOf(entering)
        starts = []
        for number in range(5):
            starts.append(client.cache(f"{number}/", start_within=1).start())
            self.refuse_for(3, 401, "unauthenticated")
        self.refuse_for(20, 401, "unauthenticated")
        self.treq.sent.clear()
        times = self.refuse_for(80, 401, "unauthenticated")
        self.assertEqual((len(set(times)), len(times)), (10, 10))
        self.assertEqual({url.rpartition("/")[2] for url in self.treq.urls}, {"login"})
        call = client.get("k")
        self.treq.last.refuse(401, "unauthenticated")
        self.error_of(call, errors.Unauthenticated)

    def observing(self, **options: Any) -> tuple[Any, Deferred[Any]]:
        leaders = self.client.election("x").observe(**options)
        first = leaders.__anext__()
        self.treq.last.answer(200, EMPTY_PAGE)
        self.successResultOf(first)
        return leaders, leaders.__anext__()

    @marks.long
    def test_outage_is_logged(self) -> None:
        """A cache and an observer log the cause of each outage that is longer than a call, once."""
        warnings = collect_warnings(self, self.client)
        starting = self.client.cache("a/").start()
        self.treq.last.answer(200, EMPTY_PAGE)
        self.treq.last.refuse(403, "forbidden")
        cache = self.successResultOf(starting)
        _, waiting = self.observing(max_outage=None)
        for _ in range(2):
            self.refuse_for(9, 503, "no_leader")
            self.assertEqual(warnings, [])
            self.refuse_for(100, 503, "no_leader")
            self.assertEqual([line.split()[1] for line in sorted(warnings)], ["cache", "observer"])
            self.assertIn("so it is", warnings[0])
            warnings.clear()
            self.send_progress()
            self.assertTrue(cache.is_current)
        self.successResultOf(self.client.close())
        self.error_of(waiting, results.ClientClosed)

    def send_progress(self) -> None:
        """For two seconds, give each watch a stream with two messages of progress."""
        for _ in range(8):
            while pending := [sent for sent in self.treq.sent if not sent.responding.called]:
                if "/status" in pending[0].url:
                    pending[0].refuse(403, "forbidden")
                else:
                    response = FakeResponse(200, {"Content-Type": "text/event-stream"}, None)
                    pending[0].responding.callback(response)
                    response.protocol.dataReceived(b'event: progress\ndata: {"revision": 3}\n\n' * 2)
            self.clock.advance(0.25)

    def test_lost_leadership_is_logged(self) -> None:
        """``lead`` logs why its function was cancelled."""
        warnings = collect_warnings(self, self.client)
        leading = self.client.election("x").lead(lambda _: Deferred(), "me", ttl=3)
        self.treq.last.answer(200, ELECTED)
        self.refuse_for(100, 503, "no_leader")
        self.assertEqual(len(warnings), 1, warnings)
        self.assertRegex(
            warnings[0], "election 'x' has lost its leadership, and campaigns again: .*keepalive.*so it is"
        )
        self.client.close()
        self.clock.pump([1] * 3)
        self.error_of(leading, errors.RaftKVError)

    def test_max_outage(self) -> None:
        """An observer raises a refusal after ``max_outage``, and logs that."""
        warnings = collect_warnings(self, self.client)
        _, waiting = self.observing(max_outage=20)
        self.refuse_for(20, 403, "forbidden")
        self.assertNoResult(waiting)
        self.refuse_for(1, 403, "forbidden")
        self.error_of(waiting, errors.Forbidden)
        self.assertIn("the observer of 'elections/x' has ended with Forbidden", warnings[-1])

    def test_timeout_of_an_observer(self) -> None:
        """Its ``timeout`` applies during a refusal."""
        _, waiting = self.observing(max_outage=None, timeout=5)
        self.refuse_for(5, 403, "forbidden")
        self.error_of(waiting, errors.RequestTimeout)

    def test_observer_without_a_leader(self) -> None:
        """Only an observer without a limit waits for its first result for longer than a call."""
        limited = self.client.election("x").observe().__anext__()
        leaders = self.client.election("x").observe(max_outage=None)
        waiting = leaders.__anext__()
        self.refuse_for(100, 503, "no_leader")
        self.error_of(limited, errors.RequestTimeout)
        self.assertNoResult(waiting)
        while self.treq.last.responding.called:
            self.clock.advance(0.25)
        self.treq.last.answer(200, EMPTY_PAGE)
        self.assertIsNone(self.successResultOf(waiting))


in_all_flavours(globals(), LeadTests, ObserveTests, CacheStartTests, RegisterStartTests)
del RefusalTestCase
