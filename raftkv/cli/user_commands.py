"""``raftkv user``, ``role``, ``token`` and ``namespace``: show and change accounts. The cluster validates them."""

import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any
from urllib.parse import quote

import click

from raftkv.cli.argument_parsing import Duration, check_text, read_password
from raftkv.cli.client_calls import ClusterCalls, cluster_command, json_option
from raftkv.cli.failures import Failure
from raftkv.cli.printing import json_line, print_table
from raftkv.errors import Conflict, NotFound

Document = dict[str, Any]

PATHS = {"user": "/v1/auth/users", "role": "/v1/auth/roles", "token": "/v1/auth/tokens", "namespace": "/v1/namespaces"}
_COLUMNS = {
    "user": ("name", "roles", "has_password", "certificates", "requests_per_second", "disabled"),
    "token": ("id", "user", "roles", "expires", "note"),
    "namespace": ("name", "keys", "max_keys", "bytes", "max_bytes", "requests_per_second"),
}
_QUOTAS = {
    "keys": "keys",
    "bytes": "keys and values, such as 64MiB",
    "sessions": "client ids",
    "leases": "leases, also those of keys with a TTL",
    "locks": "clients that hold locks or wait for them",
    "lock_bytes": "the names of these locks",
    "watches": "watches on each node",
}
_WRITE_LIMITS = ("max_scan_keys", "write_bytes_per_second")
_COMPARED = {"user": ("roles",), "role": ("grants", "cluster")}
_MAX_PAUSE_SECONDS = 0.1  # after a conflict, so that parallel commands do not collide again

_name = click.argument("name", callback=check_text)
_rate = click.option("--requests-per-second", type=click.IntRange(0), metavar="N", help="Rate limit; 0 for none.")


def account_path(kind: str, name: str) -> str:
    """Return the path of a user, role, token or namespace."""
    if not name:
        raise click.UsageError(f"The name of the {kind} is empty.")
    return f"{PATHS[kind]}/{quote(name, safe='')}"


def rights_rows(holder: Mapping[str, Any]) -> list[tuple[object, ...]]:
    """Return the rights of a role or a caller, each with its namespace and what it applies to."""
    rows: list[tuple[object, ...]] = [
        (each["rights"], each["namespace"], _range_text(each)) for each in holder["grants"]
    ]
    return [*rows, (holder["cluster"], None, "the cluster")] if holder["cluster"] else rows


def _range_text(grant: Mapping[str, Any]) -> str:
    return (
        ", ".join(f"{name} {grant[name]!r}" for name in ("key", "prefix", "start", "end") if grant.get(name))
        or "all keys"
    )


def _list_option(option: str, name: str, metavar: str, text: str) -> Callable[[Any], Any]:
    """Return an option that can be repeated or have commas. Its value is a list, or ``None`` if it is not given."""

    def split(context: click.Context, parameter: click.Parameter, given: tuple[str, ...]) -> list[str] | None:
        return _words(",".join(check_text(context, parameter, given))) if given else None

    return click.option(option, name, multiple=True, callback=split, metavar=f"{metavar},…", help=text)


def _words(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _given(fields: Mapping[str, Any]) -> Document:
    return {name: value for name, value in fields.items() if value is not None}


def _show(calls: ClusterCalls, kind: str, documents: Sequence[Mapping[str, Any]]) -> None:
    if kind == "role" and not calls.as_json:
        rows = [(each["name"], *row) for each in documents for row in rights_rows(each) or [(None, None, None)]]
        print_table(("name", "rights", "namespace", "on"), rows)
    elif kind == "namespace" and not calls.as_json:
        further = [name for name in _QUOTAS if name not in _COLUMNS[kind]]
        shown = [{**each, **{name: _usage(each, name) for name in further}} for each in documents]
        limits = [name for name in _WRITE_LIMITS if any(each.get(name) for each in documents)]
        calls.show_rows(shown, (*_COLUMNS[kind], *further, *limits))
    elif any(each.get("etcd_namespace") for each in documents):
        calls.show_rows(documents, (*_COLUMNS[kind], "etcd_namespace"))
    else:
        calls.show_rows(documents, _COLUMNS.get(kind, ()))


def _usage(document: Mapping[str, Any], name: str) -> object:
    """Return a number of a namespace, with its quota if it has one."""
    quota = document.get(f"max_{name}")
    return f"{document[name]} of {quota}" if quota else document.get(name)


def _put(calls: ClusterCalls, kind: str, name: str, fields: Mapping[str, Any], *, replaces: Document | None) -> None:
    """Set the given fields. ``replaces`` has the values that were read, and is ``None`` for a new account."""
    _show(calls, kind, [calls.request("PUT", account_path(kind, name), {**_given(fields), "replaces": replaces})])


def _change(calls: ClusterCalls, kind: str, name: str, fields_for: Callable[[Document], Document]) -> None:
    """Change a user or role, and begin again if another client changes its roles or rights first.

    :param fields_for: returns the fields to set, given the present document.
    """
    deadline = None
    while True:
        old = calls.request("GET", account_path(kind, name))
        fields = fields_for(old)
        deadline = deadline or time.monotonic() + calls.timeout_seconds  # after the prompt for a password
        try:
            return _put(calls, kind, name, fields, replaces={field: old[field] for field in _COMPARED[kind]})
        except Conflict as error:
            from raftkv.kvstore.account_commands import CHANGED_MEANWHILE

            if str(error) != CHANGED_MEANWHILE:
                raise
        if time.monotonic() > deadline:
            message = f"other clients kept changing the {kind} {name!r}, so this change was not made"
            raise Failure(message, "conflict", advice="repeat it, or give it a longer --timeout")
        time.sleep(random.uniform(0, _MAX_PAUSE_SECONDS))


def _remove(calls: ClusterCalls, kind: str, name: str, **query: str | None) -> None:
    calls.request("DELETE", account_path(kind, name), None, **query)
    calls.show({"removed": name}, f"{kind} {name} removed")


def _group(kind: str, summary: str, *, has_remove: bool = True) -> click.Group:
    """Return a group with the commands ``list``, ``show`` and ``remove``."""
    group = click.Group(kind, help=summary)

    @group.command("list", help=f"List all {kind}s.")
    @cluster_command
    def list_(calls: ClusterCalls) -> None:
        _show(calls, kind, calls.request("GET", PATHS[kind])[f"{kind}s"])

    @group.command(help=f"Show a {kind}.")
    @_name
    @cluster_command
    def show(calls: ClusterCalls, name: str) -> None:
        _show(calls, kind, [calls.request("GET", account_path(kind, name))])

    if has_remove:

        @group.command(help=f"Remove a {kind}.")
        @_name
        @cluster_command
        def remove(calls: ClusterCalls, name: str) -> None:
            _remove(calls, kind, name)

    return group


# -- users ---------------------------------------------------------------------------------------------------------

user = _group("user", "Show and change users. A password is asked for, or read from standard input.")
_roles = _list_option("--role", "roles", "ROLE", "All roles of the user.")
_certificates = _list_option(
    "--certificate",
    "certificates",
    "NAME",
    "Names in certificates that identify the user, such as dns:ci.example or cn:ci.",
)
_etcd_namespace = click.option(
    "--etcd-namespace",
    callback=check_text,
    metavar="NAME",
    help="The namespace of the user's calls of etcd's API; at first 'default'. It grants no right.",
)


@user.command("add")
@_name
@_roles
@click.option("--no-password", is_flag=True, help="For a program, which uses a token or a certificate.")
@_certificates
@_etcd_namespace
@_rate
@cluster_command
def add_user(calls: ClusterCalls, /, name: str, no_password: bool, **fields: Any) -> None:
    """Add a user. The password is asked for, or read from standard input."""
    if not no_password:
        with suppress(NotFound):  # this only spares the prompt; the cluster decides
            calls.request("GET", account_path("user", name))
            raise Failure(f"the user {name!r} exists; change it with 'raftkv user set'", "conflict")
        fields["password"] = read_password(is_new=True)
    _put(calls, "user", name, fields, replaces=None)


@user.command("set")
@_name
@_roles
@_list_option("--add-role", "added", "ROLE", "Add these roles.")
@_list_option("--remove-role", "removed", "ROLE", "Remove these roles.")
@click.option("--password/--no-password", default=None, help="Ask for a new password, or remove it.")
@click.option("--disable/--enable", "disabled", default=None, help="Refuse all requests of the user, or stop that.")
@_certificates
@_etcd_namespace
@_rate
@cluster_command
def set_user(
    calls: ClusterCalls,
    /,
    name: str,
    added: list[str] | None,
    removed: list[str] | None,
    password: bool | None,
    **fields: Any,
) -> None:
    """Change a user. Fields without an option are kept."""
    new_password = cache(partial(read_password, is_new=True))

    def fields_for(old: Document) -> Document:
        changed = dict(fields)
        if added or removed:
            if fields["roles"] is not None:
                raise click.UsageError("Give either --role, or --add-role and --remove-role.")
            if missing := sorted(set(removed or ()) - set(old["roles"])):
                raise Failure(f"{name} does not have the role {missing[0]!r}", "not_found")
            changed["roles"] = sorted({*old["roles"], *(added or ())} - set(removed or ()))
        if password is not None:
            changed |= {"password": new_password()} if password else {"password_hash": ""}
        return changed

    _change(calls, "user", name, fields_for)


@user.command("hash")
@click.option("--min-length", type=click.IntRange(1), help="Least length, like the setting auth.minPasswordLength.")
@json_option
def hash_(min_length: int | None, as_json: bool) -> None:
    """Print the password_hash for an accounts file. This needs no cluster."""
    from raftkv.access.passwords import hash_password
    from raftkv.config.node_config import MIN_PASSWORD_CHARACTERS

    hashed = hash_password(read_password(is_new=True), min_length or MIN_PASSWORD_CHARACTERS)
    click.echo(json_line({"password_hash": hashed}) if as_json else hashed, nl=not as_json)


# -- roles ---------------------------------------------------------------------------------------------------------

role = _group("role", "Show and change roles, which grant rights to keys and to the cluster.")


def _rights_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in (
        _list_option(
            "--cluster", "cluster", "RIGHT", "All rights to the cluster: monitor, operate, backup, admin; or none."
        ),
        click.option(
            "--grant-key",
            "keys",
            multiple=True,
            callback=check_text,
            metavar="RIGHTS:KEY",
            help="Likewise for one key.",
        ),
        click.option(
            "--grant",
            "prefixes",
            multiple=True,
            callback=check_text,
            metavar="RIGHTS:PREFIX",
            help="Rights to a prefix in --namespace: read, write, lock; or none. Can be repeated.",
        ),
    ):
        command = option(command)
    return command


@role.command("add")
@_name
@_rights_options
@cluster_command
def add_role(calls: ClusterCalls, /, name: str, **rights: Any) -> None:
    """Add a role. For example: raftkv role add app --grant read,write:app/"""
    _put(calls, "role", name, _changed_role(calls, {"grants": [], "cluster": []}, **rights), replaces=None)


@role.command("set")
@_name
@_rights_options
@cluster_command
def set_role(calls: ClusterCalls, /, name: str, **rights: Any) -> None:
    """Change a role. Its grants for other prefixes and keys are kept; --grant none:app/ removes one."""
    _change(calls, "role", name, partial(_changed_role, calls, **rights))


def _changed_role(
    calls: ClusterCalls, old: Document, prefixes: Sequence[str], keys: Sequence[str], cluster: list[str] | None
) -> Document:
    namespace = calls.settings.namespace or "default"
    kept, added = old["grants"], []
    for field, text in [*(("prefix", each) for each in prefixes), *(("key", each) for each in keys)]:
        rights, colon, bound = text.partition(":")
        if not colon or (field == "prefix" and bound.endswith("*")):
            raise click.UsageError(
                f"{text!r}: expected RIGHTS:{field.upper()} without wildcards, such as read,write:app/"
            )
        grant = {"namespace": namespace, field: bound, "rights": _words(rights)}
        others = [each for each in kept if (each["namespace"], _range_text(each)) != (namespace, _range_text(grant))]
        if rights != "none":
            added.append(grant)
        elif others == kept:
            raise Failure(f"the role has no grant for {_range_text(grant)} in the namespace {namespace}", "not_found")
        kept = others
    return {
        "grants": kept + added,
        "cluster": old["cluster"] if cluster is None else [] if cluster == ["none"] else cluster,
    }


# -- tokens --------------------------------------------------------------------------------------------------------

token = click.Group("token", help="Create, list and revoke the tokens of programs. A token cannot be changed.")
_owner = click.argument("user", required=False, callback=check_text)
_token_id = click.argument("token_id", metavar="ID", callback=check_text)


@token.command("add")
@_owner
@_list_option("--role", "roles", "ROLE", "Only these of the user's roles.")
@click.option("--ttl", type=Duration(1), metavar="TIME", help="Expire after this time, such as 90d.  [default: never]")
@click.option("--note", callback=check_text, help="What the token is for.")
@cluster_command
def add_token(calls: ClusterCalls, /, **fields: Any) -> None:
    """Create a token for USER, or for yourself, and print it."""
    if fields["user"] == "":  # an unset variable in a script must not create a token of the administrator
        raise click.UsageError("USER is empty.")
    created = calls.request("POST", PATHS["token"], _given(fields))
    calls.show(created, created["token"])
    calls.note(f"The token is shown only once. Its id is {created['id']}.")


@token.command("list")
@_owner
@cluster_command
def list_tokens(calls: ClusterCalls, user: str | None) -> None:
    """List the tokens of USER, or all that you may see."""
    _show(calls, "token", calls.request("GET", PATHS["token"], user=user)["tokens"])


@token.command("show")
@_token_id
@cluster_command
def show_token(calls: ClusterCalls, token_id: str) -> None:
    """Show a token, without its secret."""
    _check_id(token_id)
    found = [each for each in calls.request("GET", PATHS["token"])["tokens"] if each["id"] == token_id]
    if not found:
        raise Failure(f"there is no token with the id {token_id!r}", "not_found")
    _show(calls, "token", found)


@token.command("remove")
@_token_id
@cluster_command
def remove_token(calls: ClusterCalls, token_id: str) -> None:
    """Revoke a token."""
    _check_id(token_id)
    _remove(calls, "token", token_id)


def _check_id(token_id: str) -> None:
    """Keep a secret out of paths and messages, which are logged."""
    if token_id.startswith("rkv_"):
        raise click.UsageError("Expected the id that 'raftkv token list' shows, not the token itself.")


# -- namespaces ----------------------------------------------------------------------------------------------------


def _size_bytes(text: str) -> int:
    """Parse a size as in a configuration file."""
    import yaml

    from raftkv.config.setting_kinds import InvalidValue, Size

    try:
        return Size(0, 2**53).read(yaml.ScalarNode("tag:yaml.org,2002:str", text))
    except InvalidValue:
        raise ValueError(f"{text!r} is not a number of bytes, or a size such as 512KiB or 64MiB.") from None


namespace = _group(
    "namespace", "Show and change namespaces, each of which has its own keys and quotas.", has_remove=False
)


_scan_keys = click.option(
    "--max-scan-keys", type=click.IntRange(0), metavar="N", help="Keys in the ranges of one transaction; 0 for any."
)
_write_rate = click.option(
    "--write-bytes-per-second", type=_size_bytes, metavar="SIZE", help="Rate limit, such as 512KiB; 0 for none."
)


def _quotas(command: Any) -> Any:
    """Add an option for each quota."""
    command = _scan_keys(_write_rate(command))
    for name, what in reversed(_QUOTAS.items()):
        kind, metavar = (_size_bytes, "SIZE") if name.endswith("bytes") else (click.IntRange(0), "N")
        option = f"--max-{name.replace('_', '-')}"
        command = click.option(option, type=kind, metavar=metavar, help=f"Quota of {what}; 0 for none.")(command)
    return command


@namespace.command("add")
@_name
@_quotas
@_rate
@cluster_command
def add_namespace(calls: ClusterCalls, /, name: str, **quotas: int | None) -> None:
    """Add a namespace."""
    _put(calls, "namespace", name, quotas, replaces=None)


@namespace.command("set")
@_name
@_quotas
@_rate
@cluster_command
def set_namespace(calls: ClusterCalls, /, name: str, **quotas: int | None) -> None:
    """Change the quotas of a namespace."""
    _put(calls, "namespace", name, quotas, replaces={})


@namespace.command("remove")
@_name
@click.option("--force", is_flag=True, help="Also delete its keys.")
@cluster_command
def remove_namespace(calls: ClusterCalls, name: str, force: bool) -> None:
    """Remove an empty namespace, in which no role has rights."""
    _remove(calls, "namespace", name, force="true" if force else None)
