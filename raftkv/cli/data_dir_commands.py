"""Commands for the data directory of a stopped node: ``raftkv wal`` inspects its log, and ``raftkv recover`` makes a
cluster of one from it.
"""

import json
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from raftkv.cli.argument_parsing import GivenPath, check_text
from raftkv.cli.client_calls import json_option
from raftkv.cli.failures import Failure
from raftkv.cli.key_file_commands import key_file_option, keyring_of
from raftkv.cli.precautions import AFTER_START, BEFORE_START, authentication
from raftkv.cli.printing import counted, progress_stages
from raftkv.errors import ConfigurationError, StorageError
from raftkv.offline.cluster_recovery import RecoveredCluster, SurvivorState, create_cluster_of_one, read_survivor
from raftkv.offline.directory_inspection import DirectoryReport, facts, inspect, record_facts, records
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.log_record import LogRecord
from raftkv.persistence.segmented_log import LogSettings

_directory = click.argument("data_dir", type=GivenPath(file_okay=False))
bump_revision_option = click.option(
    "--bump-revision",
    "margin",
    type=click.IntRange(1, 2**50),  # revisions must stay within the integers of every JSON parser
    help="Least amount added to revisions and lease ids. Needed only if a clock may be wrong.",
)
_SEGMENTS = "{:<28}{:>17}{:>10}{:>9}{:>9}{:>12}{:>12}"
_DUMP = "{:<28}{:>10}{:>8}  {:<9}{:>9}{:>7}  {:<14}{:>9}  {}"


@click.group()
def wal() -> None:
    """Inspect the log (write-ahead log) of a stopped node. Nothing is changed."""


@wal.command(short_help="Check the log in DATA_DIR.")
@_directory
@key_file_option
@json_option
def check(data_dir: str, keys_path: str | None, as_json: bool) -> None:
    """Show the contents of the log in DATA_DIR and check it for damage.

    The exit status is 0 without damage, 1 with damage, and 2 if the log cannot be checked.
    """
    with _looking_at(data_dir) as disk, progress_stages(in_bytes=False) as progress:
        findings = inspect(disk, keyring_of(keys_path), progress)
    click.echo(json.dumps(facts(findings), indent=2, sort_keys=True) if as_json else _as_text(findings))
    if not findings.is_sound:
        raise SystemExit(1)


@wal.command(short_help="Print the records of the log in DATA_DIR.")
@_directory
@key_file_option
@json_option
@click.option("--from", "first", type=click.IntRange(1), default=1, help="Index of the first entry to print.")
@click.option(
    "--to", "last", type=click.IntRange(1), help="Index of the last entry to print.  [default: the end of the log]"
)
def dump(data_dir: str, keys_path: str | None, as_json: bool, first: int, last: int | None) -> None:
    """Print the records of the log in DATA_DIR, one per line, in the order in which they were written.

    Entries that later records have replaced are included. Keys and values are not printed. The exit status is that of
    check.
    """
    if not as_json:
        click.echo(_DUMP.format("segment", "offset", "batch", "type", "index", "term", "kind", "bytes", "").rstrip())

    def visit(file: str, record: LogRecord, is_readable: bool) -> None:
        if first <= record.index and (last is None or record.index <= last):
            line = record_facts(file, record, is_readable)
            click.echo(json.dumps(line, sort_keys=True) if as_json else _record_line(line))

    with _looking_at(data_dir) as disk:
        survey = records(disk, visit, keyring_of(keys_path))
    for gap in survey.gaps:
        click.echo(f"damage: {gap.path}: bytes {gap.start} to {gap.stop}: {gap.reason}", err=True)
    if survey.gaps:
        raise SystemExit(1)


@contextmanager
def _looking_at(data_dir: str) -> Iterator[LocalDisk]:
    disk = LocalDisk(data_dir)
    try:
        disk.prepare_read_only()
        yield disk
    except (ConfigurationError, StorageError) as error:
        raise Failure(str(error), "failed", exit_code=2) from None
    finally:
        disk.release()


def _as_text(findings: DirectoryReport) -> str:
    meta, survey, log = findings.meta, findings.survey, findings.survey.log
    lines = [f"node {meta.node_id} of cluster {meta.cluster_id}, incarnation {meta.incarnation}"]
    if findings.hard_state is not None:
        state = findings.hard_state.hard_state
        vote = f"voted for {state.voted_for}" if state.voted_for is not None else "no vote"
        lines.append(f"hard state: term {state.term}, {vote}; written after batch {findings.hard_state.log_batch}")
    lines += ["", _SEGMENTS.format("segment", "entries", "terms", "records", "batches", "used", "size")]
    for each in survey.segments:
        entries = f"{each.first_index}..{each.last_index}" if each.entries else "-"
        terms = f"{each.first_term}..{each.last_term}" if each.entries else "-"
        name = each.file.rpartition("/")[2]
        lines.append(
            _SEGMENTS.format(name, entries, terms, each.records, each.batches, each.used_bytes, each.size_bytes)
        )
    torn = survey.segments[-1].torn_bytes if survey.segments else 0
    if torn:
        lines.append(f"the last batch is incomplete after a crash; the next start removes its {torn} bytes")
    lines += [f"{name} was replaced by a repair; the next start removes it" for name in survey.void]
    lines.append("")
    if log.slots:
        lines.append(
            f"log: entries {log.base_index + 1} to {log.last_index}, the last of term {log.term_at(log.last_index)}"
        )
    else:
        lines.append(f"log: empty, continues after entry {log.base_index} of term {log.base_term}")
    if survey.lost_term and (log.term_at(log.last_index) or 0) <= survey.lost_term:
        lines.append(
            f"entries up to term {survey.lost_term} may be missing: the node does not vote until it has a later one"
        )
    for info in findings.snapshots:
        lines.append(
            f"snapshot {info.name}: up to entry {info.meta.index} of term {info.meta.term}, revision {info.revision}, "
            f"{info.size_bytes} bytes"
        )
    lines.append("")
    lines += [f"damage: {gap.path}: bytes {gap.start} to {gap.stop}: {gap.reason}" for gap in survey.gaps]
    lines += [f"damage: {what}" for what in findings.damage]
    lines += [f"missing: entries {first} to {last}" for first, last in findings.missing()]
    if findings.doubt():
        lines.append(f"unconfirmed: the entries before {findings.doubt()}, until a member that has it confirms them")
    if survey.end_lost:
        lines.append("missing: all entries after the damage at the end")
    lines.append(
        "no damage found" if findings.is_sound else "DAMAGED; the next start fetches the entries from the other members"
    )
    return "\n".join(lines)


def _record_line(line: dict[str, Any]) -> str:
    marks = " ".join(mark for mark, is_set in (("DAMAGED", line["damaged"]), ("|", line["ends_batch"])) if is_set)
    return _DUMP.format(
        line["segment"].rpartition("/")[2],
        line["offset"],
        line["batch"],
        line["type"],
        line["index"],
        line["term"],
        line["kind"],
        line["payload_bytes"],
        marks,
    ).rstrip()


@click.command()
@click.argument("data_dir", type=GivenPath(file_okay=False))
@click.option("--force-new-cluster", is_flag=True, required=True, help="Confirm that a new cluster is to be made.")
@click.option("--node-id", callback=check_text, required=True, help="Node that the data directory belongs to.")
@click.option(
    "--raft-addr",
    callback=check_text,
    default="",
    help="Raft address for future members.  [default: the previous one]",
)
@bump_revision_option
@key_file_option
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON; needs --yes.")
def recover(
    data_dir: str,
    force_new_cluster: bool,
    node_id: str,
    raft_addr: str,
    margin: int | None,
    keys_path: str | None,
    yes: bool,
    as_json: bool,
) -> None:
    """Make a cluster of one from DATA_DIR after the majority is PERMANENTLY lost.

    Stop the node first, and copy the directory. Acknowledged writes that only the lost nodes had are lost. The lost
    nodes must never run again with their old data directories: empty these, and add the nodes to the new cluster.
    """
    if as_json and not yes:
        raise click.UsageError("--json requires --yes")
    if not os.path.isdir(data_dir):  # locking would create it
        raise click.ClickException(f"there is no directory {data_dir}")
    disk = LocalDisk(data_dir)
    try:
        settings = LogSettings(keyring=keyring_of(keys_path))
        disk.prepare()
        survivor = read_survivor(disk, node_id=node_id, settings=settings)
        if not as_json:
            click.echo(_survivor_text(survivor, disk.root))
        if not yes:
            click.confirm("Make a new cluster of one from this directory?", abort=True)
        with progress_stages(in_bytes=False) as progress:
            new = create_cluster_of_one(
                disk,
                survivor,
                raft_addr=raft_addr,
                make_id=lambda: secrets.token_hex(16),
                settings=settings,
                margin=margin,
                progress=progress,
            )
    except (ConfigurationError, StorageError) as error:
        raise click.ClickException(str(error)) from None
    finally:
        disk.release()
    if as_json:
        click.echo(json.dumps({**_survivor_facts(survivor), **_recovered_facts(new)}, indent=2, sort_keys=True))
    else:
        click.echo(_recovered_text(new))


def _recovered_facts(new: RecoveredCluster) -> dict[str, Any]:
    return {
        "cluster_id": new.meta.cluster_id,
        "incarnation": new.meta.incarnation,
        "recovered_revision": new.old_revision,
        "revision": new.revision,
        "keys": new.keys,
        "blocked_locks": new.blocked_locks,
        "closed": not new.is_open,
    }


def _recovered_text(new: RecoveredCluster) -> str:
    return (
        f"{new.meta.node_id} is the only member of the new cluster {new.meta.cluster_id}.\n"
        f"  {counted(new.keys, 'key')} as of revision {new.old_revision}\n"
        f"  it continues at revision {new.revision} or above; earlier revisions are compacted\n"
        f"  leases and fencing tokens are invalid; {counted(new.blocked_locks, 'lock')} blocked for one time to live\n"
        f"  {authentication(is_open=new.is_open)}\n"
        f"{BEFORE_START}\n"
        "Start it as before, and keep it running. Then start the other nodes with empty data directories.\n"
        "If its raft.peers does not name them, give them raft.join with its RPC address in place of raft.peers.\n"
        f"{AFTER_START}"
    )


def _survivor_facts(survivor: SurvivorState) -> dict[str, Any]:
    """Return the content of the data directory, for JSON."""
    return {
        "node_id": survivor.meta.node_id,
        "old_cluster_id": survivor.meta.cluster_id,
        "old_members": sorted(survivor.configuration.members),
        "term": survivor.term,
        "last_index": survivor.last_index,
        "last_term": survivor.last_term,
        "snapshot_index": survivor.snapshot_index,
        "snapshot_revision": survivor.snapshot_revision,
        "kept_entries": survivor.kept_entries,
        "fenced": survivor.is_fenced,
    }


def _survivor_text(survivor: SurvivorState, path: str) -> str:
    """Return the content of the data directory and the effects of the recovery, as text."""
    found = _survivor_facts(survivor)
    others = [name for name in found["old_members"] if name != survivor.meta.node_id]
    return (
        f"{path} is the data directory of {found['node_id']}, a member of cluster {found['old_cluster_id']}.\n"
        f"  term {found['term']}, last entry {found['last_index']} of term {found['last_term']}\n"
        f"  snapshot up to entry {found['snapshot_index']}, revision {found['snapshot_revision']}\n"
        f"  {found['kept_entries']} entries after it, all of which are kept\n"
        "Some of these entries may not be committed: writes without a response may take effect.\n"
        "Acknowledged writes that only the lost nodes had are lost.\n"
        f"The other members ({', '.join(others) or 'none'}) must never run again with their old directories."
        + (
            "\nWARNING: this node was fenced, so its data may be wrong. Prefer another one."
            if survivor.is_fenced
            else ""
        )
    )
