"""``raftkv export`` and ``import``: keys as lines of JSON. Backups of a whole cluster are ``raftkv snapshot``."""

from __future__ import annotations

import base64
import io
import json
import os
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from itertools import chain

import click

from raftkv.cli.argument_parsing import check_text
from raftkv.cli.client_calls import ClusterCalls, cluster_command, lock_option
from raftkv.cli.completion_command import complete_key
from raftkv.cli.failures import Failure, failure_of
from raftkv.cli.printing import counted, json_line, progress_bar, replacing_file
from raftkv.client import Fence
from raftkv.errors import RaftKVError


@click.command()
@click.argument("prefix", default="", callback=check_text, shell_complete=complete_key)
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False),
    default="-",
    help="Write this file; it is replaced only by a complete export.",
)
@click.option("--revision", type=click.IntRange(1), metavar="N", help="Export the keys as of revision N.")
@cluster_command
def export(calls: ClusterCalls, prefix: str, output: str, revision: int | None) -> None:
    """Print all keys that begin with PREFIX as of one revision, each as a line of JSON."""
    if output in ("/dev/stdout", "/dev/fd/1"):
        output = "-"  # a file that the shell has opened with >> must not be replaced
    count = 0
    with (
        calls.client() as client,
        nullcontext(sys.stdout.buffer) if output == "-" else replacing_file(output) as file,
        nullcontext() if file.isatty() else progress_bar("exporting") as progress,
    ):
        for line in client.export_lines(prefix=prefix, revision=revision, progress=progress):
            file.write(line.encode())
            count += 1
        file.flush()
    if output != "-":
        calls.show({"exported": count}, f"{counted(count, 'key')} exported")
    elif prefix and not count:
        calls.note(f"No key begins with {prefix!r}. To write a file, use -o FILE.")


@click.command("import")
@click.argument("file", type=click.File("rb"), default="-")
@lock_option
@cluster_command
def import_(calls: ClusterCalls, file: io.BufferedReader, lock: Fence | None) -> None:
    """Set the keys in FILE or standard input: the output of export, or of etcdctl get -w json.

    Existing keys are overwritten. The keys get new revisions and no leases. An import is not atomic; after an error, it
    can be repeated.
    """
    if file.isatty():
        raise click.UsageError("Expected a FILE, or lines on standard input.")
    with calls.client() as client, progress_bar("importing", in_bytes=True) as progress:
        try:
            count = client.import_lines(_records(_lines(file, progress)), lock=lock)
        except RaftKVError as error:
            failure = failure_of(error)
            message = f"{failure.message}. Some keys may have been imported"
            raise Failure(message, error.code, outcome="unknown", exit_code=failure.exit_code) from None
    calls.show({"imported": count}, f"{counted(count, 'key')} imported")


def _lines(file: io.BufferedReader, progress: Callable[[int, int | None], None]) -> Iterator[bytes]:
    """Yield the lines of a file in UTF-8. PowerShell writes UTF-16 if output is redirected."""
    if file.peek(2)[:2] in (b"\xff\xfe", b"\xfe\xff"):
        try:
            yield from file.read().decode("utf-16").encode().splitlines()
        except UnicodeError as error:
            raise Failure(f"{file.name}: {error}", "bad_request") from None
        return
    facts = os.fstat(file.fileno())
    done_bytes = 0
    while lines := file.readlines(64 * 1024):
        yield from lines
        done_bytes += sum(map(len, lines))
        progress(done_bytes, facts.st_size if stat.S_ISREG(facts.st_mode) else None)


def _records(lines: Iterator[bytes]) -> Iterable[bytes]:
    """Return the lines as they are, or translate the one document of etcdctl, whose keys and values are base64."""
    first = next(lines, b"")
    beginning = first.removeprefix(b"\xef\xbb\xbf").strip()
    if beginning != b"{" and not beginning.startswith(b'{"header"'):
        return chain([first], lines)
    try:
        document = json.loads(b"".join([first, *lines]))
        return [
            json_line(
                {"key": base64.b64decode(each["key"], validate=True).decode(), "value_base64": each.get("value", "")}
            )
            for each in document["header"] and document.get("kvs", ())
        ]
    except UnicodeDecodeError as error:
        raise Failure(f"{error.object[:80]!r} is not UTF-8 text", "bad_request") from None
    except (ValueError, LookupError, TypeError):
        message = "expected one JSON object in each line, or the output of etcdctl get -w json"
        raise Failure(message, "bad_request") from None
