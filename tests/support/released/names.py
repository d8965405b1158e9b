"""Reads what programs can rely on, in the form of the lines of ``names.txt``, and compares signatures.

A line is ``command raftkv get --json``, ``metric NAME``, ``route METHOD PATH`` or ``python MODULE:NAME(PARAMETERS)``.
As a program, this module prints the commands and Python names of the ``raftkv`` that it imports, which may be a
release. So it imports no code of the tests.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from collections.abc import Iterator
from inspect import Parameter, Signature
from pathlib import Path
from typing import Any

import click

NAMES = Path(__file__).with_name("names.txt")
#: Not those of ``docs/core-api.rst``: the list has their names up to 0.5.0, and later ones are internal.
MODULES = (
    "raftkv.client",
    "raftkv.client.aio",
    "raftkv.client.deferred.holding",
    "raftkv.client.deferred.iterating",
    "raftkv.client.model",
    "raftkv.client.requests",
    "raftkv.client.results",
    "raftkv.client.sync",
    "raftkv.config",
    "raftkv.embedding",
    "raftkv.errors",
    "raftkv.testing",
    "raftkv.testing.local_cluster",
    "raftkv.testing.memory_store",
)
_SPECIAL_METHODS = ("__init__", "__enter__", "__aenter__")
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIABLE = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def released_names(*kinds: str) -> set[str]:
    """Return the lines of the list that begin with one of these words."""
    return {line for line in NAMES.read_text().splitlines() if line.partition(" ")[0] in kinds}


def signature_of(thing: Any) -> Signature | None:
    """Return the signature of a function; ``None`` for a value, or if Python does not know it."""
    try:
        return inspect.signature(thing)
    except (TypeError, ValueError):
        return None


def format_signature(signature: Signature) -> str:
    """Return parameters as in ``(key, *, ttl=...)``, without annotations and the values of defaults."""
    plain = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...)
        for one in signature.parameters.values()
    ]
    return str(Signature(plain)).replace("=Ellipsis", "=...")


def parse_signature(text: str) -> Signature:
    """Return the signature that :func:`format_signature` has written."""
    return inspect.signature(eval(f"lambda {text[1:-1]}: None"))


def broken_calls(released: Signature, present: Signature) -> list[str]:
    """Return the changes by which a call with the released signature fails, or passes a value to another parameter."""
    kinds = {one.kind for one in present.parameters.values()}
    positional = [one for one in present.parameters.values() if one.kind in _POSITIONAL]
    found, matched = [], set()
    for position, old in enumerate(released.parameters.values()):
        if old.kind in _VARIABLE:
            if old.kind not in kinds:
                found.append(f"{old} is gone")
            continue
        at_position = positional[position] if old.kind in _POSITIONAL and position < len(positional) else None
        is_unnamed = old.kind is Parameter.POSITIONAL_ONLY or old.name == "self"
        new = at_position if is_unnamed else present.parameters.get(old.name)
        if new is not None:
            matched.add(new.name)
        takes_name = Parameter.VAR_KEYWORD in kinds if new is None else new.kind is not Parameter.POSITIONAL_ONLY
        takes_position = new is at_position and (new is not None or Parameter.VAR_POSITIONAL in kinds)
        if not is_unnamed and not takes_name:
            found.append(f"{old.name} is not accepted by name")
        elif old.kind in _POSITIONAL and not takes_position:
            found.append(f"{old.name} is not accepted at position {position + 1}")
        if new is not None and _is_required(new) and not _is_required(old):
            found.append(f"{old.name} has lost its default")
    added = (one for one in present.parameters.values() if one.name not in matched | {"self"})
    return found + [f"{one.name} is new and required" for one in added if _is_required(one)]


def _is_required(parameter: Parameter) -> bool:
    return parameter.default is parameter.empty and parameter.kind not in _VARIABLE


def command_names(command: click.Command, path: str = "raftkv") -> Iterator[str]:
    """Yield a line for each option and argument of a command and of its subcommands."""
    context = click.Context(command)
    for parameter in command.get_params(context):
        yield from (f"command {path} {option}" for option in (*parameter.opts, *parameter.secondary_opts))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from command_names(command.get_command(context, name), f"{path} {name}")


def python_names(module_name: str) -> Iterator[str]:
    """Yield a line for each public name of a module, and for each member of its classes."""
    module = importlib.import_module(module_name)
    own = [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and name != "TYPE_CHECKING"
        if getattr(value, "__module__", module_name) == module_name
    ]
    for name in getattr(module, "__all__", own):
        value = getattr(module, name)
        if inspect.ismodule(value) or getattr(value, "__module__", module_name).partition(".")[0] != "raftkv":
            continue
        if not inspect.isclass(value):
            yield _line(f"{module_name}:{name}", value)
            continue
        yield f"python {module_name}:{name}"
        for member, thing in inspect.getmembers(value):
            if (not member.startswith("_") or member in _SPECIAL_METHODS) and not _is_inherited(value, member):
                yield _line(f"{module_name}:{name}.{member}", thing)


def _is_inherited(cls: type, member: str) -> bool:
    """Return whether a member comes from the standard library, and thus depends on the version of Python."""
    owner = next((base for base in cls.__mro__ if member in vars(base)), cls)
    return owner.__module__.partition(".")[0] in sys.stdlib_module_names


def _line(path: str, thing: Any) -> str:
    signature = signature_of(thing)
    return f"python {path}{'' if signature is None else format_signature(signature)}"


if __name__ == "__main__":
    from raftkv.cli import main

    print(*command_names(main), *(line for module in MODULES for line in python_names(module)), sep="\n")
