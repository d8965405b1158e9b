"""``raftkv export`` and ``import``: keys as lines of JSON. Backups of a whole cluster are ``raftkv snapshot``."""

from __future__ import annotations

import sys
from contextlib import nullcontext, suppress
from typing import IO

import click

from raftkv.cli.client_calls import ClusterCalls, cluster_command, lock_option
from raftkv.cli.completion_command import complete_key
from raftkv.cli.failures import Failure, failure_of
from raftkv.cli.import_dumps import INCOMPLETE_MARK, opened_dump
from raftkv.cli.printing import counted, progress_bar, replacing_file
from raftkv.client import Fence
from raftkv.errors import BadRequest, RaftKVError

_MIN_ATTEMPT_SECONDS = 4.0  # the default of the clients
_ATTEMPT_SHARE = 0.4  # of --timeout, as with the defaults


@click.command()
@click.argument("prefix", default="", shell_complete=complete_key)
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
        try:
            for line in client.export_lines(prefix=prefix, revision=revision, progress=progress):
                file.write(line.encode())
                count += 1
        except (RaftKVError, KeyboardInterrupt):
            if count:  # a pipe or a redirection cannot take the lines back
                with suppress(BrokenPipeError):  # Ctrl-C also ends the reader
                    file.write(INCOMPLETE_MARK)
                    file.flush()
            raise
        file.flush()
    if output != "-":
        calls.show({"exported": count}, f"{counted(count, 'key')} exported")
    elif prefix and not count:
        calls.note(f"No key begins with {prefix!r}. To write a file, use -o FILE.")


@click.command("import")
@click.argument("file", type=click.File("rb"), default="-")
@click.option("--allow-empty", is_flag=True, help="Accept a dump of etcdctl in which all values are empty.")
@lock_option
@cluster_command
def import_(calls: ClusterCalls, file: IO[bytes], allow_empty: bool, lock: Fence | None) -> None:
    """Set the keys in FILE or standard input: the output of export, etcdctl get -w json, or consul kv export.

    The whole input is checked first. Existing keys are overwritten. The keys get new revisions and no leases. An import
    is not atomic; after an error, it can be repeated.
    """
    if file.isatty():
        raise click.UsageError("Expected a FILE, or lines on standard input.")
    with opened_dump(file) as dump:
        try:
            with progress_bar("checking", in_bytes=True) as progress:
                dump.check(progress, allow_empty=allow_empty)
        except BadRequest as error:
            raise Failure(f"{error}. No key was changed", error.code) from None
        for warning in dump.warnings:
            calls.note(f"Warning: {warning}.")
        # Each repeated part is another large log entry, which makes a slow cluster slower, until no part is in time.
        attempt_seconds = max(_MIN_ATTEMPT_SECONDS, _ATTEMPT_SHARE * calls.timeout_seconds)
        with (
            calls.client(attempt_timeout=attempt_seconds) as client,
            progress_bar("importing", in_bytes=True) as progress,
        ):
            try:
                count = client.import_lines(dump.lines(progress), lock=lock)
            except RaftKVError as error:
                failure = failure_of(error)
                message = f"{failure.message}. Some keys may have been imported"
                raise Failure(message, error.code, outcome="unknown", exit_code=failure.exit_code) from None
    warnings = {"warnings": dump.warnings} if dump.warnings else {}
    calls.show({"imported": count, **warnings}, f"{counted(count, 'key')} imported")
