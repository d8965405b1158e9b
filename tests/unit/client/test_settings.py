"""``settings``: its life in all flavours, the meanings of values, and which writes apply."""

import json
import math
import os
import secrets
import traceback
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Literal, Optional
from unittest import mock
from urllib.parse import parse_qsl

import pydantic
from hypothesis import given
from hypothesis import strategies as st
from pydantic_settings import BaseSettings
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import ClientClosed, Event, Put, Record, StaleCache
from raftkv.client.operations.answers import Answer
from raftkv.client.recipes.cache_program import Reads
from raftkv.client.recipes.settings_models import InvalidValue, SettingsModel
from raftkv.client.recipes.settings_program import SettingsProgram
from raftkv.client.sending.reporting import Reporter
from raftkv.client.sending.runtime import Flag
from raftkv.client.validation import LATEST
from raftkv.kvstore import commands
from tests import marks
from tests.support.property_tests import seeded
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import AsyncioDriver, BlockingDriver, in_all_flavours
from tests.unit.client.forking import Child
from tests.unit.client.settings_case import Model, Plain, SettingsTestCase, check

INVALID = object()
SEE_IGNORED = "is invalid; the attribute 'ignored' of the settings has the reason"


class LifeTests(SettingsTestCase):
    """Settings that follow a cluster."""

    def test_changes(self) -> None:
        """The settings follow writes, transactions and deletes."""
        self.store("s/size", "50")
        settings = self.start()
        self.assertEqual((settings.current, settings.is_current), (Plain(size=50), True))
        self.write(settings, size=None, dark="on")
        self.assertEqual(settings.current, Plain(dark=True))
        self.write(settings, size="5O", dark="off")
        self.assertEqual((settings.current, set(settings.ignored)), (Plain(dark=True), {"size", "dark"}))

    def test_value_from_a_file(self) -> None:
        """The field gets the text alone, and the store keeps all bytes."""
        settings = self.start()
        self.write(settings, user="\ufeffann\r\n", password="x\n")
        self.assertEqual(settings.current, Plain(user="ann", password="x"))
        self.assertEqual(self.run_call(lambda: self.client.get("s/user")), "\ufeffann\r\n")

    def test_read(self) -> None:
        """A read sends no request, and returns the same object until a value changes."""
        settings = self.start()
        self.write(settings, size="50")
        first, requests = settings.current, len(self.cluster.seen)
        self.assertIs(settings.current, first)
        self.assertEqual(len(self.cluster.seen), requests)
        self.write(settings, size="50", other="1")
        self.write(settings, size="many")
        self.assertIs(settings.current, first)

    def test_warning_without_a_read(self) -> None:
        """An invalid value is logged when it arrives, and does not prevent the start of another worker."""
        self.store("s/size", "50")
        running = self.start()
        self.store("s/size", "5O")
        self.cluster.wait_for(lambda: bool(self.warnings))
        self.assertEqual((running.current.size, self.start().current.size), (50, 50))
        self.assertEqual(self.warnings, [f"the setting 's/size' is ignored: its value {SEE_IGNORED}"] * 2)
        self.assertEqual(json.dumps(running.ignored), """{"size": "size: found '5O', expected int"}""")

    def test_block(self) -> None:
        """The settings can be read only while they run, and can be started again."""
        settings = self.client.settings("s/", Plain)
        for _ in range(2):
            error = self.assertRaises(errors.Conflict, getattr, settings, "current")
            self.assertIn("use 'with', or start() first", str(error))
            self.assertIs(self.enter(settings), settings)
            self.assertEqual(settings.current, Plain())
            self.leave(settings)
            self.assertFalse(settings.is_current)

    def test_outage_at_the_start(self) -> None:
        """The fallback applies until the cluster responds. Its first copy then counts as that of a new worker."""
        self.run_call(lambda: self.client.transaction(success=[Put("s/size", "5O"), Put("s/dark", "on")]))
        self.store("s/low", "1")
        self.refuse("GET /v1/kv", errors.NoLeader())
        settings = self.start(start_within=0.05, fallback=Plain())
        self.assertEqual((settings.current, settings.is_current), (Plain(), False))
        self.assertIn("the settings cache of 's/' starts with its fallback", self.warnings[0])
        self.cluster.before.clear()
        self.run_call(lambda: settings.wait_for(1))
        self.assertEqual(settings.current, Plain(low=1))

    def test_read_during_the_start(self) -> None:
        """A read during the start has the fallback, and fails without one."""
        self.refuse("GET /v1/kv", errors.NoLeader())
        options = {"start_within": 60, "fallback": Plain(size=1)}, {"start_within": 60}, {"start_within": None}
        lenient, patient, strict = all_three = [self.client.settings("s/", Plain, **each) for each in options]
        starts = []
        for settings in all_three:
            starts.append(self.driver.start(settings.start))
            self.cluster.wait_for(lambda settings=settings: not settings._program._stop.is_set)
        self.assertEqual(lenient.current, Plain(size=1))
        self.assertRaises(StaleCache, getattr, patient, "current")
        self.assertRaises(errors.Conflict, getattr, strict, "current")
        self.cluster.before.clear()
        for start in starts:
            self.run_call(start.result(GUARD_SECONDS).close)

    def test_start_that_needs_the_cluster(self) -> None:
        """With ``start_within=None``, the start fails instead."""
        self.refuse("GET /v1/kv", errors.NoLeader())
        self.fails(errors.RequestTimeout, self.make(timeout=0.1).settings("s/", Plain, start_within=None).start)

    def test_reloaded(self) -> None:
        """After a compaction of the next changes, the settings catch up, and keep their last valid values."""
        settings = self.start()
        self.write(settings, size="50", dark="on")
        with self.cluster.changed:
            self.refuse("GET /v1/watch", errors.NoLeader())
            self.cluster.break_streams()
        self.cluster.wait_for(lambda: not self.cluster._streaming)
        self.cluster.apply(commands.put(b"s/size", b"5O"), commands.delete(b"s/dark"), commands.put(b"s/low", b"1"))
        self.run_call(lambda: self.client.compact(4))
        self.cluster.before.clear()
        self.run_call(lambda: settings.wait_for(4))
        self.assertEqual(self.client.counters.refilled_caches, 1)
        self.assertEqual(settings.current, Plain(size=50, low=1))


in_all_flavours(globals(), LifeTests)


class BlockingForkTests(SettingsTestCase):
    """Settings that were started before a fork."""

    driver_class: Any = BlockingDriver

    def resume(self, settings: Any) -> None:
        """Do what the flavour needs in a child."""

    def test_child(self) -> None:
        """A child follows changes, inherits the last valid values, and logs what it ignores."""
        settings = self.start()
        self.write(settings, size="50")
        self.write(settings, size="5O")

        def read() -> Any:
            self.driver = self.driver_class()
            self.warnings.clear()
            self.run_call(lambda: self.client.set("s/dark", "on"))
            self.resume(settings)
            first = settings.current
            self.write(settings, size="77")
            return first, settings.current, len(self.warnings)

        self.assertEqual(Child(read).result(), (Plain(size=50, dark=True), Plain(size=77, dark=True), 1))

    def test_child_in_an_outage(self) -> None:
        """A child that no node serves has its parent's values."""
        settings = self.start()
        self.write(settings, size="50")
        self.refuse("GET /v1/kv", errors.Forbidden("no role"))

        def read() -> Any:
            self.driver = self.driver_class()
            self.resume(settings)
            return settings.current.size, settings.is_current

        self.assertEqual(Child(read).result(), (50, False))


class AsyncioForkTests(BlockingForkTests):
    """With asyncio, a child has to start them. A read says so, instead of returning old values for ever."""

    driver_class = AsyncioDriver

    def resume(self, settings: Any) -> None:
        self.assertIn("await its start()", str(self.assertRaises(errors.Conflict, getattr, settings, "current")))
        self.run_call(settings.start)


class MeaningTests(SynchronousTestCase):
    """The value that a field of a dataclass gets."""

    def model(self, hint: Any) -> Any:
        return make_dataclass("Settings", [("x", hint, None)])

    def check(self, hint: Any, meanings: Mapping[str | bytes, Any], model: Any = None) -> None:
        build = SettingsModel(model or self.model(hint)).build
        for text, expected in meanings.items():
            values = {"x": text.encode() if isinstance(text, str) else text}
            if expected is INVALID:
                self.assertRaises(InvalidValue, build, values)
            else:
                self.assertEqual(repr(build(values).x), repr(expected), text)

    def test_type_statement(self) -> None:
        """An alias means its type, also within another type."""
        type Mode = Literal["a", "b"]
        type Modes = list[Mode] | None
        self.check(Mode, {"a": "a", "c": INVALID})
        self.check(Modes, {'["b"]': ["b"], "null": None, '["c"]': INVALID})

    def test_text(self) -> None:
        """Quotes are optional, and what looks like another type stays text."""
        texts = ("hello", "1.10", "true", "null", "", " a ", '"', '1, "y": 2', "ü", "NaN", r'"\ud800"')
        self.check(str, {'"hello"': "hello", '"1"': "1", b"\xff": INVALID, **{text: text for text in texts}})

    def test_line_end(self) -> None:
        """A single line means its text without the line end."""
        self.check(str, {"a\n": "a", "a\r\n": "a", "a\r": "a", " a \n": " a ", "1.10\n": "1.10"})
        self.check(Literal["a"], {"a\n": "a"})

    def test_intended_line_ends(self) -> None:
        """Several lines, a lone line end and a quoted one stay."""
        self.check(str, {text: text for text in ("a\nb\n", "a\r\nb\r\n", "a\n\n", "\na", "\n", "\r\n", "a\f")})
        self.check(str, {'"a\\n"': "a\n", '"a\\n"\n': "a\n"})

    def test_byte_order_mark(self) -> None:
        """A leading byte order mark is ignored for each type, and any other one stays."""
        self.check(str, {"\ufeffa\nb\n": "a\nb\n", '\ufeff"a"': "a", "a\ufeff": "a\ufeff", '"\ufeffa"': "\ufeffa"})
        self.check(bool, {"\ufeffon\r\n": True})
        self.check(list[int], {"\ufeff[\r\n1\r\n]\r\n": [1]})

    def test_tuples(self) -> None:
        """A tuple of any length is stored as a list."""
        self.check(tuple[float, ...], {"[1, 2.5]": (1.0, 2.5), "[]": (), '[1, "a"]': INVALID})
        self.check(tuple[str, ...] | None, {'["a"]': ("a",), "null": None, "ab": INVALID, '{"a": 1}': INVALID})
        self.check(dict[str, tuple[tuple[int, ...], ...]], {'{"a": [[1], []]}': {"a": ((1,), ())}})
        self.check(tuple, {'[1, "a"]': (1, "a")})

    def test_booleans(self) -> None:
        """Four pairs of words are booleans, in any case."""
        self.check(bool, dict.fromkeys(("true", "True", "ON", "yes\n", "1", '"on"'), True))
        self.check(bool, dict.fromkeys(("false", "FALSE", "Off", "no", "0"), False))
        self.check(bool, dict.fromkeys(("", "2", "null", "of"), INVALID))

    def test_numbers(self) -> None:
        """A number is JSON, and no word is one."""
        self.check(int, {"1": 1, "-50\n": -50, **dict.fromkeys(("5O", "1.5", "", "off", "[" * 100_000), INVALID)})
        self.check(float, {"1": 1.0, "1e3": 1000.0, "1,5": INVALID})

    def test_other_spellings(self) -> None:
        """A number can also have YAML's spelling, which stays as it is in a text."""
        self.check(float, {".25": 0.25, "-.5\n": -0.5, "5.": 5.0, "+3": 3.0, "0x1F": 31.0, ".": INVALID})
        self.check(int, {"+3": 3, "0x1F": 31, ".5": INVALID})
        self.check(str, {".25": ".25", "+49": "+49"})

    def test_unions(self) -> None:
        """The first meaning that fits any member applies."""
        self.check(str | None, {"null": None, '"null"': "null", "5": "5"})
        self.check(Optional[bool], {"null": None, "off": False})  # noqa: UP045
        self.check(str | int, {"5": 5, "five": "five"})
        self.check(bool | str, {"true": True, "on": "on"})

    def test_literals(self) -> None:
        """Only the listed values fit."""
        self.check(Literal["a", "1", 2], {"a": "a", "1": "1", "2": 2, "b": INVALID})

    def test_containers(self) -> None:
        """Each item has to fit."""
        self.check(list[float], {"[1, 2.5]": [1.0, 2.5], "[]": [], '[1, "a"]': INVALID, "1": INVALID})
        self.check(dict[str, list[int]], {'{"a": [1]}': {"a": [1]}, '{"a": [null]}': INVALID, "[]": INVALID})
        self.check(list, {'[1, "a"]': [1, "a"]})
        self.check(Any, {"{}": {}, "text": "text"})


class DataclassAliasTests(SynchronousTestCase):
    def test_reason(self) -> None:
        """The error for a wrong value shows what the alias stands for."""
        type Mode = Literal["a", "b"]
        build = SettingsModel(make_dataclass("Settings", [("x", Mode, "a")])).build
        self.assertIn("Literal['a', 'b']", str(self.assertRaises(InvalidValue, build, {"x": b"c"})))

    def test_annotated(self) -> None:
        """An alias with constraints is refused, since only pydantic would check them."""
        type Port = Annotated[int, pydantic.Field(ge=1)]
        error = self.assertRaises(TypeError, SettingsModel, make_dataclass("Settings", [("x", Port, 1)]))
        self.assertIn("use a model of pydantic", str(error))

    def test_recursive(self) -> None:
        """A dataclass cannot have an alias that contains itself."""
        type Tree = list[Tree] | int
        error = self.assertRaises(TypeError, SettingsModel, make_dataclass("Settings", [("x", Tree, 0)]))
        self.assertRegex(str(error), r"^Settings\.x: found .*Tree, expected")


class PydanticMeaningTests(MeaningTests):
    """The same for a model of pydantic."""

    def model(self, hint: Any, **config: Any) -> Any:
        return pydantic.create_model("Settings", x=(hint, None), __config__=config)

    def test_own_rules(self) -> None:
        """pydantic decides what fits, also for its further types."""
        self.check(int, {"true": 1})
        self.check(Decimal, {'"1.10"': Decimal("1.10")})
        self.check(set[int], {"[1, 1]": {1}})

    def test_quotes(self) -> None:
        """The quotes of a text do not help it past a constraint."""
        self.check(pydantic.constr(min_length=3), {"abc": "abc", '"ab"': INVALID})

    def test_reason(self) -> None:
        """The reason is about the meaning that has the field's type."""
        for hint, value, reason in [
            (list[int], b"[1, null]", "x: 1: Input should be a valid integer"),
            (pydantic.conint(le=5, strict=True), b"6", "x: Input should be less than or equal to 5"),
            (pydantic.constr(min_length=3), b"12", "x: String should have at least 3 characters"),
        ]:
            build = SettingsModel(self.model(hint)).build
            self.assertEqual(str(self.assertRaises(InvalidValue, build, {"x": value})), reason)

    def test_aliases(self) -> None:
        """An alias is the key, and the name only if the model allows it."""
        choices = pydantic.AliasChoices("c", pydantic.AliasPath("d", 0))
        fields: Any = {
            "a": (str, pydantic.Field("", alias="A")),
            "b": (int, pydantic.Field(0, validation_alias=choices)),
        }
        model = SettingsModel(pydantic.create_model("Settings", **fields))
        self.assertEqual(model.keys, {"A", "c", "d"})
        self.assertEqual(model.build({"A": b"1.10", "d": b"[5]"}).model_dump(), {"a": "1.10", "b": 5})
        by_name = pydantic.create_model("Settings", **fields, __config__={"validate_by_name": True})
        self.assertEqual(SettingsModel(by_name).keys, {"A", "a", "b", "c", "d"})


class StrictMeaningTests(MeaningTests):
    """The same for a strict model."""

    def model(self, hint: Any) -> Any:
        return pydantic.create_model("Settings", x=(hint, None), __config__={"strict": True})

    def test_own_rules(self) -> None:
        """A date needs no quotes, and a boolean is no number."""
        self.check(date, {"2030-01-02": date(2030, 1, 2)})
        self.check(int, {"true": INVALID})


class ClassTests(SettingsTestCase):
    """The classes that ``settings`` refuses at the call."""

    driver_class = BlockingDriver

    def refusal(self, model: Any) -> str:
        return str(self.assertRaises(TypeError, self.client.settings, "s/", model))

    def test_no_default(self) -> None:
        """Each field needs a default."""
        for model in (make_dataclass("S", [("x", int)]), pydantic.create_model("S", x=(int, ...))):
            self.assertEqual(self.refusal(model), "S.x: needs a default, which applies while its key is missing")
        self.refusal(make_dataclass("S", [("x", InitVar[int])]))

    def test_other_types(self) -> None:
        """A dataclass with a type that JSON lacks gets the advice to use pydantic."""
        tuples = tuple[int], tuple[int, str], tuple[date, ...]
        for hint in (date, set[str], *tuples, dict[int, str], list[date], date | None, Plain, Literal[b""]):
            self.assertRegex(self.refusal(make_dataclass("S", [("x", hint, None)])), r"^S\.x: .* pydantic$")

    def test_no_class(self) -> None:
        """An instance or another class is refused."""
        for model in (Plain(), Model(), dict, None):
            self.assertIn("expected a dataclass or a model of pydantic 2", self.refusal(model))

    def test_factory_runs_once(self) -> None:
        """A random default outlasts changes, also in validators. Instances have their class, and share no list."""

        @dataclass
        class Signed:
            size: int = 0
            secret: str = field(default_factory=secrets.token_hex)
            seen: list[str] = field(default_factory=lambda: ["first"])

            def __post_init__(self) -> None:
                self.seen.append(self.secret)

        class SignedModel(pydantic.BaseModel):
            size: int = 0
            secret: str = pydantic.Field(default_factory=secrets.token_hex)
            seen: list[str] = pydantic.Field(default_factory=lambda: ["first"])

            def model_post_init(self, _: object) -> None:
                self.seen.append(self.secret)

        for model in (Signed, SignedModel):
            build = SettingsModel(model).build
            first, second = build({}), build({"size": b"1"})
            self.assertEqual(second, model(size=1, secret=first.secret))
            self.assertEqual(build({"secret": b"stored"}).secret, "stored")
            self.assertNotEqual(model().secret, first.secret)

    def test_computed_field(self) -> None:
        """A factory is a default, and a field that the constructor does not take is no key."""
        model = make_dataclass("S", [("x", list, field(default_factory=list)), ("y", date, field(init=False))])
        self.assertEqual(SettingsModel(model).keys, {"x"})


class Shop(BaseSettings, env_prefix="SHOP_"):
    password: str
    host: str
    size: int = 20
    ports: tuple[int, ...] = ()
    salt: str = pydantic.Field(default_factory=secrets.token_hex)

    @pydantic.field_validator("host")
    @classmethod
    def checked(cls, host: str) -> str:
        if "@" in host:
            raise ValueError(f"{host} is no host")
        return host


class EnvironmentTests(SettingsTestCase):
    """A ``BaseSettings`` whose required fields come from the environment."""

    driver_class = BlockingDriver

    def setUp(self) -> None:
        super().setUp()
        self.enterContext(mock.patch.dict(os.environ, SHOP_PASSWORD="hunter2", SHOP_HOST="db"))

    def refusal(self) -> str:
        """Return the error's text, after checking that nothing attached to it has the password."""
        error = self.assertRaises(TypeError, self.client.settings, "s/", Shop)
        self.assertNotIn("hunter2", "".join(traceback.format_exception(error)))
        self.assertIsNone(error.__context__)
        return str(error)

    def test_stored_value(self) -> None:
        """A stored value overrides the environment until it is deleted."""
        with self.client.settings("s/", Shop, start_within=60) as settings:
            self.assertEqual(settings.current.host, "db")
            self.write(settings, host="1.10")
            self.assertEqual(settings.current.host, "1.10")
            self.write(settings, host=None)
            self.assertEqual(settings.current.host, "db")

    def test_missing_variable(self) -> None:
        """The error names the field without a value, and not the first required one."""
        del os.environ["SHOP_HOST"]
        self.assertRegex(self.refusal(), r"^Shop\.host: needs a value in the environment or a default")

    def test_invalid_variable(self) -> None:
        """The error names the invalid field, without the validator's text."""
        os.environ["SHOP_HOST"] = "ann:hunter2@db"
        self.assertEqual(
            self.refusal(), "Shop.host: invalid in this environment (value_error); call Shop() for details"
        )

    def test_malformed_variable(self) -> None:
        """The error names the field whose variable pydantic-settings cannot parse, and quotes no value."""
        os.environ["SHOP_PORTS"] = "hunter2"
        self.assertEqual(
            self.refusal(), "Shop.ports: invalid in this environment (value_error); call Shop() for details"
        )

    def test_incomplete_entry(self) -> None:
        """The error names the field that an entry of a dict lacks, but not the entry's key."""

        class User(pydantic.BaseModel):
            name: str

        class WithTokens(Shop):
            tokens: dict[str, User]

        os.environ["SHOP_TOKENS"] = '{"hunter2": {}}'
        error = self.assertRaises(TypeError, self.client.settings, "s/", WithTokens)
        self.assertRegex(str(error), r"^WithTokens\.tokens\.\*\.name: needs a value")

    def test_sources(self) -> None:
        """A class is refused unless the stored values are its first source."""

        class Chosen(Shop):
            @classmethod
            def settings_customise_sources(cls, settings_cls: Any, **sources: Any) -> Any:
                return tuple(sources[f"{name}_settings"] for name in names)

        for names in (["env"], ["env", "init"], []):
            error = self.assertRaises(TypeError, self.client.settings, "s/", Chosen)
            self.assertIn("return init_settings first", str(error), names)
        names = ["init", "env"]
        self.assertEqual(SettingsModel(Chosen).build({"host": b"stored"}).host, "stored")

    def test_built_again(self) -> None:
        """Each change reads the file again, but calls no factory. An unknown name there blocks the change."""
        path = Path(self.mktemp()).resolve()

        class WithFile(Shop, env_file=path):
            pass

        with self.client.settings("s/", WithFile, start_within=60) as settings:
            first = settings.current
            path.write_text("SHOP_SIZE=30\n")
            self.write(settings, host="a")
            self.assertEqual(settings.current.size, 30)
            self.assertEqual(settings.current.salt, first.salt)
            path.write_text("SHOP_OTHER=1\n")
            self.write(settings, host="b")
            self.assertEqual(settings.current.host, "a")
            self.assertIn("shop_other", settings.ignored["host"])


class History:
    """The keys of a cluster at each revision that is not compacted. It is the runner of workers without a network.

    :ivar requests: the query of each request.
    :ivar before_request: called before a request is served.
    :ivar lag: the number of polls that do not have the next revision yet.
    """

    def __init__(self) -> None:
        self.revisions: list[dict[str, Record]] = [{}]
        self.events: list[list[Event]] = [[]]
        self.compact_revision = self.lag = 0
        self.requests: list[dict[str, str]] = []
        self.before_request: Callable[[], object] = lambda: None

    @property
    def revision(self) -> int:
        return len(self.revisions) - 1

    def write(self, **values: str | bytes | None) -> list[Event]:
        """Store one transaction, and return its events."""
        revision, records, events = self.revision + 1, dict(self.revisions[-1]), []
        for name, text in values.items():
            key, record = f"s/{name}", None
            if text is not None:
                value = text.encode() if isinstance(text, str) else text
                records[key] = record = Record(
                    key=key, value=value, create_revision=1, mod_revision=revision, version=1
                )
            elif records.pop(key, None) is None:
                continue
            kind: Any = "put" if record else "delete"
            events.append(Event(type=kind, key=key, revision=revision, record=record, previous=None, is_last=True))
        self.revisions.append(records)
        self.events.append(events)
        return events

    async def call(self, operation: Any, **_: Any) -> Any:
        """Serve a range, or a poll with at most three revisions."""
        self.requests.append(query := dict(parse_qsl(operation.target.partition("?")[2])))
        self.before_request()
        first = int(query.get("from_revision") or query.get("revision", 0)) or self.revision
        if first < self.compact_revision:
            raise errors.Compacted(self.compact_revision)
        body: dict[str, Any]
        if "poll" in query:
            last = min(first - 1 if self.lag else first + 2, self.revision)
            self.lag = max(0, self.lag - 1)
            events = chain.from_iterable(self.events[first : last + 1])
            changes = [{"type": each.type, "kv": _wire(each.key, each.revision, each.record)} for each in events]
            body = {"events": changes, "revision": last}
        elif first > self.revision:
            raise errors.FutureRevision(self.revision)
        else:
            records = [_wire(key, each.mod_revision, each) for key, each in sorted(self.revisions[first].items())]
            body = {"kvs": records, "count": len(records), "revision": first}
        return operation.interpret(Answer(status=200, headers={}, body=json.dumps(body).encode()))


def _wire(key: str, revision: int, record: Record | None) -> dict[str, Any]:
    rest = {"value_base64": b64encode(record.value).decode(), "create_revision": 1, "version": 1} if record else {}
    return {"key": key, "mod_revision": revision, **rest}


class Worker:
    """The settings of one process, which get their records from a :class:`History`.

    :ivar turns: how often it has let other tasks run, which is also the time.
    :ivar reasons: that it has given for a late copy.
    """

    def __init__(self, model: Any) -> None:
        self.lines: list[str] = []
        self.reasons: list[str] = []
        self.turns = 0
        self.stop = Flag()
        self.runner: Any = SimpleNamespace(
            reporter=Reporter(lambda message, is_warning, **fields: self.lines.append(message.format(**fields))),
            runtime=SimpleNamespace(now=lambda: self.turns, next_turn=self._next_turn),
            core=SimpleNamespace(policy=SimpleNamespace(retry_seconds=lambda timeout: 1)),
        )
        self.program = SettingsProgram(self.runner, "s/", model, start_within=None)

    async def _next_turn(self) -> None:
        self.turns += 1

    def load(self, history: History, deadline: float = math.inf) -> Worker:
        """Read a copy."""
        self.runner.call = history.call
        reads = Reads(LATEST, self.stop, deadline, explain=self.reasons.append)
        try:
            self.program._read_copy(reads).send(None)
        except StopIteration as end:
            self.program._before_copy(end.value.derived)
        return self

    @property
    def lacking(self) -> frozenset[str]:
        return self.program._state.lacking

    @property
    def changed(self) -> dict[str, Any]:
        """The fields that differ from their defaults."""
        return {key: value for key, value in vars(self.program._state.current).items() if value != vars(Plain())[key]}

    @property
    def ignored(self) -> Mapping[str, str]:
        return self.program._state.ignored


class WriteTests(SynchronousTestCase):
    """Which writes a running worker and a new one apply to a dataclass."""

    model: Any = Plain

    def setUp(self) -> None:
        self.history = History()
        self.running, self.behind = self.new(), self.new()

    def new(self) -> Worker:
        return Worker(self.model).load(self.history)

    def compact(self) -> None:
        self.history.compact_revision = self.history.revision

    def write(self, **values: str | bytes | None) -> None:
        self.running.program._before_events(self.history.write(**values))

    def test_invalid_value(self) -> None:
        """A running worker keeps the field's last value, a new one without history lacks it, and other writes apply."""
        for invalid in ("5O", "13", b"\xff"):
            self.write(size="50")
            self.write(size=invalid)
            self.write(dark="on")
            self.assertEqual(self.running.changed, {"size": 50, "dark": True})
            self.compact()
            self.assertEqual(self.new().changed, {"dark": True})
            self.assertEqual(self.new().lacking, {"size"})
            self.assertEqual([list(each.ignored) for each in (self.running, self.new())], [["size"]] * 2)

    def test_events_that_arrive_together(self) -> None:
        """A valid value is the last one even if the invalid one arrives with it."""
        self.running.program._before_events(self.history.write(size="50") + self.history.write(size="5O"))
        self.assertEqual(self.running.changed, {"size": 50})

    def test_log(self) -> None:
        """Each invalid value is logged once, without the value or the validator's text, which ``ignored`` has."""
        for value in ("secret", "secret", "other"):
            self.write(password=value)
            self.write(size=str(len(value)))
        self.running.load(self.history)
        self.assertEqual(self.running.lines, [f"the setting 's/password' is ignored: its value {SEE_IGNORED}"] * 2)
        self.assertEqual(self.running.ignored, {"password": "KeyError: 'only one of  and other'"})

    def test_transaction(self) -> None:
        """A worker takes all values of a transaction or none. A new one lacks the keys that it has created."""
        self.write(size="5O", dark="on")
        self.write(high="20")
        self.running.load(self.history)
        self.assertEqual(self.running.changed, {"high": 20})
        self.assertIn("size: ", self.running.ignored["dark"])
        self.assertIn(f"the setting 's/dark' is ignored: its transaction {SEE_IGNORED}", self.running.lines)
        self.assertEqual(self.new().changed, {"high": 20})
        self.assertEqual(self.new().lacking, {"size", "dark"})
        self.write(size="50")
        self.assertEqual((self.running.changed, self.running.ignored), ({"high": 20, "dark": True, "size": 50}, {}))

    def test_later_write(self) -> None:
        """A refused value applies when a later write makes it valid, also beside mistyped values."""
        self.write(size="5O")
        self.write(dark="of")
        self.write(low="15")
        self.assertEqual(self.running.changed, {})
        self.write(high="20")
        self.assertEqual([self.running.changed, self.new().changed], [{"low": 15, "high": 20}] * 2)

    def test_values_that_need_each_other(self) -> None:
        """Two writes that are valid only together apply beside a mistyped value."""
        self.write(user="ann")
        self.write(size="5O")
        self.write(password="x")
        self.assertEqual([self.running.changed, self.new().changed], [{"user": "ann", "password": "x"}] * 2)

    def test_conflict(self) -> None:
        """Of two values that exclude each other, a new worker takes the older one, like a running worker."""
        self.write(low="5")
        self.write(high="4")
        self.assertEqual([self.running.changed, self.new().changed], [{"low": 5}] * 2)

    def test_unknown_key(self) -> None:
        """An unknown key is logged once and listed while it exists. The rest of its transaction applies."""
        self.write(sise="50", dark="on")
        self.write(sise="60")
        self.assert_everywhere(dark=True)
        self.assertEqual(self.running.lines, ["the setting 's/sise' is ignored: there is no such field"])
        self.assertEqual(self.running.ignored, {"sise": "there is no such field"})
        self.write(sise=None)
        self.assertEqual(self.running.ignored, {})

    def test_delete(self) -> None:
        """A delete waits with the rest of its transaction, and no other delete does."""
        self.write(size="50", dark="on", low="1", high="9")
        self.write(low=None)
        self.write(size=None, dark="of")
        self.write(high=None)
        self.assert_everywhere(size=50, dark=True)
        self.write(dark="off")
        self.assert_everywhere()

    def assert_everywhere(self, **changed: Any) -> None:
        """Check a running worker, a new one, and one that has missed the writes since the last check."""
        self.assertEqual(self.running.changed, changed)
        for worker in (self.new(), self.behind.load(self.history)):
            self.assertEqual(worker.changed, changed)
            self.assertEqual(worker.lacking, set())

    def refuse_twice(self) -> None:
        """Mistype a key in a transaction, and then on its own."""
        self.write(size="50", low="1")
        self.write(size="6O", low="2")
        self.assert_everywhere(size=50, low=1)
        self.write(size="6o")

    def test_second_typo(self) -> None:
        """The rest of a transaction waits until its invalid key is corrected."""
        self.refuse_twice()
        self.assert_everywhere(size=50, low=1)
        self.assertIn("size: ", self.running.ignored["low"])
        self.write(size="13")  # which a validator refuses
        self.assert_everywhere(size=50, low=1)
        self.write(size="60")
        self.assert_everywhere(size=60, low=2)

    def test_second_typo_and_compaction(self) -> None:
        """A worker that loads again remembers the transaction, although the history has lost it."""
        self.refuse_twice()
        self.compact()
        self.assertEqual(self.behind.load(self.history).changed, {"size": 50, "low": 1})
        self.assertEqual(self.new().lacking, {"size"})

    def test_invalid_key_is_deleted(self) -> None:
        """That applies the rest of its transaction."""
        self.refuse_twice()
        self.write(size=None)
        self.assert_everywhere(low=2)

    def test_invalid_key_gets_its_old_value(self) -> None:
        """That is a correction too."""
        self.refuse_twice()
        self.write(size="50")
        self.assert_everywhere(size=50, low=2)

    def test_correction_in_a_refused_transaction(self) -> None:
        """The first transaction waits for the second one."""
        self.refuse_twice()
        self.write(size="60", dark="of")
        self.assertEqual([self.running.changed, self.new().changed], [{"size": 50, "low": 1}] * 2)
        self.write(dark="off")
        self.assert_everywhere(size=60, low=2)

    def test_other_key_is_written_again(self) -> None:
        """A later write of a waiting key applies, so that a typo blocks no emergency switch."""
        self.refuse_twice()
        self.write(low="3")
        self.assert_everywhere(size=50, low=3)

    def test_typo_after_the_correction(self) -> None:
        """A key that was corrected once delays its transaction no further."""
        self.write(size="50", low="1", dark="off")
        self.write(size="6O", low="x", dark="on")
        self.write(size="60")
        self.write(size="7O")
        self.write(low="2")
        self.assert_everywhere(size=60, low=2, dark=True)

    def test_delete_that_breaks_a_rule(self) -> None:
        """A default applies only when it is valid beside the other values."""
        self.write(low="15", high="20")
        self.write(high=None)
        self.assertEqual(self.running.changed, {"low": 15, "high": 20})
        self.assertEqual(self.running.lines, [f"the setting 's/high' is ignored: its default {SEE_IGNORED}"])
        self.write(low="5")
        self.assertEqual((self.running.changed, self.running.ignored), ({"low": 5}, {}))

    def test_typo_after_a_valid_transaction(self) -> None:
        """A new worker keeps a transaction whose values a later write or delete makes invalid together."""
        for typo in ("10", None):
            self.write(low="5", high="20", size="1")
            self.write(low="20", high="50", size="2")
            self.write(high=typo)
            self.assert_everywhere(low=20, high=50, size=2)
            self.assertEqual(list(self.new().ignored), ["high"])

    def test_key_that_is_created_and_deleted_again(self) -> None:
        """It has its default, and not its value from before the refused transaction that deleted it first."""
        self.write(size="1", dark="on")
        self.write(size=None, dark="of")
        self.write(size="2")
        self.write(size=None)
        self.assert_everywhere(dark=True)

    def test_missed_writes(self) -> None:
        """A worker that loads again also gets a valid value that a refused delete has removed."""
        self.write(high="20")
        self.write(low="15")
        self.write(high=None)
        self.assertEqual(self.behind.load(self.history).changed, {"low": 15, "high": 20})

    def test_first_revision(self) -> None:
        """A replay can begin with an invalid first write, which a later value must not make valid."""
        self.write(low="15")
        self.write(low="25")
        self.write(high="20")
        self.assertEqual(self.new().changed, {"high": 20})

    def test_requests(self) -> None:
        """Valid values take one request. A typo takes three."""
        self.write(size="50")
        for value, requests in ("60", 1), ("6O", 3):
            self.write(size=value)
            self.history.requests.clear()
            self.new()
            self.assertEqual(len(self.history.requests), requests)

    @marks.long
    def test_series_of_typos(self) -> None:
        """The distance doubles with each read of the range."""
        for value in ("50", *["5O"] * 500):
            self.write(size=value)
        self.history.requests.clear()
        self.assertEqual(self.new().changed, {"size": 50})
        self.assertEqual(sum("poll" not in each for each in self.history.requests), 11)

    def test_own_revision(self) -> None:
        """A worker that loads again replays only what it has missed."""
        for value in ("50", *["5O"] * 20):
            self.write(size=value)
        self.behind.load(self.history).turns = 0
        self.write(dark="on")
        self.assertEqual(self.behind.load(self.history).changed, {"size": 50, "dark": True})
        self.assertEqual(self.behind.turns, 1)

    def test_restored_cluster(self) -> None:
        """A worker does not apply the events of another history to its own values."""
        self.write(size="30")
        self.write(size="40")
        self.history = History()
        for value in ("50", "5O", "5o"):
            self.history.write(size=value)
        self.assertEqual(self.running.load(self.history).changed, {"size": 50})

    def test_partial_compaction(self) -> None:
        """The values at the oldest revision count, also if they are invalid together."""
        self.write(dark="of")
        self.write(size="50")
        self.compact()
        self.write(size="5O")
        self.assertEqual(self.new().changed, {"size": 50})
        self.assertEqual(self.new().lacking, {"dark"})

    def test_compacted_typo(self) -> None:
        """No later write is replayed, since none can give the key a value."""
        self.write(size="50")
        self.write(size="5O", dark="on")
        self.compact()
        self.write(low="1")
        new = self.new()
        self.assertEqual(new.changed, {"low": 1})
        self.assertEqual(new.turns, 0)

    def test_compaction_during_the_replay(self) -> None:
        """The worker begins again with the history that is left."""
        self.write(dark="on")
        self.write(dark="of")
        for value in "123456":
            self.write(low=value)
        self.write(low="x")
        self.history.requests.clear()
        self.history.before_request = lambda: setattr(self.history, "compact_revision", 7 * (len(requests) > 3))
        requests = self.history.requests
        new = self.new()
        self.assertEqual(new.changed, {"low": 6})
        self.assertEqual(new.lacking, {"dark"})

    def test_write_during_the_replay(self) -> None:
        """It is left to the watch, which begins after the revision of the copy."""
        self.write(size="50")
        self.write(size="5O")
        self.history.requests.clear()
        self.history.before_request = lambda: len(self.history.requests) > 1 and self.history.write(dark="on")
        self.assertEqual(self.new().changed, {"size": 50})

    def test_node_that_lags(self) -> None:
        """A poll without the next revision does not end the replay."""
        self.write(size="50")
        self.write(size="5O")
        self.write(dark="on")
        self.history.lag = 2
        self.assertEqual(self.new().changed, {"size": 50, "dark": True})

    def test_restore_during_the_replay(self) -> None:
        """The worker does not poll for ever for revisions that the cluster has lost."""
        self.write(size="50")
        self.write(size="5O")
        self.history.requests.clear()

        def restore() -> None:
            self.assertLess(len(self.history.requests), 10)
            if len(self.history.requests) == 2:
                del self.history.revisions[2:], self.history.events[2:]

        self.history.before_request = restore
        self.assertRaises(errors.FutureRevision, self.new)

    def test_end_of_a_replay(self) -> None:
        """A deadline or a stop ends it after the present transaction, and leaves the settings as they were."""
        for value in ("50", "5O", "5o", "6O"):
            self.write(size=value)
        self.assertRaises(errors.RequestTimeout, self.behind.load, self.history, deadline=1)
        self.assertEqual(self.behind.turns, 1)
        self.history.before_request = lambda: "poll" in self.history.requests[-1] and self.behind.stop.set()
        self.assertRaises(ClientClosed, self.behind.load, self.history)
        self.assertEqual(self.behind.turns, 2)
        self.assertEqual(self.behind.changed, {})

    def test_reason_for_a_replay(self) -> None:
        """It names a mistyped key without the rest of its transaction, or else the write that breaks a rule."""
        self.write(low="20", high="50", size="1")
        self.write(high="10")
        self.assertRegex(self.new().reasons[-1], "correct 's/high'$")
        self.write(high="50", size="5O", dark="on")
        self.assertEqual(set(self.new().reasons), {"an invalid value makes it replay the history; correct 's/size'"})

    @marks.long
    def test_any_history(self) -> None:
        """A new worker, and one that loads again, equal a running one while the history has valid values.

        They differ only in that they do not take the default of a key that exists.
        """
        numbers = st.sampled_from(["1", "5", "15", "20", "50", "13", "5O", b"\xff", None])
        transactions = st.dictionaries(
            st.sampled_from(["low", "high", "size", "unknown"]), numbers, min_size=1, max_size=3
        )
        steps = st.tuples(transactions, st.sampled_from(["", "", "", "reload", "compact"]))

        @seeded(60)
        @given(st.lists(steps, min_size=6, max_size=14))
        def run(history: list[tuple[dict[str, Any], str]]) -> None:
            self.setUp()
            valid_revision = 0
            for values, action in history:
                self.write(**values)
                expected = self.running.program._state
                if not expected.pending:
                    valid_revision = self.history.revision
                self.assert_equals_running(new := self.new())
                self.assertEqual(new.lacking, expected.pending.keys() - expected.accepted.keys())
                if action == "reload":
                    self.assert_equals_running(self.behind.load(self.history))
                elif action == "compact":
                    self.history.compact_revision = valid_revision

        run()

    def assert_equals_running(self, worker: Worker) -> None:
        self.assertEqual(worker.changed, self.running.changed)
        self.assertEqual(worker.ignored, self.running.ignored)
        self.assertEqual(worker.program._state.pending, self.running.program._state.pending)

    @marks.long
    def test_any_writes(self) -> None:
        """After any writes, the settings are valid, and if all stored values are valid together, it has those."""
        texts = st.sampled_from([None, None, "0", "1", "5", "13", "15", "20", "on", "5O", "", "null", "[]"])
        transactions = st.dictionaries(
            st.sampled_from([*vars(Plain()), "unknown"]), texts | st.binary(max_size=3), min_size=1, max_size=3
        )
        build = SettingsModel(self.model).build

        @seeded(120)
        @given(st.lists(st.tuples(transactions, st.booleans()), min_size=4, max_size=15))
        def run(steps: list[tuple[dict[str, Any], bool]]) -> None:
            self.setUp()
            for values, is_reloaded in steps:
                events = self.history.write(**values)
                if is_reloaded:
                    self.running.load(self.history)
                else:
                    self.running.program._before_events(events)
                stored = {
                    key[2:]: record.value for key, record in self.history.revisions[-1].items() if key != "s/unknown"
                }
                states = [worker.program._state for worker in (self.running, self.new())]
                for state in states:
                    check(state.current)
                    self.assertEqual(state.current, build(state.accepted))
                    differing = {key for key in vars(Plain()) if stored.get(key) != state.accepted.get(key)}
                    self.assertEqual(set(state.ignored) - {"unknown"}, differing)
                try:
                    expected = build(stored)
                except InvalidValue, ValueError, KeyError, SystemExit:
                    continue
                self.assertEqual([state.current for state in states], [expected] * 2)

        run()

    @marks.long
    def test_any_typos(self) -> None:
        """No worker has a value whose transaction has a key that has been mistyped ever since."""
        values = st.sampled_from(["valid", "valid", "typo", None])
        transactions = st.dictionaries(st.sampled_from("abcd"), values, min_size=1, max_size=3)
        self.model = make_dataclass("S", [(key, int, 0) for key in "abcd"])

        @seeded(200)
        @given(st.lists(st.tuples(transactions, st.booleans()), min_size=4, max_size=12))
        def run(steps: list[tuple[dict[str, Any], bool]]) -> None:
            self.setUp()
            mistyped: dict[int, set[str]] = {}  # by revision, which is also each valid value
            for revision, (kinds, is_reloaded) in enumerate(steps, 1):
                self.write(**{key: str(revision) if kind == "valid" else kind for key, kind in kinds.items()})
                mistyped[revision] = set(kinds)
                for keys in mistyped.values():
                    keys -= {key for key, kind in kinds.items() if kind != "typo"}
                if is_reloaded:
                    self.behind.load(self.history)
                for worker in (self.running, self.behind, self.new()):
                    state = worker.program._state
                    self.assertEqual([each for each in vars(state.current).values() if mistyped.get(each)], [])

        run()


class PydanticWriteTests(WriteTests):
    """The same for a model of pydantic."""

    model = Model
