"""``raftkv snapshot``: backups of a cluster, and new clusters from backups."""

import json
import os
import secrets
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from raftkv.cli.argument_parsing import GivenPath, InputFile, check_text
from raftkv.cli.backup_download import DownloadedBackup, fetch, report
from raftkv.cli.client_calls import ClusterCalls, cluster_options, json_option, take_calls
from raftkv.cli.data_dir_commands import bump_revision_option
from raftkv.cli.etcd_backups import etcd_facts, export_to_etcd, import_warnings, imported
from raftkv.cli.failures import Failure
from raftkv.cli.key_file_commands import key_file_option, keyring_of
from raftkv.cli.precautions import AFTER_START, BEFORE_START, BEFORE_START_OF_ETCD, authentication
from raftkv.cli.printing import cell_text, cleanup_at_sigterm, counted, progress_stages
from raftkv.common.file_kinds import BEGINNING_BYTES, other_kind
from raftkv.config import NodeConfig, load_config
from raftkv.errors import ConfigurationError, CorruptData, StorageError
from raftkv.offline.archive_replay import RebuiltState, ReplayTarget, StoredFile, iso_time, rebuild_state
from raftkv.offline.backup_file import BackupFile, backup_facts, backup_file
from raftkv.offline.backup_folder import MIN_KEPT, BackupFolder, other_backups
from raftkv.offline.backup_restore import RestoredDirectory, refuse_used, restore, temporary_engine
from raftkv.offline.backup_stream import BackupStream, spooled
from raftkv.offline.etcd_import import ImportedState
from raftkv.offline.etcdctl_files import is_from_etcd, without_padding
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.segmented_log import LogSettings

_timeout_option = click.option(
    "--timeout",
    type=click.FloatRange(1, 86_400),
    default=120.0,
    show_default=True,
    help="Seconds without progress before the next node is tried.",
)


@click.group()
def snapshot() -> None:
    """Save, check and restore backups of a cluster."""
    click.get_current_context().with_resource(cleanup_at_sigterm())


@snapshot.command()
@click.argument("file", type=GivenPath(dir_okay=False, allow_dash=True))
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "stale"]),
    default="linearizable",
    show_default=True,
    help="linearizable: with all writes acknowledged before. stale: the node's current state; needs no leader.",
)
@_timeout_option
@cluster_options
def save(file: str, consistency: str, **options: Any) -> None:
    """Save a backup of the cluster's current state to FILE.

    An existing FILE is replaced only after the backup is complete, verified and synced. - is standard output.

    With --consistency stale, check the printed revision: a node that has restarted without a leader knows only its last
    snapshot. The later writes are in its log, which "raftkv recover" keeps.
    """
    try:
        calls = take_calls(options)
    except click.UsageError as error:
        raise Failure(error.message, "usage") from None  # this command's exit status for an invalid address is 1
    with _plain_errors(), _output(file) as backup:
        fetched = _fetch(calls, backup, consistency)
    _saved(calls, file, fetched, is_streamed=not isinstance(backup, BackupFile))


@snapshot.command(short_help="Save a backup to FOLDER, and delete old ones there.")
@click.argument("folder", type=GivenPath(file_okay=False))
@click.option("--keep", type=click.IntRange(MIN_KEPT), default=28, show_default=True, help="Number of backups.")
@click.option(
    "--leave-free",
    "free_percent",
    type=click.IntRange(0, 99),
    metavar="PERCENT",
    default=20,
    show_default=True,
    help="If less of the file system would be free, a new backup replaces old ones.",
)
@_timeout_option
@cluster_options
def rotate(folder: str, keep: int, free_percent: int, **options: Any) -> None:
    """Save a backup to FOLDER, with the time as its name, and delete old ones there. For a timer or a cron job.

    If space is short, the new backup replaces the oldest ones, but never the last two valid ones. The last two of each
    earlier cluster stay too, in addition to --keep. A failure is also reported to a node, for its metrics.
    """
    calls, backups = take_calls(options), BackupFolder(folder, free_percent=free_percent)
    try:
        with _plain_errors(), backups.locked():
            file = backups.next_path(datetime.now(UTC))
            earlier = backups.heads()  # before any backup makes room
            with backup_file(file, backups.make_room) as backup:
                fetched = _fetch(calls, backup, "linearizable")
            for others in other_backups(file, earlier):
                advice = f"The last {MIN_KEPT} of each stay until you move or delete them."
                click.echo(f"Warning: {folder} has backups of {others}. {advice}", err=True)  # also with --json
            backups.keep(keep)
    except Exception, SystemExit:
        report(calls.urls, calls.settings, is_saved=False)  # if no node is reached, other alerts fire
        raise
    finally:
        for name in backups.deleted:
            calls.note(f"deleted {name}")
    _saved(calls, file, fetched, deleted=backups.deleted)


def _fetch(calls: ClusterCalls, backup: BackupStream, consistency: str) -> DownloadedBackup:
    calls.compare_urls()
    query = f"?fresh=true&consistency={consistency}"
    with progress_stages() as progress:
        return fetch(
            calls.urls, backup, calls.settings, query=query, patience_seconds=calls.timeout_seconds, progress=progress
        )


def _saved(
    calls: ClusterCalls, file: str, fetched: DownloadedBackup, *, is_streamed: bool = False, **more: Any
) -> None:
    """Report a backup to its node and to the user.

    :param is_streamed: whether standard output may have the backup.
    """
    if not report([fetched.address], calls.settings, is_saved=True):
        calls.note(
            f"Warning: the backup is saved, but that could not be reported to {fetched.address} for its metrics."
        )
    facts = {
        "file": file if file == "-" else os.path.abspath(file),
        "address": fetched.address,
        "index": fetched.index,
        "term": fetched.term,
        "revision": fetched.revision,
        "bytes": fetched.size_bytes,
        "checksum": fetched.checksum,
        **more,
    }
    if calls.as_json:
        _print_json(facts, err=is_streamed)
    else:
        click.echo(
            f"{file}: revision {fetched.revision}, entry {fetched.index} of term {fetched.term}, "
            f"{fetched.size_bytes} bytes, checksum {fetched.checksum}",
            err=is_streamed,
        )


@contextmanager
def _output(file: str) -> Iterator[BackupStream]:
    if file == "-":
        if sys.stdout.isatty():
            raise click.UsageError("a backup is not written to a terminal; redirect standard output, or name a file")
        yield BackupStream(sys.stdout.buffer, "standard output")
    elif _is_stream(file):  # a rename would replace it
        with storage_errors("write", file), open(file, "wb") as stream:
            yield BackupStream(stream, file)
    else:
        with backup_file(file) as backup:
            yield backup


@snapshot.command(short_help="Verify the backup in FILE and describe it.")
@click.argument("file", type=GivenPath(dir_okay=False, allow_dash=True))
@key_file_option
@json_option
def status(file: str, keys_path: str | None, as_json: bool) -> None:
    """Verify every byte of the backup in FILE and describe it; - is standard input. FILE can be a snapshot of etcd.

    The exit status is 0 if it is valid, and 1 if it is damaged, not a backup, or its key is missing.
    """
    facts = verified_facts(file, keys_path)
    if as_json:
        _print_json(facts)
        return
    for name, value in facts.items():
        shown = ", ".join(value) if isinstance(value, list) else cell_text(value)
        click.echo(f"{name.replace('_', ' '):<17}{shown}")
    click.echo("the backup is valid")


def verified_facts(file: str, keys_path: str | None) -> dict[str, Any]:
    """Read a whole backup, and return its description."""
    with _plain_errors(), _input(file, keyring_of(keys_path)) as place, progress_stages(in_bytes=False) as progress:
        if is_from_etcd(place):
            return etcd_facts(place, progress)
        return backup_facts(without_padding(place, progress), progress)


@snapshot.command("restore", short_help="Create the data directory of one node of a NEW cluster.")
@click.argument("file", type=GivenPath(dir_okay=False, allow_dash=True), required=False)
@click.option(
    "--config",
    "config_path",
    required=True,
    type=InputFile(dir_okay=False),
    help="Configuration of the node; raft.peers has the members of the new cluster.",
)
@click.option(
    "--archive",
    "archives",
    multiple=True,
    type=GivenPath(file_okay=False),
    help="Directory with archived log entries to replay after the backup. Can be repeated.",
)
@click.option("--to-revision", type=click.IntRange(1), help="Replay up to this revision.")
@click.option(
    "--to-time",
    metavar="ISO8601",
    help="Replay up to this time, such as 2026-11-23T05:00:00Z. The archive must reach it.",
)
@bump_revision_option
@click.option(
    "--token",
    callback=check_text,
    default="",
    help="Any text, the same for all nodes. It changes the id of the new cluster.",
)
@click.option(
    "--skip-unsupported",
    is_flag=True,
    help="Leave out the keys, roles and users of etcd's snapshot that raftkv cannot store, and list them.",
)
@json_option
def restore_(
    file: str | None,
    config_path: str,
    archives: tuple[str, ...],
    to_revision: int | None,
    to_time: str | None,
    margin: int | None,
    token: str,
    skip_unsupported: bool,
    as_json: bool,
) -> None:
    """Create the data directory of one node of a NEW cluster from the backup in FILE.

    Run it for each node of the new cluster, with the same FILE, options and raft.peers, and then start all nodes.
    - is standard input. Without FILE, a snapshot in the archive is used. Encrypted files need encryption.keyFile in the
    configuration. FILE can be a snapshot of etcd, or the file member/snap/db of a stopped etcd.
    """
    target = replay_target(archives, to_revision, to_time)
    if file is None and not archives:
        raise click.UsageError("expected a FILE, or an --archive with a snapshot")
    with _plain_errors(), ExitStack() as stack:
        progress = stack.enter_context(progress_stages(in_bytes=False))
        config = load_config(config_path)
        for warning in config.warnings:
            click.echo(f"Warning: {warning}", err=True)
        keyring = keyring_of(config.encryption_key_file)
        disk = LocalDisk(config.data_dir)
        refuse_used(disk)  # before minutes are spent on the backup
        stack.callback(disk.release)
        base = None if file is None else stack.enter_context(_input(file, keyring))
        rebuilt: RebuiltState
        if base is not None and is_from_etcd(base):
            if archives:
                raise click.UsageError("--archive cannot be combined with a snapshot of etcd")
            rebuilt = stack.enter_context(imported(base, config, progress, skip_unsupported=skip_unsupported))
            disk.prepare()
        else:
            disk.prepare()
            refuse_used(disk)  # again with the lock, before the engine writes to the directory
            rebuilt = rebuild_state(
                base=base and without_padding(base, progress),
                archives=[LocalDisk(path, read_only=True) for path in archives],
                target=target,
                engine=stack.enter_context(temporary_engine(config)),
                keyring=keyring,
                progress=progress,
            )
        made = restore(
            disk,
            rebuilt,
            config=config,
            margin=margin,
            token=token,
            make_id=lambda: secrets.token_hex(16),
            settings=LogSettings(keyring=keyring),
        )
    facts = _restored_facts(config, rebuilt, made)
    if isinstance(rebuilt, ImportedState):
        facts |= {"users_without_login": rebuilt.without_login}
        for warning in import_warnings(rebuilt, config):
            click.echo(f"Warning: {warning}", err=True)
    if as_json:
        _print_json(facts)
    else:
        click.echo(_restored_text(facts))


def _restored_facts(config: NodeConfig, rebuilt: RebuiltState, made: RestoredDirectory) -> dict[str, Any]:
    last_ms = rebuilt.last_time_ms
    return {
        "node_id": config.node_id,
        "data_dir": os.path.abspath(config.data_dir),
        "cluster_id": made.meta.cluster_id,
        "former_cluster_id": made.meta.former_cluster_id,
        "members": sorted(made.snapshot.meta.configuration.members),
        "index": made.snapshot.meta.index,
        "restored_revision": made.old_revision,
        "revision": made.snapshot.revision,
        "keys": rebuilt.store.key_count,
        "closed": not rebuilt.store.accounts.is_open,
        "replayed_entries": rebuilt.replayed,
        "last_replayed": None if last_ms is None else iso_time(last_ms),
    }


def _restored_text(facts: dict[str, Any]) -> str:
    replayed = ""
    if count := facts["replayed_entries"]:
        replayed = f", {count} {'entry' if count == 1 else 'entries'} replayed"
    if facts["last_replayed"]:
        replayed += f", the last of {facts['last_replayed']}"
    next_step = "Run the command for the other members, check that the cluster id is the same, and start all nodes."
    if len(facts["members"]) == 1:
        next_step = "Start the node."
    return (
        f"{facts['data_dir']} is the data directory of {facts['node_id']} in the new cluster {facts['cluster_id']} "
        f"({', '.join(facts['members'])}).\n"
        f"  {counted(facts['keys'], 'key')} as of revision {facts['restored_revision']}{replayed}\n"
        f"  it continues at revision {facts['revision']} or above; earlier revisions are compacted\n"
        f"  {authentication(is_open=not facts['closed'])}\n"
        f"{BEFORE_START}\n{next_step}\n{AFTER_START}"
    )


@snapshot.command("to-etcd", short_help="Convert the backup in FILE into a snapshot that etcd restores.")
@click.argument("file", type=GivenPath(dir_okay=False, allow_dash=True))
@click.argument("output", type=GivenPath(dir_okay=False))
@click.option(
    "--passwords",
    "passwords_path",
    type=InputFile(dir_okay=False),
    help="Passwords for etcd's users: lines of USER:HASH, as 'htpasswd -nB USER' prints them.",
)
@click.option("--namespace", metavar="NAME", help="Convert only this namespace, with its users and the administrators.")
@click.option("--without-accounts", is_flag=True, help="Leave out all users and roles, and turn authentication OFF.")
@click.option(
    "--skip-unsupported",
    is_flag=True,
    help="Leave out what etcd cannot hold, such as other namespaces, locks and passwords, and list it.",
)
@key_file_option
@json_option
def to_etcd(file: str, output: str, keys_path: str | None, as_json: bool, **choices: Any) -> None:
    """Convert the backup in FILE into the file OUTPUT, for 'etcdutl snapshot restore'; - is standard input.

    Keys keep their revisions, versions and leases, and a closed cluster stays closed. OUTPUT is not encrypted. TMPDIR
    needs space for all keys and values.
    """
    if choices["passwords_path"] and choices["without_accounts"]:
        raise click.UsageError("--passwords and --without-accounts cannot be combined")
    if output == "-" or _is_stream(output) or os.path.realpath(output) == os.path.realpath(file):
        raise click.UsageError("OUTPUT: expected a regular file other than FILE")
    with _plain_errors(), _input(file, keyring_of(keys_path)) as place, progress_stages(in_bytes=False) as progress:
        if is_from_etcd(place):
            raise click.ClickException(f"{file} is a snapshot of etcd already; use 'etcdutl snapshot restore'")
        facts = export_to_etcd(without_padding(place, progress), output, progress, **choices)
    for warning in facts["warnings"]:
        click.echo(f"Warning: {warning}", err=True)
    if as_json:
        _print_json(facts)
    else:
        content = ", ".join(counted(facts[f"{kind}s"], kind) for kind in ("key", "lease", "user"))
        click.echo(f"{output}: revision {facts['revision']}, {content}, {facts['bytes']} bytes")
        click.echo(f"  {authentication(is_open=not facts['closed'])}\n{BEFORE_START_OF_ETCD}")


# -- shared --------------------------------------------------------------------------------------------------------


@contextmanager
def _input(file: str, keyring: Keyring) -> Iterator[StoredFile]:
    given = "standard input" if file == "-" else file
    with ExitStack() as stack:
        if file == "-":
            if sys.stdin.isatty():
                raise click.UsageError("a backup is not read from a terminal; redirect standard input, or name a file")
            file = stack.enter_context(spooled(sys.stdin.buffer, "standard input"))
        elif _is_stream(file):
            with storage_errors("read", file):
                stream = stack.enter_context(open(file, "rb"))
            file = stack.enter_context(spooled(stream, file))
        with storage_errors("open", os.path.abspath(file)), open(file, "rb") as opened:
            if found := other_kind(opened.read(BEGINNING_BYTES), "backup"):
                raise click.ClickException(f"{given}: {found}")
        folder, name = os.path.split(os.path.abspath(file))
        yield StoredFile(disk=LocalDisk(folder, read_only=True), file=name, keyring=keyring)


def _is_stream(file: str) -> bool:
    """Return whether a path names a pipe, a device or a file descriptor."""
    return file.startswith(("/dev/std", "/dev/fd/")) or (os.path.exists(file) and not os.path.isfile(file))


def replay_target(archives: tuple[str, ...], to_revision: int | None, to_time: str | None) -> ReplayTarget:
    """Return the end of a replay, from the options of ``restore``."""
    if to_revision is not None and to_time is not None:
        raise click.UsageError("--to-revision and --to-time cannot be combined")
    if (to_revision is not None or to_time is not None) and not archives:
        raise click.UsageError("--to-revision and --to-time require --archive")
    return ReplayTarget(revision=to_revision, time_ms=None if to_time is None else _milliseconds(to_time))


def _milliseconds(text: str) -> int:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        message = f"expected a time such as 2026-11-23T05:00:00Z, got {text!r}"
        raise click.BadParameter(message, param_hint="--to-time") from None
    if moment.tzinfo is None:
        raise click.BadParameter(f"{text!r} has no offset; add Z, or one such as +01:00", param_hint="--to-time")
    return (moment - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)  # a float could lose a millisecond


def _print_json(facts: dict[str, Any], *, err: bool = False) -> None:
    click.echo(json.dumps(facts, indent=2, sort_keys=True), err=err)


@contextmanager
def _plain_errors() -> Iterator[None]:
    """Report expected errors in one line, without a traceback."""
    try:
        yield
    except CorruptData as error:
        raise click.ClickException(
            f"{error.path}: at offset {error.offset}: {error.reason.partition(': ')[2]}"
        ) from None
    except (ConfigurationError, StorageError, ValueError) as error:
        raise click.ClickException(str(error)) from None
