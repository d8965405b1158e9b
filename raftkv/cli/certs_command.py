"""``raftkv certs``: a certificate authority for the nodes and users of a cluster."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import update_wrapper
from pathlib import Path
from typing import Any, Final

import click
from cryptography import x509

from raftkv.cli.argument_parsing import GivenPath, input_path
from raftkv.cli.client_calls import json_option
from raftkv.cli.deploy.folder_record import INIT_FOLDER, RECORD_FILE, read_record
from raftkv.cli.failures import Failure
from raftkv.cli.printing import counted, json_line, print_table
from raftkv.common.dialing.host_names import Dialing
from raftkv.common.dialing.socket_race import connect_socket
from raftkv.common.file_kinds import is_content
from raftkv.common.tls import is_plain_server, server_name, ssl_problem, unverified_context
from raftkv.config import Address, load_config
from raftkv.config.node_config import DEFAULT_NODE_NAME
from raftkv.errors import ConfigurationError
from raftkv.transport.certificate_authority import RENEWAL_DAYS, STILL_VALID, CertificateFolder, host_name
from raftkv.transport.certificate_files import date_text, expires_soon, member_name, names_of, read_certificates

_FOLDER: Final = Path("certs")
_LOCAL_FOLDER: Final = Path("raftkv-data/certs")  # of "raftkv cluster --tls"
_CONNECT_SECONDS: Final = 10.0


@dataclass(frozen=True)
class _Report:
    """The output of a command: certificates as from :func:`_describe`, and the next step."""

    certificates: Sequence[Mapping[str, Any]]
    advice: str = ""
    warning: str = ""


@click.group()
def certs() -> None:
    """Create, renew and revoke certificates for TLS.

    The folder has the CA (ca.crt, ca.key), a tls.dir for each node, and the certificates of users. Keep ca.key secret;
    no node needs it.
    """


def _folder_command(function: Callable[..., _Report]) -> Callable[..., None]:
    """Add ``--dir`` and ``--json`` to a command, pass it the folder, and print its report."""

    def call(folder: Path | None, as_json: bool, **arguments: Any) -> None:
        if folder is None:
            folder = next(filter(Path.exists, (_FOLDER, INIT_FOLDER, _LOCAL_FOLDER)), _FOLDER)
        try:
            report = function(CertificateFolder(folder, now=datetime.now(UTC)), **arguments)
        except ConfigurationError as error:
            raise Failure(str(error), "bad_request") from None
        except OSError as error:
            raise Failure(f"{error.filename or folder}: {error.strerror}", "failed") from None
        if as_json:
            warnings = {"warnings": [report.warning]} if report.warning else {}
            click.echo(json_line({"certificates": report.certificates, **warnings}), nl=False)
            return
        rows = [
            (each["source"], each["state"], each["expires"][:10], each["issuer"], " ".join(each["names"]) or None)
            for each in report.certificates
        ]
        if rows:
            print_table(("certificate", "state", "expires", "issuer", "names"), rows)
        if report.advice:
            click.echo(report.advice)
        if report.warning:
            click.echo(f"warning: {report.warning}", err=True)

    kind = GivenPath(file_okay=False, path_type=Path)
    default = f"{_FOLDER}, or an existing {INIT_FOLDER} or {_LOCAL_FOLDER}"
    option = click.option("--dir", "folder", type=kind, help=f"Folder of the files.  [default: {default}]")
    return option(json_option(update_wrapper(call, function)))


@certs.command(short_help="Create a CA, and certificates for nodes.")
@click.argument("nodes", nargs=-1, required=True, metavar="(CONFIG | NODE=HOST,...)...")
@_folder_command
def create(folder: CertificateFolder, nodes: Sequence[str]) -> _Report:
    """Create a CA, and a folder with a certificate for each node. Existing files are kept, so nodes can be added.

    Give a node as its configuration file, or as its id with the names and addresses that clients use:

    \b
      raftkv certs create conf/node*.yaml
      raftkv certs create node1=kv1.example,10.0.0.1 node2=kv2.example
    """
    given = list(_nodes(nodes))
    if click.get_current_context().params["folder"] is None:
        folder = _default_folder(given, folder)
    wanted = {folder.node_path(node.node_id): node for node in given}  # checks all before the first file
    is_new_authority = folder.create_authority()
    found = [_describe_file(folder, folder.authority_path, "created" if is_new_authority else "")]
    for path, node in wanted.items():
        is_new = folder.add_node(node.node_id, node.hosts, node_name=node.node_name)
        found.append(_describe_file(folder, path, "created" if is_new else ""))
        missing = {member_name(node.node_name, node.node_id), *map(host_name, node.hosts)} - set(found[-1]["names"])
        if missing:
            click.echo(f"warning: {path} lacks {', '.join(sorted(missing))}; remove its folder and repeat", err=True)
    advice = f"Copy each node's folder to that node, and set tls.dir. Clients need {folder.authority_path}."
    if is_new_authority:
        advice += "\nThe CA is new. To add nodes to a cluster with TLS, give the folder of its ca.key with --dir."
    return _Report(found, advice)


def _default_folder(nodes: Sequence[_WantedNode], existing: CertificateFolder) -> CertificateFolder:
    """Return the folder for these nodes: nodes that join need their cluster's CA, and others not that of a trial."""
    own = {node.rpc_address for node in nodes}
    if not all(node.join and own.isdisjoint(node.join) for node in nodes):
        return CertificateFolder(_FOLDER, now=existing.now)
    if not existing.authority_path.exists():
        raise ConfigurationError(
            f"{nodes[0].node_id} joins a cluster that would not trust a new CA, and {existing.path} has none; "
            "give the folder of the cluster's ca.key with --dir"
        )
    return existing


@certs.command()
@click.argument("name")
@_folder_command
def user(folder: CertificateFolder, name: str) -> _Report:
    """Create a certificate with which a user logs in."""
    path = folder.user_path(name)
    found = _describe_file(folder, path, "created" if folder.add_user(name) else "")
    if found["state"] == "revoked":
        raise ConfigurationError(f"{path} is revoked; for a new certificate, remove it and its key")
    return _Report([found], f"Use it with --cert {path} --key {path.with_suffix('.key')}")


@certs.command()
@click.option(
    "--days",
    type=click.IntRange(0, 36_500),
    default=RENEWAL_DAYS,
    show_default=True,
    help="Renew those with fewer days left.",
)
@_folder_command
def renew(folder: CertificateFolder, days: int) -> _Report:
    """Renew the certificates of nodes and users that expire soon. Warn if the CA expires within a year."""
    found = [_describe_file(folder, path, "renewed") for path in folder.renew(within_days=days)]
    warning = ""
    if end := folder.early_end():
        warning = (
            f"the CA {folder.authority_path} {'expires' if folder.now < end else 'expired'} on {date_text(end)}, "
            "and all its certificates with it; see 'Replace the CA' in the manual"
        )
    nothing = f"No {'other ' if warning else ''}certificate expires within {counted(days, 'day')}."
    return _Report(found, f"Give the users their files. {_for_nodes(folder)}" if found else nothing, warning)


@certs.command()
@click.argument("name")
@_folder_command
def revoke(folder: CertificateFolder, name: str) -> _Report:
    """Revoke all certificates of a node or user."""
    found = [
        _describe(each, name, folder.now, "revoked" if folder.is_revoked(each) else "") for each in folder.revoke(name)
    ]
    warning = STILL_VALID if any(each["state"].startswith(("valid", "expires")) for each in found) else ""
    return _Report(found, f"Every node needs {folder.revocation_path}. {_for_nodes(folder)}", warning)


@certs.command("replace-ca", short_help="Replace the CA, in three stages.")
@click.argument("stage", type=click.Choice(("trust", "switch", "finish")))
@click.option("--installed", is_flag=True, help="The nodes got the last stage without 'raftkv deploy'.")
@_folder_command
def replace_ca(folder: CertificateFolder, stage: str, installed: bool) -> _Report:
    """Replace the CA while the cluster serves. All nodes and clients need the files of a stage before the next one.

    \b
      trust   Create a new CA, and add it to ca.crt. The old ca.key is not needed.
      switch  Give all nodes and users new keys and certificates of that CA.
      finish  Remove the old CA from ca.crt.
    """
    if stage != "trust" and not installed and (folder.path / RECORD_FILE).exists():
        deployed = read_record(folder.path).authorities
        if stage == "switch" and folder.next_authority_path.exists():
            needed = folder.next_authority_path
        else:
            needed, deployed = folder.authority_path, deployed[:1]
        if read_certificates(needed)[0].subject.rfc4514_string() not in deployed:
            raise ConfigurationError("some machines lack the files of the last stage; first run: raftkv deploy")
    if stage == "switch":
        found = [_describe_file(folder, path, "created") for path in folder.switch_authority()]
        return _Report(found, f"Give the users their new certificates and keys. {_for_nodes(folder)}")
    if stage == "trust":
        folder.trust_next_authority()
    else:
        folder.drop_old_authority()
    path = folder.authority_path
    found = [_describe(each, str(path), folder.now, "trusted") for each in read_certificates(path)]
    return _Report(found, f"Give every client {path}. {_for_nodes(folder)}")


def _for_nodes(folder: CertificateFolder) -> str:
    """Return how the nodes get changed files."""
    if (folder.path / RECORD_FILE).exists():
        return "For the nodes, run: raftkv deploy"
    return "Make each node's tls.dir equal to its folder; nodes load changed files within 10 seconds."


@certs.command()
@click.argument("address", required=False, metavar="[HOST:PORT]")
@_folder_command
def show(folder: CertificateFolder, address: str | None) -> _Report:
    """Show the certificates of a folder or a port.

    The folder may also be the tls.dir of a node. The certificate of a port is shown without verifying it.
    """
    if address is not None:
        return _Report([_describe(_certificate_of_port(address), address, folder.now, "unverified")])
    paths = [*sorted(folder.path.glob("*.crt")), *folder.certificate_paths()]
    if not paths:
        raise ConfigurationError(f"{folder.path} has no certificates; give their folder with --dir")
    return _Report([_describe_file(folder, path) for path in paths])


@dataclass(frozen=True)
class _WantedNode:
    node_id: str
    hosts: list[str]
    node_name: str = DEFAULT_NODE_NAME
    rpc_address: str = ""
    join: Sequence[str] = ()


def _nodes(arguments: Sequence[str]) -> Iterator[_WantedNode]:
    """Yield the nodes of the arguments. A node that is given twice gets the hosts of both."""
    found: dict[str, _WantedNode] = {}
    for argument in arguments:
        node_id, equals, listed = argument.partition("=")
        if equals and not is_content(argument) and not Path(argument).exists():
            hosts, node = listed.replace(",", " ").split(), _WantedNode(node_id, [])
        else:
            config = load_config(input_path(argument))
            advertised = (config.http_advertised_addr, config.rpc_advertised_addr, config.raft_advertised_addr)
            addresses = (*map(Address.parse, advertised), config.http_addr, config.rpc_addr)
            hosts = [each.host for each in addresses if not each.is_wildcard]
            node = _WantedNode(config.node_id, [], config.tls_node_name, config.rpc_advertised_addr, config.join)
        for host in hosts:
            host_name(host)
        found.setdefault(node.node_id, node).hosts.extend(hosts)
    yield from found.values()


def _certificate_of_port(text: str) -> x509.Certificate:
    try:
        address = Address.parse(text.removeprefix("https://").rstrip("/"))
    except ValueError:
        raise click.UsageError(f"expected HOST:PORT, got {text!r}; give a folder with --dir") from None
    try:
        with (
            connect_socket(Dialing(host := address.host or "localhost", address.port), _CONNECT_SECONDS) as plain,
            unverified_context().wrap_socket(plain, server_hostname=server_name(host)) as encrypted,
        ):
            found = encrypted.getpeercert(binary_form=True)
    except OSError as error:
        raise Failure(
            f"{address}: {'it does not speak TLS' if is_plain_server(error) else ssl_problem(error)}", "unreachable"
        ) from None
    return x509.load_der_x509_certificate(found or b"")


def _describe_file(folder: CertificateFolder, path: Path, state: str = "") -> dict[str, Any]:
    certificate = read_certificates(path)[0]
    return _describe(certificate, str(path), folder.now, "revoked" if folder.is_revoked(certificate) else state)


def _describe(certificate: x509.Certificate, source: str, now: datetime, state: str) -> dict[str, Any]:
    expires = certificate.not_valid_after_utc
    is_due = expires_soon(certificate, now, timedelta(days=RENEWAL_DAYS))
    by_time = "expired" if expires < now else "expires soon" if is_due else "valid"
    return {
        "source": source,
        "state": state or by_time,
        "expires": f"{expires:%Y-%m-%dT%H:%M:%SZ}",
        "issuer": certificate.issuer.rfc4514_string().removeprefix("CN="),
        "names": names_of(certificate),
    }
