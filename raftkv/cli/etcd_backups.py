"""What ``raftkv snapshot`` reports about a snapshot of etcd that it reads or writes, and when it refuses one."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import click

from raftkv.cli.failures import Failure
from raftkv.cli.printing import replacing_file
from raftkv.config import Limits, NodeConfig
from raftkv.offline.accounts_file import initial_commands
from raftkv.offline.archive_replay import Progress, StoredFile
from raftkv.offline.etcd_accounts import EtcdAccounts, read_passwords, translate_accounts
from raftkv.offline.etcd_export import open_export
from raftkv.offline.etcd_import import ImportedState, import_state
from raftkv.offline.etcd_snapshot import EtcdSnapshot, open_etcd_snapshot
from raftkv.persistence.file_access import storage_errors

_NAMED: Final = 10  # of the unsupported objects, or of the users without a login
_ETCD_REQUEST_BYTES: Final = 1536 * 1024  # etcd's default limits
_ETCD_QUOTA_BYTES: Final = 2 * 1024**3


class _Unsupported:
    """Counts what raftkv cannot store, and keeps the first descriptions."""

    def __init__(self) -> None:
        self.count = 0
        self._first: list[str] = []

    def add(self, description: str) -> None:
        self.count += 1
        if self.count <= _NAMED:
            self._first.append(description)

    def __str__(self) -> str:
        more = [f"and {self.count - _NAMED:,} more"] if self.count > _NAMED else []
        return "".join(f"\n  {line}" for line in (*self._first, *more))


def etcd_facts(place: StoredFile, progress: Progress) -> dict[str, Any]:
    """Read a complete snapshot of etcd, and return its properties."""
    unsupported = _Unsupported()
    with _opened(place, progress) as source:
        import_state(source, limits=Limits(), unsupported=unsupported.add)
    if unsupported.count:
        click.echo(f"Warning: with the default limits, raftkv cannot store:{unsupported}", err=True)
    return {
        "format": "etcd",
        "revision": source.revision,
        "keys": source.key_count,
        "leases": len(source.leases),
        "users": len(source.users),
        "roles": len(source.roles),
        "closed": source.is_closed,
        "unsupported": unsupported.count,
        "bytes": source.size_bytes,
        "checksum": source.checksum,
    }


@contextmanager
def imported(
    place: StoredFile, config: NodeConfig, progress: Progress, *, skip_unsupported: bool
) -> Iterator[ImportedState]:
    """Yield the state of a snapshot of etcd for a node.

    :raises Failure: something would be left out, and that was not allowed.
    """
    unsupported = _Unsupported()
    # The node would ignore this setting, if etcd has users.
    initial = initial_commands(config.auth_initial) if config.auth_initial else ()
    with _opened(place, progress) as source:
        report = _print_skipped if skip_unsupported else unsupported.add
        state = import_state(source, limits=config.limits, unsupported=report, initial_accounts=initial)
        if unsupported.count:
            advice = "Change them in etcd, raise the limits, or leave them out with --skip-unsupported."
            raise Failure(f"nothing was restored, because raftkv cannot store:{unsupported}\n{advice}", "conflict")
        yield state


def import_warnings(state: ImportedState, config: NodeConfig) -> Iterator[str]:
    """Yield what the operator has to do about the accounts."""
    if state.store.accounts.is_open and not config.tls_requires_client_cert:
        yield (
            "the new cluster is open to all clients, since etcd's authentication was not enabled. If etcd ran with "
            "--client-cert-auth, set tls.requireClientCert"
        )
    if names := state.without_login:
        more = f" and {len(names) - _NAMED:,} more (--json lists all)" if len(names) > _NAMED else ""
        socket = config.control_socket_path or "CONTROL_SOCKET"
        yield (
            f"etcd's passwords cannot be imported, so these users cannot log in: {', '.join(names[:_NAMED])}{more}. "
            f"When the nodes run, use 'raftkv user set NAME -a unix:{socket}' with --password, or "
            "--certificate cn:NAME"
        )


def export_to_etcd(
    place: StoredFile,
    output: str,
    progress: Progress,
    *,
    passwords_path: str | None,
    without_accounts: bool,
    skip_unsupported: bool,
    namespace: str | None = None,
) -> dict[str, Any]:
    """Write a backup as a snapshot of etcd, and return its properties.

    :raises Failure: something would be left out, and that was not allowed; or etcd would lock out its operator.
    """
    passwords = read_passwords(passwords_path) if passwords_path else {}
    # The file is created first, so that a wrong path fails at once.
    with (
        storage_errors("write", output),
        replacing_file(output) as file,
        open_export(place, progress, namespace) as export,
    ):
        accounts = EtcdAccounts() if without_accounts else translate_accounts(export.accounts, passwords, namespace)
        skipped, reasons = [*export.unsupported(), *accounts.unsupported], []
        if skipped and not skip_unsupported:
            listed = "".join(f"\n  the {each}" for each in skipped)
            reasons.append(f"etcd cannot hold:{listed}\nLeave them out with --skip-unsupported.")
        if accounts.is_closed and not accounts.can_be_administered:
            names = ", ".join(user.name for user in export.accounts.administrators()[:_NAMED])
            reasons.append(
                f"The cluster is closed, and no administrator ({names}) could log in to etcd. Give one a password with "
                "--passwords, or open etcd to all its clients with --without-accounts."
            )
        if reasons:
            raise Failure("\n".join(("nothing was written.", *reasons)), "conflict")
        with storage_errors("write", output):
            checksum, size_bytes = export.write(file, accounts), file.tell()
    warnings = [f"skipped the {each}" for each in skipped]
    if not accounts.is_closed:
        warnings.append("authentication is off: etcd will serve all clients, unless it runs with --client-cert-auth")
    if accounts.is_root_added:
        warnings.append(
            "added the user 'root' without a password, since etcd needs it to end leases; with --client-cert-auth, "
            "a certificate with the common name root has all rights"
        )
    if export.largest_bytes > _ETCD_REQUEST_BYTES:
        warnings.append(f"to write its largest key again, etcd needs --max-request-bytes above {export.largest_bytes}")
    if size_bytes > _ETCD_QUOTA_BYTES // 2:
        warnings.append("etcd refuses writes when its file reaches --quota-backend-bytes, by default 2 GiB")
    return {
        "file": os.path.abspath(output),
        "revision": export.revision,
        "keys": export.key_count,
        "leases": len(export.leases),
        "users": len(accounts.users),
        "roles": len(accounts.roles),
        "closed": accounts.is_closed,
        "skipped": skipped,
        "warnings": warnings,
        "bytes": size_bytes,
        "checksum": checksum,
    }


@contextmanager
def _opened(place: StoredFile, progress: Progress) -> Iterator[EtcdSnapshot]:
    with open_etcd_snapshot(place, progress) as source:
        if not source.has_checksum:
            click.echo(
                "Warning: the file has no checksum, so damage within keys and values cannot be noticed. A member's "
                "file lacks its last writes unless etcd was stopped cleanly; prefer 'etcdctl snapshot save'",
                err=True,
            )
        yield source


def _print_skipped(description: str) -> None:
    click.echo(f"Warning: skipped the {description}", err=True)
