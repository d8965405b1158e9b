"""The names, arguments, commands and options of released revisions still exist."""

from __future__ import annotations

import importlib
import inspect
import json
from pathlib import Path
from typing import Any

import click
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main

RELEASED = Path(__file__).resolve().parents[1] / "support" / "released"


def find(path: str) -> Any:
    """Return what a dotted path names: a class, function or value in its module."""
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)


def missing_arguments(function: Any, released: list[list[Any]]) -> list[str]:
    """Return the arguments that a call may have passed and that are refused, and those that are newly required.

    :param released: name, kind and whether there is a default, for each parameter.
    """
    try:
        parameters = inspect.signature(function).parameters
    except (TypeError, ValueError):
        return []
    known = {name for name, _, _ in released}
    takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
    gone = [name for name in known if name not in parameters and not takes_any and name != "self"]
    return gone + [
        f"{one.name} (required)"
        for one in parameters.values()
        if one.name not in known | {"self"} and one.default is one.empty and one.kind not in (2, 4)
    ]


def missing_from(thing: Any, released: Any) -> list[str]:
    """Return what a released function or class offered and this one does not."""
    if isinstance(released, list):
        return missing_arguments(thing, released)
    if not isinstance(released, dict):
        return []
    found = []
    members = {name for name, _ in inspect.getmembers(thing)}  # hasattr() misses some of an enumeration
    for name, parameters in released.items():
        if name not in members:
            found.append(name)
        elif isinstance(parameters, list):
            found += [f"{name}({gone})" for gone in missing_arguments(getattr(thing, name), parameters)]
    return found


def options_of(path: str) -> set[str]:
    """Return the options of a command such as ``raftkv snapshot save``."""
    command: click.Command = main
    for name in path.split()[1:]:
        found = command.get_command(click.Context(command), name) if isinstance(command, click.Group) else None
        if found is None:
            return set()
        command = found
    parameters = command.get_params(click.Context(command))
    return {option for one in parameters for option in (*one.opts, *one.secondary_opts)}


class ReleasedSurfaceTests(SynchronousTestCase):
    """Each folder in ``tests/support/released`` holds what one released revision offered.

    Of the modules in ``docs/core-api.rst``, only the names up to 0.5.0 are offered: record no later ones.
    """

    def test_python(self) -> None:
        """Every documented name is there, and takes the arguments that it took."""
        for revision in RELEASED.glob("*/surface.json"):
            for path, released in json.loads(revision.read_text())["python"].items():
                self.assertEqual(missing_from(find(path), released), [], path)

    def test_command(self) -> None:
        """Every command is there with its options."""
        for revision in RELEASED.glob("*/surface.json"):
            for path, released in json.loads(revision.read_text())["command"].items():
                self.assertEqual(set(released) - options_of(path), set(), path)
