"""``raftkv deploy``: its options, and what it shows. ``deploy/deployment.py`` has the steps."""

import os
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from raftkv.cli.argument_parsing import Duration, GivenPath
from raftkv.cli.bundle import mirror_option
from raftkv.cli.client_calls import json_option
from raftkv.cli.deploy.cluster_folder import ClusterFolder, locked
from raftkv.cli.deploy.deployment import Deployment, NewCluster, Step
from raftkv.cli.deploy.folder_program import Builder, is_source
from raftkv.cli.deploy.folder_record import RECORD_FILE, checked_host
from raftkv.cli.deploy.ssh_machines import SshMachines
from raftkv.cli.failures import Failure
from raftkv.cli.init_command import folder_option
from raftkv.cli.precautions import AFTER_START, SLOW_HOLDERS
from raftkv.cli.printing import json_line, one_line, print_table
from raftkv.cli.snapshot_command import replay_target, restore_, verified_facts

_FILE: Final = GivenPath(exists=True, dir_okay=False, path_type=Path)
_QUESTION: Final = (
    "This stops the cluster, and sets its data aside. An old node that does not answer must never start again.\n"
    f"{SLOW_HOLDERS}\nGive the longest one as --wait.\n"
    "Continue?"
)


@click.command()
@click.argument("program", type=GivenPath(exists=True, path_type=Path), nargs=-1)
@click.option("--dry-run", is_flag=True, help="Show the plan, and change nothing.")
@click.option("--restart", is_flag=True, help="Restart all nodes, one at a time.")
@click.option("--empty", "emptied", multiple=True, metavar="HOST", help="Set its data aside, and let it join again.")
@click.option("--restore", "backup", type=_FILE, help="Replace the cluster by one with the data of this backup.")
@click.option("--restore-option", "options", multiple=True, metavar="TEXT", help="For 'raftkv snapshot restore'.")
@click.option("--new-cluster", "is_new", is_flag=True, help="Replace the cluster by an empty one.")
@click.option(
    "--wait", type=Duration(0, 86_400), default=0.0, metavar="TIME", help="Pause before a new cluster starts."
)
@click.option("--yes", is_flag=True, help="Do not ask before the cluster is replaced.")
@click.option(
    "--adopt",
    is_flag=True,
    help="Accept the machines and their data, and replace their settings, although this copy does not know them.",
)
@mirror_option
@folder_option
@json_option
def deploy(mirror: str | None, dry_run: bool, path: Path, as_json: bool, yes: bool, **choices: Any) -> None:
    """Make the machines equal to the folder of "raftkv init", through ssh and sudo.

    PROGRAM is the release to install, to upgrade to, or to go back to: a clone of raftkv, its wheel, or a file of
    "raftkv bundle" for each architecture. The folder keeps it for later runs. The machines need no Python.

    Nodes restart only if they must, one at a time. A failed change is undone, and stops the run. The command can be
    repeated at any point. Its exit status is 1 if it fails, or skips a machine.
    """
    with ExitStack() as cleanups:
        cleanups.enter_context(locked(path))
        folder = ClusterFolder(path, adopts=choices["adopt"])
        builder = Builder(Path(cleanups.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-"))), mirror)
        short = "/tmp" if os.access("/tmp", os.W_OK) else None  # TMPDIR may be too long for the path of a socket
        sockets = Path(cleanups.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-", dir=short)))
        ssh = cleanups.enter_context(closing(SshMachines(sockets, _ask_password, _report)))
        deployment = Deployment(folder, ssh)
        cleanups.callback(deployment.tidy)
        try:
            steps = _plan(folder, deployment, builder, **choices)
        finally:
            _warn([*builder.warnings, *deployment.skipped.values(), *deployment.warnings])
        plan = [{"hosts": list(step.hosts), "action": step.text} for step in steps if step.text]
        if not as_json and plan:
            print_table(("host", "action"), [list(row.values()) for row in plan])
        result: dict[str, Any] = {"plan": plan}
        try:
            if not dry_run:
                if (choices["backup"] or choices["is_new"]) and not yes:
                    _confirm()
                _run(folder, deployment, steps, result)
        finally:
            if as_json:
                click.echo(json_line({**result, "skipped": deployment.skipped}), nl=False)
            elif rows := result.get("machines"):
                print_table(list(rows[0]), [list(row.values()) for row in rows])
    if not as_json and not plan and not deployment.skipped:
        click.echo("No machine needs a change.")
    if choices["backup"] and not dry_run:
        click.echo(AFTER_START, err=True)
    unequal = [row["host"] for row in result.get("machines", ()) if row["state"] != "equal"]
    if hosts := ", ".join(dict.fromkeys([*deployment.skipped, *unequal])):
        raise Failure(f"not equal to the folder: {hosts}", "failed", outcome="not_applied" if dry_run else "unknown")


def _plan(
    folder: ClusterFolder,
    deployment: Deployment,
    builder: Builder,
    *,
    program: Sequence[Path],
    restart: bool,
    emptied: Sequence[str],
    backup: Path | None,
    options: Sequence[str],
    is_new: bool,
    wait: float,
    adopt: bool,
) -> list[Step]:
    if len(program) > 1 and any(map(is_source, program)):
        raise click.UsageError("expected one clone, one wheel, or bundles")
    if sum(map(bool, (emptied or restart, backup, is_new))) > 1:
        raise click.UsageError("--restore and --new-cluster exclude each other, --empty and --restart")
    if (options and not backup) or (wait and not (backup or is_new)):
        raise click.UsageError("--restore-option needs --restore, and --wait needs that or --new-cluster")
    emptied = [checked_host(each) for each in emptied]
    if unknown := set(emptied).difference(folder.record.hosts):
        raise click.UsageError(f"--empty: expected one of {', '.join(folder.record.hosts)}, got {unknown.pop()}")
    if options:  # a mistyped one would show only after the old cluster has stopped
        arguments = ["-", "--config", str(folder.path / RECORD_FILE), *options]
        given = restore_.make_context("raftkv snapshot restore", arguments).params
        replay_target(given["archives"], given["to_revision"], given["to_time"])
    if not adopt:
        folder.refuse_unrecorded_change()
    if backup or is_new:
        folder.require_secrets(folder.record.hosts)
    deployment.connect(program, builder)
    if adopt:
        deployment.adopt_editions()
    if adopt or folder.is_of_0_13:  # whose editions show that it has had the machines' settings
        deployment.adopt_settings()
    if not backup and not is_new:
        return deployment.plan(emptied, adopts=adopt, restarts=restart)
    description = ""
    if backup:  # before the old cluster stops
        # A folder of 0.11.0 has no such file yet. Git ignores this suffix, in case a kill leaves the file.
        with tempfile.NamedTemporaryFile(dir=folder.path, suffix=".keys") as keys:
            keys.write(folder.keys if any(each.encryption_key_file for each in folder.configs.values()) else b"")
            keys.flush()
            facts = verified_facts(str(backup), keys.name if keys.tell() else None)
        written = datetime.fromtimestamp(backup.stat().st_mtime, UTC)  # its content has no time of day
        description = f"revision {facts['revision']}, file of {written:%Y-%m-%dT%H:%M:%SZ}"
    request = NewCluster(backup=backup, description=description, options=options, wait_seconds=wait)
    return deployment.plan_new_cluster(request)


def _run(folder: ClusterFolder, deployment: Deployment, steps: Sequence[Step], result: dict[str, Any]) -> None:
    """Carry out a plan, and add the state of the machines to the result, also after a failure."""
    _warn(folder.save())
    try:
        for step in steps:
            if step.run:
                if step.text:
                    _report(", ".join(step.hosts), step.text)
                step.run()
    except KeyboardInterrupt:
        message = "interrupted. Each machine completes or undoes its present step"
        raise Failure(message, "failed", outcome="unknown", advice="repeat the command to continue") from None
    except Failure as error:
        error.outcome = "unknown"
        result["machines"] = _states(folder, deployment)
        raise
    result["machines"] = _states(folder, deployment)
    deployment.finish()


def _states(folder: ClusterFolder, deployment: Deployment) -> list[dict[str, Any]]:
    """Return a row for each host, and warn of what needs the operator."""
    earlier, reported = dict(deployment.machines), dict(deployment.skipped)
    deployment.survey([host for host in folder.record.hosts if host in earlier])
    _warn([reason for host, reason in deployment.skipped.items() if host not in reported])
    rows = []
    for host in folder.record.hosts:
        machine = deployment.machines.get(host)
        status = machine.status if machine else {}
        rows.append(
            {
                "host": host,
                "state": "not reached" if not machine else "equal" if machine.is_equal else "differs",
                "node": machine and (status.get("role", "no answer") if machine.is_running else "stopped"),
                "version": status.get("version"),
                "program": machine and machine.program_id,
                "alarms": status.get("alarms"),
            }
        )
        _warn([f"{host} has the alarm {alarm}; run raftkv doctor" for alarm in status.get("alarms", ())])
        _warn([f"{host} has a copy of its key; delete {each}" for each in (machine.key_copies if machine else ())])
    return rows


def _confirm() -> None:
    with suppress(click.Abort):  # the input has ended, as in a job
        if click.confirm(_QUESTION, err=True):
            return
    raise Failure("the cluster stays as it is", "failed", advice="to replace it, answer yes, or give --yes")


def _ask_password(host: str) -> str:
    if not sys.stdin.isatty():
        return sys.stdin.readline().rstrip("\r\n")
    return str(click.prompt(f"Password for sudo on {host}", hide_input=True, err=True))


def _report(host: str, line: str) -> None:
    click.echo(f"{host}: {one_line(line)}", err=True)


def _warn(warnings: Sequence[str]) -> None:
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
