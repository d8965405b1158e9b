"""``raftkv lease``, and the commands that hold a lease while a program runs: ``lock`` and ``elect``."""

import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from functools import cache
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.argument_parsing import Duration, ProgramArguments, check_text
from raftkv.cli.child_program import POLL_SECONDS, caught_signals, check_program, run_while
from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.cli.failures import CONDITION_STATUS, Failure
from raftkv.cli.marker_file import MarkerFile
from raftkv.cli.printing import counted, one_line, value_fields
from raftkv.client import Leader, LeaseInfo, LockInfo, SemaphoreInfo
from raftkv.client.api.environment import lock_variables
from raftkv.client.api.handles import LockHandle
from raftkv.client.recipes.lease_program import KEEPALIVES_PER_TTL
from raftkv.client.recipes.semaphore_program import semaphore_of
from raftkv.common.key_text import encode_key, key_list_fields
from raftkv.errors import Forbidden, RaftKVError, RequestTimeout

if TYPE_CHECKING:
    from raftkv.client.sync import KVClient

_GRACE_SHARE = 0.25  # of a lock's time to live: a program gets so long to end before the lock can have another holder

_lease_id = click.argument("lease_id", metavar="ID", type=click.IntRange(1))


@click.group()
def lease() -> None:
    """Grant, renew and revoke leases. The keys of a lease (set --lease ID) are deleted when it ends."""


@lease.command()
@click.argument("ttl", type=Duration())
@cluster_command
def grant(calls: ClusterCalls, ttl: float) -> None:
    """Grant a lease for TTL, such as 30s or 10m, and print its ID."""
    with calls.client() as client:
        granted = client.grant_lease(ttl)
    calls.show({"lease": granted.id, "ttl": granted.ttl}, str(granted.id))


@lease.command("keep-alive")
@_lease_id
@click.option("--once", is_flag=True, help="Renew it once, and end.")
@cluster_command
def keep_alive(calls: ClusterCalls, lease_id: int, once: bool) -> None:
    """Renew a lease until Ctrl-C, or until it is revoked."""
    with calls.client(all_members=not once) as client:
        ttl = client.keep_alive(lease_id).ttl
        calls.show({"lease": lease_id, "ttl": ttl}, f"lease {lease_id} renewed for {ttl:.10g} s")
        while not once:
            time.sleep(ttl / KEEPALIVES_PER_TTL)
            while True:
                try:
                    client.keep_alive(lease_id, timeout=min(calls.timeout_seconds, ttl))
                    break
                except RequestTimeout:  # leases do not expire while there is no leader
                    calls.note("The cluster does not answer; trying again.")


@lease.command()
@_lease_id
@cluster_command
def revoke(calls: ClusterCalls, lease_id: int) -> None:
    """End a lease, and delete its keys."""
    with calls.client() as client:
        ended = client.revoke_lease(lease_id)
    calls.show(
        {"lease": lease_id, **asdict(ended)}, f"{counted(ended.deleted, 'key')} deleted, revision {ended.revision}"
    )


@lease.command()
@_lease_id
@cluster_command
def show(calls: ClusterCalls, lease_id: int) -> None:
    """Show the remaining time of a lease, and its first 1,000 keys."""
    with calls.client() as client:
        info = client.lease_info(lease_id)
    summary = f"lease {info.id}: {info.remaining:.1f} of {info.ttl:.10g} s left, {counted(info.count, 'key')}"
    keys = key_list_fields(list(map(encode_key, info.keys)))
    calls.show({**_lease_fields(info), **keys}, "\n".join([summary, *map(one_line, info.keys)]))


@lease.command("list")
@cluster_command
def list_(calls: ClusterCalls) -> None:
    """List all leases. Times are in seconds, and count is the number of keys."""
    with calls.client() as client:
        calls.show_rows(map(_lease_fields, client.leases()), ("lease", "ttl", "remaining", "count"))


def _lease_fields(info: LeaseInfo) -> dict[str, Any]:
    return {"lease": info.id, "ttl": info.ttl, "remaining": info.remaining, "count": info.count}


_program = click.argument("program", nargs=-1, metavar="[-- COMMAND...]")
_ttl = click.option(
    "--ttl",
    type=Duration(1),
    default=10.0,
    metavar="TIME",
    help="Others can take over after this time if this process dies.  [default: 10 seconds]",
)
_label = click.option(
    "--label", callback=check_text, help="Names the holder; empty for none.  [default: host name and process id]"
)
_wait = click.option(
    "--wait", type=Duration(), metavar="TIME", help="Give up after this time; 0: at once.  [default: never]"
)


@click.command(cls=ProgramArguments)
@click.argument("name", callback=check_text, required=False)
@_program
@_ttl
@_wait
@_label
@click.option("--list", "lists", is_flag=True, help="Only list the locks and semaphores that are held, and who waits.")
@click.option("--release", is_flag=True, help="Only take the lock from its holder.")
@cluster_command
def lock(
    calls: ClusterCalls,
    name: str | None,
    program: tuple[str, ...],
    ttl: float,
    wait: float | None,
    label: str | None,
    lists: bool,
    release: bool,
) -> None:
    """Wait for the lock NAME, run COMMAND, and release the lock. Without COMMAND, hold it until Ctrl-C.

    COMMAND gets the fencing token in RAFTKV_LOCK_TOKEN. It is stopped if the lock is lost. The exit status is that of
    COMMAND, or 3 if the lock was not free in time or was lost.

    If the lock cannot be renewed, COMMAND and its children get SIGTERM, and SIGKILL a quarter of --ttl later. After
    Ctrl-C, the lock is held until they have ended; a second signal stops them. After --release, the next holder starts
    at once, while the old COMMAND may still run.
    """
    if lists == (name is not None) or (release and (program or lists)):
        raise click.UsageError("Expected NAME [-- COMMAND...], NAME --release, or --list.")
    check_program(program)
    with calls.client(all_members=not lists and not release) as client:
        if name is None:
            rows = _lock_documents(client) if calls.as_json else _lock_rows(client)
            calls.show_rows(rows, ("name", "token", "lease", "remaining", "waiting", "label", "waiters"))
        elif release:
            result = client.unlock(name)
            calls.show({"name": name, **asdict(result)}, "released" if result.released else "not held")
        else:
            if wait != 0 and sys.stderr.isatty() and (info := client.lock_info(name)).is_held:
                calls.note(f"Waiting for the lock {name!r}{f', which {info.label!r} holds' if info.label else ''} …")
            held = client.lock(name, ttl=ttl, wait=wait, label=label).acquire()
            _hold(calls, held, held.release, program, ttl)


def _locks_with_semaphores(client: KVClient) -> Iterator[tuple[LockInfo, SemaphoreInfo | None]]:
    """Yield each lock, with the semaphore in whose queue it is a place."""

    @cache
    def read(name: str) -> SemaphoreInfo | None:
        try:
            found = client.semaphore_info(name)
        except Forbidden:  # the user may list locks, but not read keys
            return None
        return found if found.holders else None

    for each in client.locks():
        name = semaphore_of(each.name)
        yield each, None if name is None else read(name)


def _lock_documents(client: KVClient) -> Iterator[dict[str, Any]]:
    """Yield each lock, also the places of a semaphore, so that a script can release any of them by its name."""
    for each, semaphore in _locks_with_semaphores(client):
        document = asdict(each)
        if semaphore is not None:
            is_holder = any(holder.name == each.name for holder in semaphore.holders)
            document["semaphore"] = {"name": semaphore.name, "limit": semaphore.limit, "is_holder": is_holder}
        yield document


def _lock_rows(client: KVClient) -> Iterator[dict[str, Any]]:
    """Yield a row for each lock, and one for each semaphore."""
    shown = set()
    for each, semaphore in _locks_with_semaphores(client):
        if semaphore is None:
            yield {**asdict(each), "waiters": _waiters_text(each)}
        elif semaphore.name not in shown:
            shown.add(semaphore.name)
            holders = ", ".join(f"{one.label or 'no label'} (lease {one.lease})" for one in semaphore.holders)
            label = f"semaphore, {len(semaphore.holders)} of {semaphore.limit} held: {holders}"
            yield {
                "name": semaphore.name,
                "waiting": semaphore.waiting,
                "label": label,
                "waiters": _waiters_text(semaphore),
            }


def _waiters_text(info: LockInfo | SemaphoreInfo) -> str:
    labels = [label or "no label" for label in info.waiters]
    return ", ".join([*labels, "…"] if 0 < len(labels) < info.waiting else labels)


@click.command(cls=ProgramArguments)
@click.argument("name", callback=check_text)
@_program
@click.option("--value", help="What to publish as the leader, such as an address.  [default: the host name]")
@_ttl
@_wait
@_label
@click.option("--leader", is_flag=True, help="Only print the leader's value; the exit status is 1 without a leader.")
@click.option("--observe", is_flag=True, help="Only print the value of each leader; an empty line for none.")
@cluster_command
def elect(
    calls: ClusterCalls,
    name: str,
    program: tuple[str, ...],
    value: str | None,
    ttl: float,
    wait: float | None,
    label: str | None,
    leader: bool,
    observe: bool,
) -> None:
    """Wait to be elected in the election NAME, run COMMAND, and resign. Without COMMAND, lead until Ctrl-C.

    COMMAND runs as with lock, and the exit status is the same. Without --wait, a candidate outlasts an outage and a
    full cluster. It fails at its start if no node accepts connections, or if its credentials or rights are refused.
    """
    if leader + observe + bool(program or value) > 1:
        raise click.UsageError("Expected only one of COMMAND or --value, --leader, and --observe.")
    check_program(program)
    with calls.client(all_members=not leader) as client:
        election = client.election(name)
        if observe:
            for each in election.observe(max_outage=None):
                _show_leader(calls, name, each)
        elif leader:
            if (found := election.info().leader) is None:
                raise Failure(f"the election {name!r} has no leader", "not_found")
            _show_leader(calls, name, found)
        else:
            try:
                if wait != 0 and sys.stderr.isatty() and (found := election.info().leader):
                    calls.note(f"{found.text!r} leads; waiting to be elected …")
            except RequestTimeout:
                if wait is not None:  # otherwise the campaign outlasts the outage, and reports it
                    raise
            published = socket.gethostname() if value is None else os.fsencode(value)
            held = election.campaign(published, ttl=ttl, wait=wait, label=label).campaign()
            _hold(calls, held, held.resign, program, ttl)


def _show_leader(calls: ClusterCalls, name: str, leader: Leader | None) -> None:
    label = {"label": leader.label} if leader and leader.label else {}
    fields = leader and {**value_fields(leader.value), "token": leader.token, "lease": leader.lease, **label}
    calls.show({"name": name, "leader": fields}, one_line(leader.value) if leader else "")


def _hold(
    calls: ClusterCalls, held: LockHandle, release: Callable[[], bool], program: Sequence[str], ttl: float
) -> None:
    """Run a program, or wait for a signal; then release the lock, and exit."""
    name, grace_seconds = held.fence.name, ttl * _GRACE_SHARE
    fence = f"{name}={held.token}"
    status: int | None = None  # if the lock was lost
    marker = MarkerFile()

    def may_run() -> bool:
        marker.keep()
        return held.remaining > grace_seconds + 2 * POLL_SECONDS

    try:
        if program:
            variables = calls.variables()
            variables |= lock_variables(held.fence, variables) | marker.create(held.token)
            status = run_while(may_run, program, variables, grace_seconds=grace_seconds, note=calls.note)
        else:
            with caught_signals() as signals:
                calls.show({"name": name, "token": held.token, "lease": held.lease}, fence)
                while not signals and not held.lost:
                    time.sleep(POLL_SECONDS)
            status = 0
    finally:
        was_held, is_confirmed = not held.lost, False
        try:
            if status == 0:
                marker.releasing()
            was_held = is_confirmed = release()
        except RaftKVError:
            calls.note(f"The lock {name!r} could not be released; it ends with its lease.")
        finally:
            marker.close(has_succeeded=status == 0, is_released=is_confirmed)
    if status is None:
        message = f"the lock {name!r} could not be renewed, so {program[0]} was stopped"
    elif not was_held:
        message = f"the lock {name!r} was lost"
    else:
        raise SystemExit(status)
    raise Failure(message, "lock_not_held", outcome="unknown", exit_code=CONDITION_STATUS)
