"""``raftkv export`` and ``import``: keys as lines of JSON. Backups of a whole cluster are ``raftkv snapshot``."""

import json
import sys
from base64 import b64decode
from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext
from typing import IO, TYPE_CHECKING

import click

from raftkv.cli.argument_parsing import GivenPath, OpenedFile
from raftkv.cli.client_calls import ClusterCalls, cluster_command, lock_option
from raftkv.cli.completion_command import complete_key
from raftkv.cli.export_output import ExportOutput
from raftkv.cli.failures import Failure, failure_of
from raftkv.cli.import_dumps import has_lease, opened_dump
from raftkv.cli.printing import counted, json_line, one_line, progress_bar, replacing_file
from raftkv.client import Compare, Fence, Put, Transaction
from raftkv.client.recipes.bulk_program import parts_of_lines
from raftkv.client.validation import Pair
from raftkv.common.key_text import encode_key, key_fields, key_list_fields
from raftkv.errors import BadRequest, RaftKVError, TooLarge

if TYPE_CHECKING:
    from raftkv.client.sync import KVClient

_MIN_ATTEMPT_SECONDS = 4.0  # the default of the clients
_ATTEMPT_SHARE = 0.4  # of --timeout, as with the defaults
_NAMED_KEYS = 10  # of those that an import has not changed

_skip_leased = click.option(
    "--skip-leased",
    is_flag=True,
    help="Leave out keys that have a lease or a time to live, such as registrations.",
)


@click.command()
@click.argument("prefix", default="", shell_complete=complete_key)
@click.option(
    "-o",
    "--output",
    type=GivenPath(dir_okay=False),
    default="-",
    help="Write this file; it is replaced only by a complete export.",
)
@click.option("--revision", type=click.IntRange(1), metavar="N", help="Export the keys as of revision N.")
@click.option("--deleted-at", type=click.IntRange(2), metavar="N", help="Export only the keys that revision N deleted.")
@click.option("--dest-prefix", help="Replaces PREFIX in the exported keys, so that an import makes a copy.")
@_skip_leased
@cluster_command
def export(
    calls: ClusterCalls,
    prefix: str,
    output: str,
    revision: int | None,
    deleted_at: int | None,
    dest_prefix: str | None,
    skip_leased: bool,
) -> None:
    """Print all keys that begin with PREFIX as of one revision, each as a line of JSON."""
    if revision and deleted_at:
        raise click.UsageError("Give either --revision or --deleted-at.")
    if output in ("/dev/stdout", "/dev/fd/1"):
        output = "-"  # a file that the shell has opened with >> must not be replaced
    count = skipped = 0
    with (
        nullcontext(sys.stdout.buffer) if output == "-" else replacing_file(output) as file,
        ExportOutput(file) as lines,
        calls.client() as client,
        nullcontext() if file.isatty() else progress_bar("exporting") as progress,
    ):
        found = client.export_lines(
            prefix=prefix, revision=deleted_at - 1 if deleted_at else revision, progress=progress
        )
        for line in _without(found, client.keys(prefix=prefix, revision=deleted_at)) if deleted_at else found:
            data = line.encode()
            if skip_leased and has_lease(data):
                skipped += 1
            else:
                lines.write(data if dest_prefix is None else _renamed(data, prefix, dest_prefix))
                count += 1
    if output != "-":
        _show_count(calls, "exported", count, skipped)
    elif skipped:
        calls.note(f"{counted(skipped, 'key')} with a lease left out.")
    elif deleted_at and not count:
        calls.note(f"Revision {deleted_at} deleted no key that begins with {prefix!r}.")
    elif prefix and not count:
        calls.note(f"No key begins with {prefix!r}. To write a file, use -o FILE.")


def _without(lines: Iterable[str], keys: Iterable[str]) -> Iterator[str]:
    """Leave out the lines of an export that have these keys. Both are in the order of the store."""
    rest = map(encode_key, keys)
    other: bytes | None = b""
    for line in lines:
        key = _take_key(json.loads(line))
        while other is not None and other < key:
            other = next(rest, None)
        if other != key:
            yield line


def _take_key(record: dict[str, str]) -> bytes:
    """Remove the key from a record of an export, and return it."""
    text, encoded = record.pop("key"), record.pop("key_base64", None)
    return text.encode() if encoded is None else b64decode(encoded)


def _renamed(line: bytes, prefix: str, dest_prefix: str) -> bytes:
    """Return a line of an export with another prefix of its key, which may be binary."""
    record = json.loads(line)
    key = _take_key(record)
    return json_line({**key_fields(encode_key(dest_prefix) + key.removeprefix(encode_key(prefix))), **record})


@click.command("import")
@click.argument("file", type=OpenedFile("rb"), default="-")
@click.option("--if-absent", is_flag=True, help="Set only the keys that do not exist, and report the others.")
@click.option("--allow-empty", is_flag=True, help="Accept an empty input, or a dump of etcdctl with only empty values.")
@click.option("--partial", is_flag=True, help="Accept a dump from which etcdctl's --limit has left keys out.")
@_skip_leased
@click.option("--without-expiry", is_flag=True, help="Import such keys as permanent ones.")
@lock_option
@cluster_command
def import_(
    calls: ClusterCalls,
    file: IO[bytes],
    if_absent: bool,
    allow_empty: bool,
    partial: bool,
    skip_leased: bool,
    without_expiry: bool,
    lock: Fence | None,
) -> None:
    """Set the keys in FILE or standard input: the output of export, etcdctl get -w json, or consul kv export.

    The whole input is checked first. Without --if-absent, existing keys are overwritten. The keys get new revisions.
    An import is not atomic; after an error, it can be repeated.

    An input that is cut off within a line, comes from a failed export, or has keys that would lose their expiry is
    refused. There is a warning if all keys or values look like Base64. A pipe's input is kept in a temporary file.
    """
    if file.isatty():
        raise click.UsageError("Expected a FILE, or lines on standard input.")
    if skip_leased and without_expiry:
        raise click.UsageError("Give either --skip-leased or --without-expiry.")
    existing: list[bytes] = []
    with opened_dump(file) as dump:
        try:
            with progress_bar("checking", in_bytes=True) as progress:
                dump.check(progress, allow_empty=allow_empty, allow_partial=partial)
        except BadRequest as error:
            raise Failure(f"{error}. No key was changed", error.code) from None
        if dump.leased and not (skip_leased or without_expiry):
            problem = f"{counted(dump.leased, 'key')} had a lease, and would never expire. No key was changed"
            advice = "leave such keys out with --skip-leased, or make them permanent with --without-expiry"
            raise Failure(problem, "bad_request", advice=advice)
        for warning in dump.warnings:
            calls.note(f"Warning: {warning}.")
        # Each repeated part is another large log entry, which makes a slow cluster slower, until no part is in time.
        attempt_seconds = max(_MIN_ATTEMPT_SECONDS, _ATTEMPT_SHARE * calls.timeout_seconds)
        with (
            calls.client(attempt_timeout=attempt_seconds) as client,
            progress_bar("importing", in_bytes=True) as progress,
        ):
            try:
                lines = dump.lines(progress)
                if if_absent:
                    parts = parts_of_lines(lines, skip_leased=skip_leased, without_expiry=not skip_leased)
                    count = sum(_set_absent(client, part, lock, existing) for part in parts)
                else:
                    count = client.import_lines(
                        lines, skip_leased=skip_leased, without_expiry=not skip_leased, lock=lock
                    )
            except RaftKVError as error:
                failure = failure_of(error)
                message = f"{failure.message}. Some keys may have been imported"
                raise Failure(message, error.code, outcome="unknown", exit_code=failure.exit_code) from None
    warnings = {"warnings": dump.warnings} if dump.warnings else {}
    others = key_list_fields(existing, "existing") if if_absent else {}
    _show_count(calls, "imported", count, dump.leased if skip_leased else 0, **warnings, **others)
    if existing:
        names = [*map(one_line, existing[:_NAMED_KEYS]), *(["..."] if len(existing) > _NAMED_KEYS else [])]
        calls.note("\n  ".join([f"{counted(len(existing), 'key')} existed already, and stayed unchanged:", *names]))


def _set_absent(client: KVClient, pairs: Sequence[Pair], lock: Fence | None, existing: list[bytes]) -> int:
    """Set the keys that do not exist, and return their number; in halves if they exceed a limit of the nodes.

    :param existing: gets the other keys.
    """
    each = [Transaction(compare=[Compare(key, "version", "=", 0)], success=[Put(key, value)]) for key, value in pairs]
    try:
        results = client.transaction(success=each, lock=lock).results
    except (BadRequest, TooLarge) as error:
        if len(pairs) == 1:
            raise type(error)(f"key {one_line(pairs[0][0])[:80]!r}: {str(error).replace('success[0].', '')}") from None
        middle = len(pairs) // 2
        return sum(_set_absent(client, half, lock, existing) for half in (pairs[:middle], pairs[middle:]))
    existing += (key for (key, _), is_set in zip(pairs, results, strict=True) if not is_set)
    return sum(map(bool, results))


def _show_count(calls: ClusterCalls, verb: str, count: int, skipped: int, **fields: object) -> None:
    text = f"{counted(count, 'key')} {verb}"
    if skipped:
        fields["skipped"] = skipped
        text += f", {skipped:,} with a lease left out"
    calls.show({verb: count, **fields}, text)
