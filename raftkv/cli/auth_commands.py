"""``raftkv login``, ``logout``, ``auth`` and ``audit``: who may use a cluster, and who did."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any

import click

from raftkv.cli.argument_parsing import GivenPath, InputFile, check_text, read_password
from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.cli.connection_settings import TOKEN_VARIABLE, store_token, stored_token
from raftkv.cli.failures import CONDITION_STATUS, Failure, failure_of
from raftkv.cli.key_file_commands import key_file_option, keyring_of
from raftkv.cli.printing import cell_text, print_table, progress_bar
from raftkv.cli.user_commands import PATHS, account_path, rights_rows
from raftkv.errors import RaftKVError, Unauthenticated

_PAGE_SIZE = 1000

_user = click.option("--user", callback=check_text, help="Only this user.")


@click.command()
@click.argument("user", callback=check_text, required=False)
@partial(cluster_command, sends_password=True)
def login(calls: ClusterCalls, user: str | None) -> None:
    """Log in as USER. The password is asked for, or read from standard input.

    The token is stored in ~/.config/raftkv, and used by later commands with the same addresses.
    """
    if calls.is_control:
        raise click.UsageError("The control socket needs no login; give the HTTP address of a node with -a.")
    calls.settings = calls.settings.with_token(None)
    calls.connect().close()  # fail before the questions
    document = {"user": user or click.prompt("User", err=True), "password": read_password()}
    try:
        session = calls.request("POST", "/v1/auth/login", document)
    except Unauthenticated as error:
        raise Failure("wrong user or password", error.code) from None
    store_token(calls.login_names, session.pop("token"))
    calls.show(session, f"logged in as {session['user']}")
    for variable in filter(os.environ.get, (TOKEN_VARIABLE, "RAFTKV_TOKEN_FILE", "RAFTKV_CERT")):
        calls.note(f"{variable} takes precedence over this login; unset it.")


@click.command()
@cluster_command
def logout(calls: ClusterCalls) -> None:
    """Revoke the token of "raftkv login", and remove it from this machine."""
    token = stored_token(calls.login_names)
    if token is not None:
        calls.settings = calls.settings.with_token(token)
        with suppress(Unauthenticated):  # it has expired
            calls.request("POST", "/v1/auth/logout")
        store_token(calls.login_names, None)
    calls.show({"logged_out": token is not None}, "logged out" if token else "not logged in at these addresses")


@click.group()
def auth() -> None:
    """Close or open the cluster, and check rights."""


@auth.command()
@click.option("--plaintext", is_flag=True, help="Although the members communicate without TLS.")
@cluster_command
def close(calls: ClusterCalls, plaintext: bool) -> None:
    """Require credentials. Before, "auth callers --user anonymous" lists the clients that have none."""
    calls.show(calls.request("POST", "/v1/auth/close", {"plaintext": plaintext}), "the cluster is closed")


@auth.command("open")
@cluster_command
def open_(calls: ClusterCalls) -> None:
    """Give clients without credentials every right except admin."""
    calls.show(calls.request("POST", "/v1/auth/open"), "the cluster is open")


@auth.command()
@cluster_command
def status(calls: ClusterCalls) -> None:
    """Show your user and rights, and whether the cluster is open."""
    own = calls.request("GET", "/v1/auth/self")
    until = f" until {own['expires']}" if own["expires"] else ""
    how = "" if own["how"] in ("anonymous", "control") else f" (by {own['how']}{until})"
    calls.show(own, f"the cluster is {'open' if own['open'] else 'closed'}; you are {own['user']}{how}")
    if not calls.as_json:
        print_table(("rights", "namespace", "on"), rights_rows(own))


@auth.command()
@click.argument("user", callback=check_text)
@click.argument("right", callback=check_text)
@click.argument("key", callback=check_text, required=False)
@cluster_command
def check(calls: ClusterCalls, user: str, right: str, key: str | None) -> None:
    """Explain whether USER has a RIGHT to KEY, or to the cluster. The exit status is 3 if not."""
    where = {} if key is None else {"key": key, "namespace": calls.settings.namespace or "default"}
    found = calls.request("POST", "/v1/auth/check", {"user": user, "right": right, **where})
    calls.show(found, f"{'allowed' if found['allowed'] else 'refused'}: {cell_text(found['because'])}")
    if not found["allowed"]:
        raise SystemExit(CONDITION_STATUS)


@auth.command()
@_user
@cluster_command
def callers(calls: ClusterCalls, user: str | None) -> None:
    """List the recent callers of all nodes. A control socket shows only those of its node."""
    with calls.client() as client:
        cluster = client.cluster()
        urls = {client.status().node_id: calls.urls[0]} if calls.is_control else calls.member_urls(cluster)
    rows, problems = [], []
    for name, url in urls.items():
        try:
            with calls.client_of([calls.verified_url(name, url)], follow_leader=False) as client:
                found = client.request("GET", "/v1/auth/callers", query={"user": user})
            rows += [{"node": name, **each} for each in found["callers"]]
        except RaftKVError as error:
            problems.append((name, failure_of(error)))
    if len(problems) < len(urls):
        calls.show_rows(rows, ("node", "user", "how", "address", "requests", "refused", "last"))
    if others := [member.id for member in cluster.members if member.id not in urls and not member.former]:
        calls.note(f"The callers of {', '.join(others)} are not included; ask there too.")
    if problems:
        names, first = ", ".join(name for name, _ in problems), problems[0][1]
        raise Failure(f"the callers of {names} are missing: {first.message}", first.code)


@auth.command(short_help="Create or update the accounts in FILE.")
@click.argument("file", type=InputFile(dir_okay=False))
@click.option("--dry-run", is_flag=True, help="Only print the changes. The cluster may still refuse one.")
@cluster_command
def apply(calls: ClusterCalls, file: str, dry_run: bool) -> None:
    """Create or update the namespaces, roles and users in FILE, and print what differs.

    FILE has the format of auth.initial. It is checked first, and then its accounts are changed one by one. Accounts
    that it lacks are listed, and kept.
    """
    from raftkv.offline.account_differences import absent_accounts, differences
    from raftkv.offline.accounts_file import read_accounts_file

    wanted = read_accounts_file(file, lambda warning: calls.note(f"Warning: {warning}"))
    with calls.client() as client:
        present = {
            section: {each["name"]: each for each in client.request("GET", PATHS[section[:-1]])[section]}
            for section in wanted
        }
        has_passwords = any("password_hash" in user for user in wanted["users"].values())
        fingerprints = client.request("GET", "/v1/auth/passwords")["fingerprints"] if has_passwords else {}
        changes = differences(wanted, present, fingerprints)
        for change in changes:
            if not dry_run:
                try:
                    client.request("PUT", account_path(change.kind, change.name), change.document)
                except RaftKVError as error:
                    message = f"{change.kind} {change.name}: {failure_of(error).message}"
                    raise Failure(message, error.code, outcome=error.outcome) from None
            calls.show({**change.facts(), "dry_run": dry_run}, change.text(dry_run=dry_run))
    if absent := absent_accounts(wanted, present):
        lines = (f"{section} that the file lacks: {', '.join(names)}" for section, names in absent.items())
        calls.show({"not_in_file": absent}, "\n".join(lines))


@click.command()
@click.argument("prefix", default="", callback=check_text)
@_user
@click.option("--from-revision", type=click.IntRange(1), metavar="N", help="Begin with revision N.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Only the first N entries.")
@click.option(
    "--archive",
    "archives",
    multiple=True,
    type=GivenPath(exists=True, file_okay=False),
    help="Read this log archive instead of the cluster. Can be repeated.",
)
@key_file_option
@cluster_command
def audit(
    calls: ClusterCalls, /, limit: int | None, archives: Sequence[str], keys_path: str | None, **filters: Any
) -> None:
    """List who changed accounts and keys, or only the keys that begin with PREFIX; the oldest change first."""
    query = {name: value for name, value in {**filters, "namespace": calls.settings.namespace}.items() if value}
    entries = _archived_entries(archives, query, keys_path) if archives else _entries(calls, query)
    if not calls.as_json:
        entries = ({**each, "subject": each["key"] or each.get("name")} for each in entries)
    calls.show_rows(islice(entries, limit), ("revision", "time", "user", "address", "action", "namespace", "subject"))


def _entries(calls: ClusterCalls, query: dict[str, Any]) -> Iterator[dict[str, Any]]:
    query = {**query, "limit": _PAGE_SIZE}
    with calls.client() as client:
        page = client.request("GET", "/v1/audit", query=query)
        if page["since_revision"] > query.get("from_revision", 1):
            calls.note(f"The cluster knows who changed keys from revision {page['since_revision']} on.")
        yield from page["entries"]
        while page["continue"] is not None:
            page = client.request("GET", "/v1/audit", query={**query, "continue": page["continue"]})
            yield from page["entries"]


def _archived_entries(
    archives: Sequence[str], query: dict[str, Any], keys_path: str | None
) -> Iterator[dict[str, Any]]:
    from raftkv.access.reads.audit_trail import AuditQuery
    from raftkv.offline.archive_audit import archived_entries
    from raftkv.persistence.disk import LocalDisk

    disks = [LocalDisk(path, read_only=True) for path in archives]
    selection = AuditQuery(**{**query, "prefix": query.get("prefix", "").encode()})
    with progress_bar("reading") as progress:  # ends before the first line is printed
        entries = archived_entries(
            disks, selection, lambda what, done, total: progress(done, total), keyring_of(keys_path)
        )
        first = list(islice(entries, _PAGE_SIZE))
    return (entry.document() for entry in chain(first, entries))
