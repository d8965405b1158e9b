"""Without ``fallback``, a program never gets a default in the place of a stored value."""

import gc
import pickle
from dataclasses import make_dataclass
from typing import Any
from unittest import mock

import pydantic

from raftkv import errors
from raftkv.client import Put, StaleCache
from raftkv.client.recipes import cache_program, settings_program
from raftkv.client.recipes.settings_models import SettingsModel
from raftkv.client.sending.runtime import ExchangeFailed
from tests.unit.client.fakes import FakeResponse
from tests.unit.client.flavour_drivers import BlockingDriver, in_all_flavours
from tests.unit.client.forking import Child
from tests.unit.client.http_case import ClientTestCase
from tests.unit.client.settings_case import Model, Plain, SettingsTestCase

RANGE, WATCH = "GET /v1/kv", "GET /v1/watch"


class StoredTestCase(SettingsTestCase):
    def start_of(self, view: Any) -> Any:
        self.addCleanup(self.run_call, view.close)
        return self.run_call(view.start)

    def problem(self, settings: Any) -> str:
        """Return why the settings cannot be read; an empty text if they can."""
        try:
            settings.current  # noqa: B018
        except StaleCache as error:
            return str(error)
        return ""

    def transact(self, **values: str) -> None:
        self.run_call(lambda: self.client.transaction(success=[Put(f"s/{key}", text) for key, text in values.items()]))

    def count_checks(self) -> list[None]:
        """Let running workers check the history at short intervals. Return a list that grows with each check."""
        checks, read = [], settings_program.SettingsProgram._state_of_new_worker
        self.patch(settings_program, "_CHECK_SECONDS", 0.01)
        self.patch(settings_program, "_CHECK_PAUSE_SECONDS", 0.01)
        self.patch(
            settings_program.SettingsProgram, "_state_of_new_worker", lambda *given: checks.append(None) or read(*given)
        )
        return checks

    def compact(self) -> None:
        self.run_call(lambda: self.client.compact(self.cluster.store.revision))

    def refuse_for_a_minute(self) -> None:
        self.enterContext(mock.patch.object(cache_program, "_REFUSED_SECONDS", 0.05, create=True))
        for line in (RANGE, WATCH):
            self.refuse(line, errors.Forbidden("no role"))
        self.cluster.break_streams()


class StartTests(StoredTestCase):
    """A start without a copy."""

    def test_outage_and_refusal(self) -> None:
        """The start succeeds, reads raise with the cause, and then get the stored value."""
        self.store("s/size", "50")
        for error, cause in (errors.NoLeader(), "leader"), (errors.Unauthenticated("expired"), "expired"):
            self.refuse(RANGE, error)
            settings, cache = self.start(start_within=0.05), self.start_of(self.client.cache("s/", start_within=0.05))
            self.assertRaises(StaleCache, getattr, settings, "current")
            self.assertRaises(StaleCache, cache.get, "size", "20")
            self.cluster.wait_for(lambda settings=settings, cause=cause: cause in self.problem(settings))
            self.assertEqual(settings.ignored, {})
            self.assertFalse(settings.is_current)
            self.fails(errors.RequestTimeout, lambda cache=cache: cache.wait_for(0, timeout=0.01))
            self.cluster.before.clear()
            for view in (settings, cache):
                self.run_call(lambda view=view: view.wait_for(0))
            self.assertEqual(settings.current.size, 50)
            self.assertEqual(cache["size"], "50")

    def test_fallback(self) -> None:
        """The fallback applies until there is a copy. Then a field without a key has its default."""
        self.store("s/size", "50")
        self.refuse(RANGE, errors.Forbidden("no role"))
        settings = self.start(fallback=(fallback := Plain(size=1, dark=True)))
        self.assertIs(settings.current, fallback)
        self.cluster.before.clear()
        self.run_call(lambda: settings.wait_for(1))
        self.assertEqual(settings.current, Plain(size=50))

    def test_stale_copy(self) -> None:
        """Settings take a node's stale copy only with a fallback, and then also its history."""

        def refuse_unless_stale(request: Any) -> None:
            if request.query.get("consistency") != "stale":
                raise errors.Forbidden("no leader would serve this")

        self.store("s/size", "50")
        self.store("s/size", "5O")
        self.cluster.before[RANGE] = refuse_unless_stale
        self.assertIn("no copy", self.problem(self.start()))
        self.assertEqual(self.start(fallback=Plain(size=1)).current.size, 50)

    def test_mistakes(self) -> None:
        """A prefix needs a separator, and a fallback its class."""
        self.assertIn("write 'shop/'", str(self.assertRaises(errors.BadRequest, self.client.settings, "shop", Plain)))
        for prefix in ("shop:", "SHOP_", ""):
            self.start_of(self.client.settings(prefix, Plain))
        for fallback in ({"size": 1}, Plain, Model()):
            self.assertRaises(TypeError, self.client.settings, "s/", Plain, fallback=fallback)

    def test_only_a_callback(self) -> None:
        """A cache that only its callback needs keeps running, until that is removed."""
        seen: list[Any] = []
        caches = [self.client.cache("s/")]
        remove = caches[0].on_change(seen.extend)
        self.run_call(lambda: caches[0].start())
        self.driver.start(lambda: (caches.clear(), gc.collect())).result()
        self.store("s/size", "50")
        self.cluster.wait_for(lambda: bool(seen))
        self.run_call(remove)
        self.cluster.wait_for(lambda: not self.cluster._streaming)

    def test_refusals(self) -> None:
        """After a minute of refusals, reads raise unless there is a fallback. They recover by themselves."""
        self.store("s/size", "50")
        lenient, settings = self.start(fallback=Plain(size=1)), self.start()
        self.refuse_for_a_minute()
        self.cluster.wait_for(lambda: "no role" in self.problem(settings))
        self.assertEqual(lenient.current.size, 50)
        self.cluster.before.clear()
        self.write(settings, size="60")
        self.assertEqual(settings.current.size, 60)


class TypoTests(StoredTestCase):
    """A new worker after an invalid value."""

    def test_history(self) -> None:
        """It takes the last valid value of each field, and the present values of the others."""
        for key, value in ("size", "40"), ("size", "50"), ("size", "5O"), ("dark", "on"), ("size", "x"), ("dark", "of"):
            self.store(f"s/{key}", value)
        self.store("s/low", "1")
        settings = self.start()
        self.assertEqual(settings.current, Plain(size=50, dark=True, low=1))
        self.assertEqual(set(settings.ignored), {"size", "dark"})
        self.assertTrue(settings.is_current)

    def test_compacted(self) -> None:
        """Without the history it starts, and reads name the key until it is corrected."""
        self.store("s/size", "50")
        self.store("s/size", "secret")
        self.compact()
        settings = self.start()
        self.write(settings, dark="on", size="other secret")
        self.assertIn("'s/size'", self.problem(settings))
        self.assertNotIn("secret", self.problem(settings))
        self.assertIn("size", settings.ignored)
        self.assertFalse(settings.is_current)
        self.write(settings, size="60")
        self.assertEqual(settings.current, Plain(size=60, dark=True))

    def test_transaction(self) -> None:
        """It ignores the other changes of the transaction too, like a running worker, until the key is corrected."""
        self.transact(size="50", low="1", dark="on")
        running = self.start()
        self.write(running, size="3,200", low="2", dark="off")
        new = self.start()
        self.assertEqual([running.current, new.current], [Plain(size=50, low=1, dark=True)] * 2)
        self.assertEqual(new.ignored, running.ignored)
        self.write(new, size="3200")
        self.assertEqual(new.current, Plain(size=3200, low=2, dark=False))

    def test_rule_about_two_fields(self) -> None:
        """It keeps the last valid transaction, although that is invalid beside the defaults."""
        self.transact(low="5", high="20", size="1")
        self.transact(low="20", high="50", size="2")
        self.transact(high="10")
        settings = self.start()
        self.assertEqual(settings.current, Plain(low=20, high=50, size=2))
        self.assertEqual(list(settings.ignored), ["high"])

    def test_long_replay(self) -> None:
        """The start returns in time. Until the replay ends, reads have the fallback, or an error with the key."""
        self.transact(size="50", low="1")
        self.transact(size="secret", low="2")
        self.refuse(WATCH, errors.NoLeader())
        strict, lenient = self.start(start_within=0.05), self.start(start_within=0.05, fallback=Plain(size=1))
        self.cluster.wait_for(lambda: self.problem(strict).endswith("replay the history; correct 's/size'"))
        self.assertEqual(lenient.current, Plain(size=1))
        self.cluster.before.clear()
        for settings in (strict, lenient):
            self.run_call(lambda settings=settings: settings.wait_for(2))
            self.assertEqual(settings.current, Plain(size=50, low=1))

    def test_error_of_a_running_worker(self) -> None:
        """If it would fail, a running worker keeps the default, and logs one error without the value."""
        self.count_checks()
        running = self.start()
        self.write(running, size="secret")
        self.cluster.wait_for(lambda: bool(self.errors))
        self.write(running, dark="on")
        ((line, _),) = self.errors
        self.assertRegex(line, "^new workers will fail .* 's/size'; correct or delete the invalid key")
        self.assertNotIn("secret", line)
        self.assertEqual(running.current, Plain(dark=True))

    def test_error_after_a_compaction(self) -> None:
        """While the history has a valid value, the running worker only warns."""
        self.store("s/size", "50")
        running, checks = self.start(), self.count_checks()
        self.write(running, size="5O")
        self.cluster.wait_for(lambda: len(checks) > 1)
        self.assertEqual(self.errors, [])
        self.compact()
        self.cluster.wait_for(lambda: bool(self.errors))


class BlockingRuleTests(StoredTestCase):
    """The rules that do not depend on the flavour."""

    driver_class = BlockingDriver

    def test_first_value(self) -> None:
        """A key that never had a valid value makes reads fail, also without ``start_within``, until it is deleted."""
        self.store("s/low", "1")
        self.store("s/dark", "of")
        settings = self.start(start_within=None)
        error = self.assertRaises(StaleCache, getattr, settings, "current")
        self.assertIn("'s/dark'", str(pickle.loads(pickle.dumps(error))))
        self.write(settings, dark=None)
        self.assertEqual(settings.current, Plain(low=1))

    def test_key_that_a_transaction_has_created(self) -> None:
        """Beside a mistyped key, such a key has neither its value nor its default. The error names both keys."""
        self.transact(size="50", low="1")
        self.transact(size="5O", low="2", dark="on")
        settings = self.start()
        self.assertIn("'s/dark', in a refused transaction with 's/low', 's/size'", self.problem(settings))
        self.assertEqual(self.start(fallback=Plain()).current, Plain(size=50, low=1))
        self.write(settings, size="60")
        self.assertEqual(settings.current, Plain(size=60, low=2, dark=True))

    def test_key_that_another_write_has_created(self) -> None:
        """Such a key applies beside a refused transaction."""
        self.transact(size="50", low="1")
        self.transact(size="5O", low="2")
        self.transact(dark="on")
        self.assertEqual(self.start().current, Plain(size=50, low=1, dark=True))

    def test_second_typo(self) -> None:
        """Neither a running worker, nor its child, nor a new one takes a part of the transaction."""
        self.transact(size="50", low="1", dark="on")
        running = self.start()
        self.write(running, size="6O", low="2", dark=None)
        self.write(running, size="6o")
        found = [running.current, Child(lambda: running.current).result(), self.start().current]
        self.assertEqual(found, [Plain(size=50, low=1, dark=True)] * 3)

    def test_mistyped_key_that_a_transaction_has_created(self) -> None:
        """The changes of existing keys do not apply beside its fallback."""
        self.transact(low="1")
        self.transact(size="5O", low="2")
        self.assertEqual(self.start(fallback=Plain(size=7)).current, Plain(size=7, low=1))

    def test_valid_transaction_after_a_typo(self) -> None:
        """It applies as a whole, even if it needs the mistyped key's last value."""
        self.transact(high="20", low="1", dark="off")
        self.transact(high="2O")
        self.transact(low="15", dark="on")
        self.assertEqual(self.start().current, Plain(high=20, low=15, dark=True))

    def test_no_error_with_a_fallback(self) -> None:
        """A worker that would start with the fallback's value is no reason for an error."""
        running, checks = self.start(fallback=Plain()), self.count_checks()
        self.write(running, size="5O")
        self.cluster.wait_for(lambda: len(checks) > 1)
        self.assertEqual(self.errors, [])

    def test_error_after_a_delete(self) -> None:
        """After a compaction, a new worker can also fail because a default is invalid beside a stored value."""
        running, checks = self.start(), self.count_checks()
        self.write(running, low="15", high="20")
        self.write(running, high=None)
        self.cluster.wait_for(lambda: len(checks) > 1)
        self.assertEqual(self.errors, [])
        self.compact()
        self.cluster.wait_for(lambda: bool(self.errors))
        self.assertIn("'s/low'", self.problem(self.start()))

    def test_check_without_a_replay(self) -> None:
        """While its last valid revision can be read, a running worker only reads that."""
        running, checks = self.start(), self.count_checks()
        for value in ("50", "5O", "5o"):
            self.write(running, size=value)
        first = len(checks)
        self.cluster.wait_for(lambda: len(checks) > first + 1)
        queries = [each.request.query for each in list(self.cluster.seen) if each.line in (RANGE, WATCH)]
        self.assertEqual({query.get("revision") for query in queries[2:]}, {"1"})

    def test_no_error_if_a_part_of_the_history_suffices(self) -> None:
        """A new worker needs only a valid value of each key, and no revision at which all were valid."""
        self.transact(size="50", low="1")
        running, checks = self.start(), self.count_checks()
        self.write(running, size="5O")
        self.write(running, low="x")
        self.write(running, size="60")
        self.run_call(lambda: self.client.compact(2))
        first = len(checks)
        self.cluster.wait_for(lambda: len(checks) > first + 1)
        self.assertEqual(self.errors, [])
        self.assertEqual(self.start().current, Plain(size=60, low=1))

    def test_key_that_a_validator_refuses(self) -> None:
        """Each key of its transaction has the validator's text as its reason."""

        def check(settings: Any) -> None:
            if settings.field37 > 5:
                raise ValueError("too large")

        names = [f"field{number}" for number in range(60)]
        model = make_dataclass("S", [(name, int, 0) for name in names], namespace={"__post_init__": check})
        self.transact(**dict.fromkeys(names, "9"))
        with self.client.settings("s/", model, start_within=None) as settings:
            self.assertEqual(settings.ignored, dict.fromkeys(names, "ValueError: too large"))

    def test_builds_at_the_start(self) -> None:
        """Their number does not depend on that of the fields, if these were written before the typo."""
        builds, build = [], SettingsModel.build
        self.patch(SettingsModel, "build", lambda *given: builds.append(None) or build(*given))
        self.patch(settings_program.SettingsProgram, "_check_new_workers", mock.AsyncMock())
        counts = []
        for size in (5, 60):
            names = [f"field{number}" for number in range(size)]
            for name in ["typo", *names]:
                self.store(f"s/{name}", "1")
            self.transact(typo="0s")
            plain = make_dataclass("S", [(name, int, 0) for name in ["typo", *names]])
            for model in (plain, pydantic.create_model("S", **dict.fromkeys(["typo", *names], (int, 0)))):
                builds.clear()
                with self.client.settings("s/", model, start_within=None) as settings:
                    self.assertEqual(set(vars(settings.current).values()), {1})
                counts.append(len(builds))
        self.assertEqual(counts, counts[:1] * 4)

    def test_dependent_value(self) -> None:
        """A value that needs the mistyped key's last one stays."""
        for key, value in ("low", "3"), ("high", "20"), ("low", "15"), ("high", "2O"):
            self.store(f"s/{key}", value)
        self.assertEqual(self.start().current, Plain(low=15, high=20))

    def test_long_history(self) -> None:
        """The search in the history has no limit."""
        for value in ("50", *["5O"] * 101):
            self.store("s/size", value)
        self.assertEqual(self.start().current.size, 50)

    def test_fallback_of_a_field(self) -> None:
        """Only the field without a valid value has the fallback's, unless that breaks a rule of the class."""
        self.store("s/low", "5")
        self.store("s/high", "2O")
        for model in (Plain, Model):
            settings = self.start_of(self.client.settings("s/", model, fallback=model(high=7, size=1)))
            self.assertEqual(settings.current, model(low=5, high=7))
            invalid = self.start_of(self.client.settings("s/", model, fallback=model(high=4)))
            self.assertIn("the fallback's value is invalid", self.problem(invalid))

    def test_fallback_with_a_secret(self) -> None:
        """The fallback's field is taken as it is, also under an alias."""
        model = pydantic.create_model("S", key=(pydantic.SecretBytes, pydantic.Field(b"", alias="K", max_length=3)))
        self.store("s/K", "too long")
        settings = self.start_of(self.client.settings("s/", model, fallback=model(K=b"abc")))
        self.assertEqual(settings.current.key.get_secret_value(), b"abc")

    def test_missed_value(self) -> None:
        """A worker that loads again takes the valid value that it has missed before a typo."""
        settings = self.start()
        settings.close()
        self.store("s/size", "50")
        self.store("s/size", "5O")
        self.assertEqual(settings.start().current.size, 50)

    def test_child_of_a_refused_parent(self) -> None:
        """A child does not serve the copy that its parent may not."""
        self.store("s/size", "50")
        settings = self.start()
        self.refuse_for_a_minute()
        self.cluster.wait_for(lambda: bool(self.problem(settings)))
        self.patch(cache_program, "_REFUSED_SECONDS", 600)
        self.assertIn("no role", Child(lambda: self.problem(settings)).result())

    def test_child_without_a_copy(self) -> None:
        """A child does not take its parent's lack of a copy for an empty one."""
        self.refuse(RANGE, errors.Forbidden("no role"))
        settings = self.start()
        self.assertIn("no copy", Child(lambda: self.problem(settings)).result())


class MinuteTests(ClientTestCase):
    """A cache on a virtual clock."""

    def setUp(self) -> None:
        super().setUp()
        starting = self.client.cache("a/").start()
        self.treq.last.answer(200, {"kvs": [], "count": 0, "continue": None, "revision": 3})
        self.answer_for(1, self.serve)
        self.cache = self.successResultOf(starting)

    def answer_for(self, seconds: int, answer: Any) -> None:
        for _ in range(seconds * 4):
            while pending := [sent for sent in self.treq.sent if not sent.responding.called]:
                answer(pending[0])
            self.clock.advance(0.25)

    def serve(self, sent: Any) -> None:
        """Give a watch two messages, and then silence."""
        if "/status" in sent.url:
            self.refuse(sent)
            return
        response = FakeResponse(200, {"Content-Type": "text/event-stream"}, None)
        sent.responding.callback(response)
        response.protocol.dataReceived(b'event: progress\ndata: {"revision": 3}\n\n' * 2)

    def refuse(self, sent: Any) -> None:
        sent.refuse(403, "forbidden")

    def test_refusals(self) -> None:
        """Reads fail after a minute of refusals, and not earlier. A success begins another minute."""
        for _ in range(2):
            self.answer_for(60, self.refuse)
            self.assertEqual(len(self.cache), 0)
            self.answer_for(15, self.refuse)
            self.assertIn("refused", str(self.assertRaises(StaleCache, len, self.cache)))
            self.answer_for(10, self.serve)

    def test_outage(self) -> None:
        """It serves through a long outage, also after a short refusal."""
        self.answer_for(10, self.refuse)
        self.answer_for(120, lambda sent: sent.refuse(503, "no_leader"))
        self.assertEqual(len(self.cache), 0)

    def test_stale_copy_in_an_outage(self) -> None:
        """A node's stale copy serves too, although each attempt to replace it fails."""
        starting = self.client.cache("b/", start_within=2).start()
        self.clock.advance(1)
        self.treq.last.answer(200, {"kvs": [], "count": 0, "continue": None, "revision": 3})
        self.answer_for(90, lambda sent: sent.refuse(503, "no_leader"))
        self.assertEqual(len(self.successResultOf(starting)), 0)

    def test_certificate(self) -> None:
        """A refused certificate counts as a refusal, although a watch that had a stream would retry for ever."""

        async def refuse(*_: object) -> None:
            raise ExchangeFailed("certificate expired", maybe_received=False, is_refusal=True)

        self.patch(self.client._runner.runtime, "open", refuse)
        self.clock.pump([0.25] * 400)
        self.assertIn("certificate expired", str(self.assertRaises(StaleCache, len, self.cache)))


in_all_flavours(globals(), StartTests, TypoTests)
