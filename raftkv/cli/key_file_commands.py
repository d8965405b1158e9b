"""``raftkv keys``: creates and changes the file with the keys for encryption at rest; and the option that reads it."""

import os
import re
import secrets
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv.cli.argument_parsing import SECRET_FILE, GivenPath, SecretPath, input_path
from raftkv.cli.client_calls import json_option
from raftkv.cli.printing import json_line
from raftkv.persistence.key_file import (
    KEY_BYTES,
    NO_KEY,
    MasterKeys,
    key_line,
    load_keys,
    parse_keys,
    read_key_lines,
    words_of,
)

if TYPE_CHECKING:
    from raftkv.persistence.file_cipher import Keyring

_file = click.argument("file", type=SecretPath(dir_okay=False))
key_file_option = click.option(
    "--key-file", "keys_path", type=SECRET_FILE, metavar="FILE", help="File with the keys, if the data is encrypted."
)


def keyring_of(path: str | None) -> Keyring:
    """Return the keyring for a key file, or for none.

    :raises raftkv.errors.ConfigurationError: the file is unreadable or malformed.
    """
    from raftkv.persistence.file_cipher import Keyring  # slow to import, and most commands do not need it

    return Keyring(load_keys(path), secrets.token_bytes)


@click.group()
def keys() -> None:
    """Create and rotate the keys for encryption at rest (encryption.keyFile).

    After each change, copy the file to all nodes and reload them. With - as FILE, the keys are read from standard input
    and printed. "raftkv ls" lists the keys of the store.
    """


@keys.command()
@click.argument("file", type=GivenPath(dir_okay=False))
@json_option
def create(file: str, as_json: bool) -> None:
    """Create FILE with one key; only its owner can read it."""
    if file != "-" and os.path.lexists(file):
        raise click.ClickException(f"{file} exists; 'raftkv keys add' adds a key to it")
    found = _write(file, [key_line("k1", secrets.token_bytes(KEY_BYTES))], is_new=True)
    _report(found, "k1", "created the key k1; keep a copy, since the data is lost without it", as_json)


@keys.command()
@_file
@json_option
def add(file: str, as_json: bool) -> None:
    """Append a new key to FILE, without using it yet."""
    lines = read_key_lines(input_path(file))
    numbers = [int(name[1:]) for name in parse_keys(lines, file).by_id if re.fullmatch(r"k\d+", name)]
    key_id = f"k{max(numbers, default=0) + 1}"
    found = _write(file, [*lines, key_line(key_id, secrets.token_bytes(KEY_BYTES))])
    _report(found, key_id, f"added the key {key_id}; reload all nodes before you use it", as_json)


@keys.command(short_help="Choose the key for new files.")
@click.argument("key_id", metavar="ID")
@_file
@json_option
def use(key_id: str, file: str, as_json: bool) -> None:
    """Move the key ID to the first line of FILE, so that it encrypts new files. The ID none turns encryption off."""
    lines = read_key_lines(input_path(file))
    known = [*parse_keys(lines, file).by_id, NO_KEY]
    if key_id not in known:
        raise click.ClickException(f"{file} has no key {key_id!r}; expected one of {', '.join(known)}")
    chosen = [line for line in lines if words_of(line)[:1] == [key_id]] or [NO_KEY]
    found = _write(file, chosen + [line for line in lines if words_of(line)[:1] not in ([key_id], [NO_KEY])])
    effect = "are not encrypted" if key_id == NO_KEY else f"are encrypted with {key_id}"
    _report(found, key_id, f"after a reload, new files {effect}", as_json)


def _report(found: MasterKeys, key_id: str, text: str, as_json: bool) -> None:
    facts = {"file": found.path, "id": key_id, "active": found.active, "known": list(found.by_id)}
    click.echo(json_line(facts) if as_json else f"{found.path}: {text}\n", nl=False, err=found.path == "-")


def _write(file: str, lines: list[str], *, is_new: bool = False) -> MasterKeys:
    """Write a key file atomically and durably. An existing one keeps the owner and mode that the node needs."""
    from raftkv.common.private_files import private_file
    from raftkv.persistence.file_access import storage_errors

    found = parse_keys(lines, file)
    if file == "-":
        click.echo("\n".join(lines))
        return found
    path = Path(file).resolve()
    with storage_errors("write", file), private_file(path, replaces=not is_new) as opened:
        if not is_new:
            old = path.stat()
            os.fchown(opened.fileno(), old.st_uid, old.st_gid)
            os.fchmod(opened.fileno(), old.st_mode & 0o777)
        opened.write("".join(f"{line}\n" for line in lines).encode())
    return found
