"""Reads a YAML file of namespaces, roles and users, for ``auth.initial`` and ``raftkv auth apply``."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import yaml

from raftkv.common.file_kinds import may_quote, read_yaml_file
from raftkv.config.setting_kinds import Boolean, Fraction, Integer, InvalidValue, Kind, Size
from raftkv.config.yaml_document import compose_yaml
from raftkv.errors import BadRequest, ConfigurationError
from raftkv.kvstore import Store
from raftkv.kvstore.account_commands import NAMESPACE_FIELDS, set_open
from raftkv.kvstore.account_documents import namespace_command, role_command, user_command
from raftkv.kvstore.commands import OK, Command, pack_batch, set_feature_level
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.kvstore.namespaces import ETCD_NAMESPACE

#: With the function that returns the command for a name and a document.
SECTIONS: Final = {"namespaces": namespace_command, "roles": role_command, "users": user_command}
_LARGEST: Final = 2**63 - 1
_KINDS: Final[dict[str, Kind]] = {  # all other scalars are texts, also 2024 and no
    **{field: (Size if "bytes" in field else Integer)(0, _LARGEST) for field in NAMESPACE_FIELDS},
    "requests_per_second": Fraction(0, _LARGEST),
    "disabled": Boolean(),
}
_TAG: Final = "tag:yaml.org,2002:"
_MAX_DEPTH: Final = 4  # a role, its grants, a grant, its rights
MAX_INITIAL_ACCOUNTS: Final = 1000  #: they must fit into one entry of the log


def read_accounts_file(
    path: str | Path, warn: Callable[[str], object] = lambda _: None
) -> dict[str, dict[str, dict[str, Any]]]:
    """Return the documents of the HTTP API by section and name, in an order in which they can be created.

    :param warn: called for each value that is valid, but probably not what was meant.
    :raises ConfigurationError: the file cannot be read or has a mistake; the message names its line.
    """
    found: dict[str, dict[str, dict[str, Any]]] = {section: {} for section in SECTIONS}
    line, where = 0, ""

    def warn_at(node: yaml.Node, message: str) -> None:
        warn(f"{path}, line {node.start_mark.line + 1}: {where}{message}")

    text = _read(path)
    try:
        for section, line, objects in _entries(compose_yaml(text, str(path))):  # the message uses the last line
            where = f"{section!r:.80}: "
            if section not in SECTIONS:
                raise BadRequest(f"unknown section; expected any of {', '.join(SECTIONS)}")
            where = f"{section}: "
            for name, line, node in _entries(objects):  # likewise
                where = f"{section}.{name:.80}: " if name.isprintable() else f"{section}: "
                document = {field: _value(each, field, 1, warn_at) for field, _, each in _entries(node)}
                for field, field_line, each in _entries(node):
                    if field in NAMESPACE_FIELDS and document[field] is None and not each.value:
                        line = field_line
                        raise BadRequest(f"{field}: found no value, expected a number, or null for no limit")
                if "password" in document:
                    raise BadRequest("password: expected password_hash, as 'raftkv user hash' prints it")
                if any("$" in field for field in document):  # the message for an unknown field would show the hash
                    raise BadRequest("password_hash: expected it in quotes, since it has commas")
                SECTIONS[section](name, document)
                found[section][name] = document
    except (BadRequest, ConfigurationError) as mistake:
        if not may_quote(text, "accounts"):
            expected = f"a file of accounts with any of {', '.join(SECTIONS)}"
            raise ConfigurationError(f"{path}: found no known section, expected {expected}") from None
        if isinstance(mistake, ConfigurationError):
            raise
        raise ConfigurationError(f"{path}, line {line + 1}: {where}{mistake}") from None
    return found


def initial_commands(path: str | Path, warn: Callable[[str], object] = lambda _: None) -> list[Command]:
    """Return the commands that give a new cluster the accounts of a file and close it.

    :raises ConfigurationError: as :func:`read_accounts_file`, or one of the commands would fail.
    """
    sections = read_accounts_file(path, warn)
    tenants = {name: each for name, user in sections["users"].items() if (each := user.pop(ETCD_NAMESPACE, None))}
    named = [
        (f"{section}.{name}", SECTIONS[section](name, document))
        for section, documents in sections.items()
        for name, document in documents.items()
    ]
    if len(named) > MAX_INITIAL_ACCOUNTS:
        raise ConfigurationError(
            f"{path}: found {len(named)} users, roles and namespaces, expected at most {MAX_INITIAL_ACCOUNTS}; "
            "add the others with 'raftkv auth apply'"
        )
    named.append(("users", set_open(False)))
    # Only a closed cluster accepts this field.
    named += [(f"users.{name}", user_command(name, {ETCD_NAMESPACE: each})) for name, each in tenants.items()]
    commands = [command for _, command in named]
    results = Store().apply(1, pack_batch(0, 0, [set_feature_level(HIGHEST_LEVEL), *commands]))
    for (where, _), result in zip(named, results[1:], strict=True):
        if result[0] != OK:
            raise ConfigurationError(f"{path}: {where}: {result[1]}")
    return commands


def _read(path: str | Path) -> str:
    try:
        text, found = read_yaml_file(path, "accounts")
    except OSError as error:
        raise ConfigurationError(f"{path}: the accounts file cannot be read: {error.strerror}") from None
    if found:
        raise ConfigurationError(f"{path}: {found}")
    return text


def _entries(node: yaml.Node | None) -> Iterator[tuple[str, int, yaml.Node]]:
    """Return the keys of a map, each with its line (from 0) and its value."""
    if node is None or node.tag == f"{_TAG}null":
        return iter(())
    if not isinstance(node, yaml.MappingNode) or not all(isinstance(key, yaml.ScalarNode) for key, _ in node.value):
        raise BadRequest("expected a map of names and values")
    lines: dict[str, int] = {}
    for key, _ in node.value:
        if key.value in lines:
            raise BadRequest(f"{key.value!r:.80} is in the lines {lines[key.value] + 1} and {key.start_mark.line + 1}")
        lines[key.value] = key.start_mark.line
    return ((key.value, key.start_mark.line, value) for key, value in node.value)


def _scalar(node: yaml.ScalarNode, field: str, warn: Callable[[yaml.Node, str], None]) -> Any:
    tag, text = node.tag.removeprefix(_TAG), node.value
    if tag == "null":
        return None
    if field == "prefix" and "*" in text:
        warn(node, f"the '*' in the prefix {text!r:.80} is no wildcard, and matches only a '*' in a key")
    if field not in _KINDS or "%" in text:  # no field is a percentage
        return text
    value = of_yaml = None
    with suppress(InvalidValue):
        value = _KINDS[field].read(node)
    if tag in ("int", "float"):
        with suppress(ValueError, LookupError):
            of_yaml = yaml.constructor.SafeConstructor().construct_object(node)
    if isinstance(of_yaml, int) and of_yaml != value:  # such as 010 or 1:30, which a node's file refuses
        if 0 <= of_yaml <= _LARGEST and text != str(of_yaml):
            warn(node, f"{field}: YAML reads {text:.80} as {of_yaml}; write a decimal number")
        return of_yaml
    if value is None and isinstance(_KINDS[field], Size):
        raise BadRequest(f"{field}: found {text!r:.80}, expected {_KINDS[field].expected}")
    if isinstance(_KINDS[field], Fraction) and of_yaml is not None:
        return of_yaml  # a whole rate stays an integer
    return text if value is None else value  # for a text, the check of the field says what it expects


def _value(node: yaml.Node, field: str, depth: int, warn: Callable[[yaml.Node, str], None]) -> Any:
    if isinstance(node, yaml.ScalarNode):
        return _scalar(node, field, warn)
    if depth >= _MAX_DEPTH:
        raise BadRequest(f"{field!r:.80}: too many nested values")
    if isinstance(node, yaml.SequenceNode):
        return [_value(each, field, depth + 1, warn) for each in node.value]
    return {key: _value(each, key, depth + 1, warn) for key, _, each in _entries(node)}
