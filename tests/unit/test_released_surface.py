"""The names, arguments, commands and options of all releases still exist."""

from __future__ import annotations

import importlib
import inspect
from functools import cache
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from tests.support.released.names import (
    broken_calls,
    command_names,
    format_signature,
    parse_signature,
    released_names,
    signature_of,
)

REMEDY = "restore these in raftkv/: programs rely on each line of tests/support/released/names.txt"


@cache
def members_of(cls: type) -> dict[str, Any]:
    """Return the members of a class; ``getattr`` would miss some of an enumeration."""
    return dict(inspect.getmembers(cls))


def faults_of(line: str) -> list[str]:
    """Return what this program lacks of a line of the list."""
    path, parenthesis, parameters = line.removeprefix("python ").partition("(")
    module, _, dotted = path.partition(":")
    name, _, member = dotted.partition(".")
    try:
        thing = getattr(importlib.import_module(module), name)
        thing = members_of(thing)[member] if member else thing
    except (AttributeError, KeyError):
        return ["is gone"]
    if not parenthesis:
        return []
    if not callable(thing):
        return ["cannot be called"]
    present = signature_of(thing)
    return [] if present is None else broken_calls(parse_signature(parenthesis + parameters), present)


class ReleasedSurfaceTests(SynchronousTestCase):
    """``tests/support/released/names.txt`` has the names of all releases; ``make released`` adds to it."""

    def test_python(self) -> None:
        """Every documented name is there, and takes the arguments that it took."""
        lines = sorted(released_names("python"))
        self.assertGreater(len(lines), 2500)
        self.assertEqual([f"{line}: {fault}" for line in lines for fault in faults_of(line)], [], REMEDY)

    def test_command(self) -> None:
        """Every command is there with its options."""
        self.assertIn("command raftkv snapshot restore --config", released_names("command"))
        self.assertEqual(released_names("command") - set(command_names(main)), set(), REMEDY)

    def test_faults(self) -> None:
        """A missing class or method is reported, and so are changed arguments of a method."""
        self.assertEqual(faults_of("python raftkv.client:Absent"), ["is gone"])
        self.assertEqual(faults_of("python raftkv.client:KVClient.absent(self)"), ["is gone"])
        self.assertIn(
            "key is not accepted at position 3", faults_of("python raftkv.client:KVClient.set(self, value, key)")
        )


class SignatureTests(SynchronousTestCase):
    """The comparison of a released signature with the present one."""

    def broken(self, present: str, released: str = "(key, value, *, ttl=...)") -> list[str]:
        return broken_calls(parse_signature(released), parse_signature(present))

    def test_compatible(self) -> None:
        """A function may get optional parameters and defaults, and accept more by position."""
        for present in (
            "(key, value, *, ttl=...)",
            "(key, value=..., lease=..., *, sync=..., ttl=...)",
            "(key, value, ttl=...)",
            "(*args, **kwargs)",
        ):
            self.assertEqual(self.broken(present), [], present)

    def test_swapped(self) -> None:
        """Positional parameters keep their order."""
        self.assertEqual(
            self.broken("(value, key, *, ttl=...)"),
            ["key is not accepted at position 1", "value is not accepted at position 2"],
        )

    def test_inserted(self) -> None:
        """An optional parameter must not take the position of a released one."""
        self.assertEqual(
            self.broken("(key, lease=..., value=..., *, ttl=...)"), ["value is not accepted at position 2"]
        )

    def test_keyword_only(self) -> None:
        """A positional parameter must not become keyword-only, even after ``*args`` or in ``**kwargs``."""
        for present in ("(key, *, value, ttl=...)", "(key, *args, value, ttl=...)", "(key, **kwargs)"):
            self.assertEqual(self.broken(present), ["value is not accepted at position 2"], present)

    def test_positional_only(self) -> None:
        """A parameter keeps its name, unless no call could use the name."""
        self.assertEqual(self.broken("(key, /, value, *, ttl=...)"), ["key is not accepted by name"])
        self.assertEqual(self.broken("(name, /)", released="(key, /)"), [])

    def test_lost_default(self) -> None:
        """An optional parameter must not become required."""
        self.assertEqual(self.broken("(key, value, *, ttl)"), ["ttl has lost its default"])

    def test_removed(self) -> None:
        """No parameter may be removed."""
        self.assertEqual(self.broken("(key, value)"), ["ttl is not accepted by name"])
        self.assertEqual(self.broken("(key)", released="(key, **options)"), ["**options is gone"])

    def test_new_and_required(self) -> None:
        """A new parameter needs a default."""
        self.assertEqual(self.broken("(key, value, *, ttl=..., lease)"), ["lease is new and required"])

    def test_format(self) -> None:
        """The list keeps the order and kind of parameters, and whether they have a default."""

        def function(a: int, /, b: str = "b", *c: int, d: int, e: None = None, **f: int) -> None: ...

        self.assertEqual(format_signature(inspect.signature(function)), "(a, /, b=..., *c, d, e=..., **f)")
