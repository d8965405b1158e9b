"""``raftkv watch``, ``history`` and ``compact``: future and past changes of keys."""

import os
import subprocess
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import click

from raftkv.cli.child_program import check_program, exit_status, postponed_sigterm, starting
from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.cli.completion_command import complete_key
from raftkv.cli.failures import Failure
from raftkv.cli.printing import fields_of_key, one_line, record_fields, value_of
from raftkv.client import Event, Record
from raftkv.client.model import EventType
from raftkv.client.sync import KVClient
from raftkv.errors import Compacted, Forbidden

Change = Mapping[str, Any]  #: an event with the fields of the HTTP API

_key = click.argument("key", shell_complete=complete_key)
_prefix = click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
_from_revision = click.option("--from-revision", type=click.IntRange(1), metavar="N", help="Begin with revision N.")


class _ProgramAfterDashes(click.Command):
    """Requires ``--`` before a program, so that a second key is never run as one."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        has_dashes = "--" in args
        rest = super().parse_args(ctx, args)
        if ctx.params.get("program") and not has_dashes and not ctx.resilient_parsing:
            ctx.fail("Expected one KEY. To run a command for each change, write '--' before it.")
        return rest


@click.command(cls=_ProgramAfterDashes)
@_key
@click.argument("program", nargs=-1, metavar="[-- COMMAND...]")
@_prefix
@_from_revision
@click.option("--only", type=click.Choice(["put", "delete"]), help="Only changes of this type.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="End after N changes.")
@cluster_command
def watch(
    calls: ClusterCalls,
    key: str,
    program: tuple[str, ...],
    prefix: bool,
    from_revision: int | None,
    only: EventType | None,
    limit: int | None,
) -> None:
    """Print each change of KEY: revision, put or delete, key and value, separated by tabs.

    If a node fails, the watch continues on another one without a gap. It ends after a minute without any node.

    COMMAND runs once for each change instead, with the value on its standard input and the variables
    RAFTKV_WATCH_REVISION, RAFTKV_WATCH_TYPE and RAFTKV_WATCH_KEY. If it fails, the watch ends with its exit status.
    """
    check_program(program)
    where: dict[str, Any] = {"prefix" if prefix else "key": key}
    with (
        calls.client(all_members=True) as client,
        client.watch(**where, from_revision=from_revision, only=only, previous=calls.as_json) as events,
    ):
        for event in islice(events, limit):
            if program:
                with postponed_sigterm():
                    _run(program, event, calls.variables())
            else:
                record = _fields(event.record) or {**fields_of_key(event.key), "mod_revision": event.revision}
                _show(calls, {"type": event.type, "kv": record, "prev_kv": _fields(event.previous)})


def _run(program: Sequence[str], event: Event, variables: Mapping[str, str]) -> None:
    about = {
        "RAFTKV_WATCH_REVISION": str(event.revision),
        "RAFTKV_WATCH_TYPE": event.type,
        "RAFTKV_WATCH_KEY": event.key.replace("\0", "\\x00"),  # no variable can contain it
    }
    value = event.record.value if event.record else b""
    with starting(program) as command:
        done = subprocess.run(command, input=value, env={**os.environ, **variables, **about}, check=False)
    if done.returncode:
        message = f"{program[0]} failed; to continue with this change, add --from-revision {event.revision}"
        raise Failure(message, "command_failed", exit_code=exit_status(done.returncode), revision=event.revision)


@click.command()
@_key
@_prefix
@_from_revision
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Only the last N changes.")
@cluster_command
def history(calls: ClusterCalls, key: str, prefix: bool, from_revision: int | None, limit: int | None) -> None:
    """Print the past changes of KEY that the cluster still has, the oldest first, in the format of watch."""
    with calls.client() as client:
        changes: Iterable[Change] = _past_changes(calls, client, key, prefix, from_revision)
        for change in deque(changes, limit) if limit else changes:
            _show(calls, change)


def _past_changes(
    calls: ClusterCalls, client: KVClient, key: str, is_prefix: bool, from_revision: int | None
) -> Iterator[Change]:
    keys: dict[str, Any] = {"prefix": key} if is_prefix else {"start": key, "end": f"{key}\0"}
    last = client.page(**keys, limit=1, keys_only=True).revision
    first = from_revision or 1
    may_skip = from_revision is None  # compacted changes; only before the first one, so that there is no gap
    while first <= last:
        try:
            found = client.request("GET", "/v1/watch", query={**keys, "from_revision": str(first), "poll": "0"})
            # The values at the compact revision are known, although the changes that wrote them are not.
            kept = client.range(**keys, revision=first) if may_skip and first > 1 else ()
            older = sorted((each for each in kept if each.mod_revision < first), key=lambda each: each.mod_revision)
        except Compacted as error:
            if not may_skip:
                raise
            first, last = error.compact_revision, max(last, error.compact_revision)
            continue
        if may_skip and first > 1:
            calls.note(f"The history before revision {first} is compacted.")
        yield from ({"type": "put", "kv": _fields(record), "prev_kv": None} for record in older)
        yield from found["events"]
        first, may_skip = found["revision"] + 1, False


def _fields(record: Record | None) -> dict[str, Any] | None:
    return None if record is None else {**record_fields(record), "lease": record.lease}


def _show(calls: ClusterCalls, change: Change) -> None:
    record = change["kv"]
    key = one_line(value_of(record, "key"))
    value = f"\t{one_line(value_of(record))}" if change["type"] == "put" else ""
    calls.show(change, f"{record['mod_revision']}\t{change['type']}\t{key}{value}")


def _last_revision(client: KVClient) -> int:
    """Return the revision of the cluster. That in a node's status may be from before the user's last delete."""
    try:
        return client.transaction().revision
    except Forbidden:  # compacting needs no rights to keys
        return client.status().revision


@click.command()
@click.argument("revision", type=click.IntRange(1), required=False)
@click.option("--keep", type=click.IntRange(1), metavar="N", help="Instead of REVISION: keep the last N revisions.")
@cluster_command
def compact(calls: ClusterCalls, revision: int | None, keep: int | None) -> None:
    """Discard the history before REVISION. Current values are never removed."""
    if (revision is None) == (keep is None):
        raise click.UsageError("Give either REVISION or --keep.")
    with calls.client() as client:
        if keep is not None:
            revision = max(0, _last_revision(client) - keep + 1)
        try:
            oldest = client.compact(revision) if revision else client.status().compact_revision
        except Compacted as error:
            if keep is None:
                raise
            oldest = error.compact_revision
    calls.show({"compact_revision": oldest}, f"the history begins at revision {max(1, oldest)}")
