"""``settings``: its life in all flavours, the meanings of values, and which writes apply."""

import json
import os
import secrets
import traceback
from collections.abc import Mapping
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Literal, Optional
from unittest import mock

import pydantic
from hypothesis import given
from hypothesis import strategies as st
from pydantic_settings import BaseSettings
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import Event, Put, Record, StaleCache
from raftkv.client.recipes.settings_models import InvalidValue, SettingsModel
from raftkv.client.recipes.settings_program import SettingsProgram
from raftkv.client.sending.reporting import Reporter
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


class Worker:
    """The settings of one process, which get their records without a cluster."""

    def __init__(self, model: Any) -> None:
        self.lines: list[str] = []
        reporter = Reporter(lambda message, is_warning, **fields: self.lines.append(message.format(**fields)))
        self.program = SettingsProgram(SimpleNamespace(reporter=reporter), "s/", model, start_within=None)

    def load(self, revisions: Mapping[int, Mapping[str, Record]]) -> Worker:
        """Read a copy, given the records at each revision that is not compacted."""

        async def read_at(revision: int) -> Mapping[str, Record]:
            if revision not in revisions:
                raise errors.Compacted(min(revisions))
            return revisions[revision]

        try:
            self.program._read_earlier(revisions[max(revisions)], read_at).send(None)
        except StopIteration as end:
            self.program._before_copy(end.value)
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
        self.records: dict[str, Record] = {}
        self.revision = 0
        self.revisions: dict[int, Mapping[str, Record]] = {0: {}}
        self.running, self.behind = self.new(), self.new()

    def new(self) -> Worker:
        return Worker(self.model).load(self.revisions)

    def compact(self) -> None:
        self.revisions = {self.revision: dict(self.records)}

    def events(self, **values: str | bytes | None) -> list[Event]:
        """Store one transaction, and return its events."""
        self.revision += 1
        events = []
        for name, text in values.items():
            key, record = f"s/{name}", None
            if text is None:
                self.records.pop(key, None)
            else:
                value = text.encode() if isinstance(text, str) else text
                record = Record(key=key, value=value, create_revision=1, mod_revision=self.revision, version=1)
                self.records[key] = record
            kind: Any = "put" if record else "delete"
            events.append(Event(type=kind, key=key, revision=self.revision, record=record, previous=None, is_last=True))
        self.revisions[self.revision] = dict(self.records)
        return events

    def write(self, **values: str | bytes | None) -> None:
        self.running.program._before_events(self.events(**values))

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
        self.running.program._before_events(self.events(size="50") + self.events(size="5O"))
        self.assertEqual(self.running.changed, {"size": 50})

    def test_log(self) -> None:
        """Each invalid value is logged once, without the value or the validator's text, which ``ignored`` has."""
        for value in ("secret", "secret", "other"):
            self.write(password=value)
            self.write(size=str(len(value)))
        self.running.load(self.revisions)
        self.assertEqual(self.running.lines, [f"the setting 's/password' is ignored: its value {SEE_IGNORED}"] * 2)
        self.assertEqual(self.running.ignored, {"password": "KeyError: 'only one of  and other'"})

    def test_transaction(self) -> None:
        """A worker takes all values of a transaction or none. A new one lacks the keys that it has created."""
        self.write(size="5O", dark="on")
        self.write(high="20")
        self.running.load(self.revisions)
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
        for worker in (self.new(), self.behind.load(self.revisions)):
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
        self.assertEqual(self.behind.load(self.revisions).changed, {"size": 50, "low": 1})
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
                events = self.events(**values)
                if is_reloaded:
                    self.running.load(self.revisions)
                else:
                    self.running.program._before_events(events)
                stored = {key[2:]: record.value for key, record in self.records.items() if key != "s/unknown"}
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
                    self.behind.load(self.revisions)
                for worker in (self.running, self.behind, self.new()):
                    state = worker.program._state
                    self.assertEqual([each for each in vars(state.current).values() if mistyped.get(each)], [])

        run()


class PydanticWriteTests(WriteTests):
    """The same for a model of pydantic."""

    model = Model
