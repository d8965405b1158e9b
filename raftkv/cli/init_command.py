"""``raftkv init``: the files for a new cluster with TLS and logins, in a folder that ``raftkv certs`` also manages.

A file is only written if it is missing, so a run can be repeated or continued. The exceptions are the three files that
list the machines. ``init_files`` has the files that are copied; some are links to ``deploy``.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import click

from raftkv.cli.argument_parsing import GivenPath
from raftkv.cli.certs_command import INIT_FOLDER
from raftkv.cli.client_calls import json_option
from raftkv.cli.printing import json_line, print_table
from raftkv.common.private_files import private_file
from raftkv.config import Address
from raftkv.errors import ConfigurationError
from raftkv.transport.certificate_authority import CertificateFolder, host_name
from raftkv.transport.certificate_files import names_of, read_certificates, read_key

_FILES: Final = Path(__file__).with_name("init_files")
_NODE_FILES: Final = ("accounts.yaml", "install.sh", "raftkv.service", "raftkv-backup.service", "raftkv-backup.timer")
_RECORD: Final = "cluster.json"
#: The other names in the folder, which a host cannot have.
_TAKEN: Final = {
    _RECORD,
    "admin.env",
    "alerts.yml",
    "prometheus.yml",
    "ca.crt",
    "ca.key",
    "crl.pem",
    "issued.pem",
    "users",
}
_LABEL: Final = r"(?!-)[a-z0-9_-]{1,63}(?<!-)"
#: It is also the node's id, which limits its length. A number at the end is a mistyped IP address.
_NAME: Final = re.compile(rf"(?=.{{1,128}}$)({_LABEL}\.)*(?![0-9]+$){_LABEL}")
_HTTP_PORT: Final = 8080
_RPC_PORT: Final = 8081
_RAFT_PORT: Final = 8082

_NODE: Final = f"""\
# docs/configuration.md explains the settings.
httpAddr: ":{_HTTP_PORT}"
rpcAddr: ":{_RPC_PORT}"
tls:
  dir: /etc/raftkv/tls
auth:
  initial: /etc/raftkv/accounts.yaml
raft:
  nodeID: "{{node_id}}"
  bindAddr: ":{_RAFT_PORT}"
  advertisedAddr: "{{address}}"
  dataDir: /var/lib/raftkv
  {{members}}
"""
_TARGETS_MARK: Final = '  # "raftkv init" updates this line'
_SCRAPING: Final = f"""\
- targets: []{_TARGETS_MARK}
    scheme: https
    tls_config: {{ca_file: ca.crt, cert_file: users/prometheus.crt, key_file: users/prometheus.key}}
"""


@dataclass(frozen=True, kw_only=True)
class _Cluster:
    """What earlier runs have decided. The folders of the nodes cannot show it, since they may have been moved away.

    :ivar peers: the hosts of the first run, which bootstrap the cluster; all others join it.
    :ivar hosts: all present hosts.
    :ivar proxies: further names for the certificates of the nodes.
    """

    peers: list[str]
    hosts: list[str]
    proxies: list[str]


@click.command()
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@click.option("--proxy", "proxies", multiple=True, metavar="NAME", help="A proxy's name or address. Can be repeated.")
@click.option(
    "--dir",
    "path",
    type=GivenPath(file_okay=False, path_type=Path),
    default=INIT_FOLDER,
    show_default=True,
    help="Folder of the files.",
)
@json_option
def init(hosts: Sequence[str], proxies: Sequence[str], path: Path, as_json: bool) -> None:
    """Write the files for a cluster with TLS, logins, backups and monitoring. No machine is contacted.

    Each HOST is the name or IP address by which the other nodes and the clients reach a machine:

    \b
      raftkv init node1.example node2.example node3.example

    Each machine gets a folder with an install.sh. The rest stays with you: the CA's key, admin.env for your shell, and
    prometheus.yml.

    A later run keeps all keys and all files of the nodes. A further HOST gets a folder that joins the cluster.
    """
    given = _checked_hosts(hosts)
    certificates = CertificateFolder(path, now=datetime.now(UTC))
    cluster = _planned(certificates, given, [_checked_host(each) for each in proxies])
    is_new = not (path / _RECORD).exists()
    if is_new:  # so that a run that is interrupted can be continued
        path.mkdir(parents=True, exist_ok=True)
        path.chmod(0o700)
        _write(path / _RECORD, json_line(asdict(cluster)).decode())
    certificates.create_authority()
    for user in ("admin", "prometheus"):
        certificates.add_user(user)
    written = [host for host in given if _write_node(certificates, cluster, host)]
    _write(path / _RECORD, json_line(asdict(cluster)).decode())
    _write_environment(certificates, cluster)
    warnings = [*_write_prometheus(path, cluster), *_missing_names(certificates, cluster)]
    if is_new and len(given) % 2 == 0:
        warnings.append(f"{len(given)} nodes tolerate no more failures than {len(given) - 1}; expected an odd number")
    if not is_new and (joining := [host for host in written if host not in cluster.peers]):
        warnings.append(
            f"{', '.join(joining)} can only join the cluster of {', '.join(cluster.peers)}. "
            f"If you have not installed that one, and want other machines instead, delete {path} and repeat"
        )
    rows = [
        {
            "host": host,
            "folder": str(path / _node_id(host)),
            "state": "written" if host in written else "kept",
            "first_start": "bootstraps" if host in cluster.peers else "joins",
        }
        for host in cluster.hosts
    ]
    if as_json:
        click.echo(json_line({"nodes": rows, "warnings": warnings}), nl=False)
        return
    print_table(list(rows[0]), [list(row.values()) for row in rows])
    if written:
        click.echo("Copy each written folder to its machine, with the wheel of raftkv. There, run:")
        click.echo("  sudo sh FOLDER/install.sh WHEEL")
    click.echo(f"To use the cluster as its administrator, run:\n  source {shlex.quote(str(path / 'admin.env'))}")
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)


def _checked_host(text: str) -> str:
    """Return a host in its one spelling: a name in lower case, or an IP address without brackets."""
    kind, _, host = host_name(text).partition(":")
    if kind == "dns" and not _NAME.fullmatch(host):
        raise ConfigurationError(f"expected an IP address, or a host name of at most 128 characters, got {text!r}")
    if kind == "ip" and ("%" in text or ip_address(host).is_unspecified or ip_address(host).is_multicast):
        raise ConfigurationError(f"expected the address by which other machines reach one machine, got {text!r}")
    return host


def _checked_hosts(texts: Sequence[str]) -> list[str]:
    hosts = [_checked_host(text) for text in texts]
    for host in hosts:
        if hosts.count(host) > 1:
            raise ConfigurationError(f"{host} is given twice; expected a machine for each node")
        if host in _TAKEN:
            raise ConfigurationError(f"{host} is also the name of a file of this command; give the host's full name")
    return hosts


def _node_id(host: str) -> str:
    """Return the id of a host's node, which is also the name of its folder."""
    return host.replace(":", "_")


def _planned(certificates: CertificateFolder, given: Sequence[str], proxies: Sequence[str]) -> _Cluster:
    """Return the cluster with the given hosts, and without those whose certificates are revoked. Nothing is written."""
    folder = certificates.path
    earlier = _recorded(folder) or _Cluster(peers=list(given), hosts=[], proxies=[])
    if certificates.certificate_paths() and not certificates.authority_path.exists():
        raise ConfigurationError(f"{certificates.authority_path} is missing; copy it from the folder of a node")
    hosts = []
    for host in dict.fromkeys([*earlier.hosts, *given]):
        path = certificates.node_path(_node_id(host))
        if not path.exists() or not certificates.is_revoked(read_certificates(path)[0]):
            hosts.append(host)
        elif host in given:
            raise ConfigurationError(f"{path} is revoked; leave {host} out, or delete its folder for a new certificate")
    if len(hosts) > 1 and (local := [host for host in hosts if Address(host, _RAFT_PORT).is_loopback]):
        raise ConfigurationError(
            f"other machines cannot reach {local[0]}; for nodes on one machine, run: raftkv cluster"
        )
    if len(hosts) == 1 and hosts[0] not in earlier.peers:
        raise ConfigurationError(f"{folder} has no other node that {hosts[0]} could join; give another --dir")
    return _Cluster(peers=earlier.peers, hosts=hosts, proxies=list(dict.fromkeys([*earlier.proxies, *proxies])))


def _recorded(folder: Path) -> _Cluster | None:
    """Return the cluster of the last run; ``None`` if the folder is new."""
    record = folder / _RECORD
    if record.exists():
        try:
            lists = json.loads(record.read_bytes())
            return _Cluster(**{name: [_checked_host(each) for each in hosts] for name, hosts in lists.items()})
        except (ValueError, TypeError, AttributeError, ConfigurationError):
            raise ConfigurationError(f"{record}: expected JSON with the lists peers, hosts and proxies") from None
    if folder.exists() and any(folder.iterdir()):
        raise ConfigurationError(f"{folder} has files, but no {_RECORD} of an earlier run; give another --dir")
    return None


def _write_node(certificates: CertificateFolder, cluster: _Cluster, host: str) -> bool:
    """Add the missing files to the folder of a host; return whether there were any."""
    node_id = _node_id(host)
    folder = certificates.node_path(node_id).parent
    has_new_certificate = certificates.add_node(node_id, [host, *cluster.proxies])
    read_key(certificates.node_path(node_id))  # a folder without its key would fail only on its machine
    if host in cluster.peers:
        members = "peers:" + "".join(
            f'\n    "{_node_id(each)}": "{Address(each, _RAFT_PORT)}"' for each in cluster.peers
        )
    else:
        members = f"join: {json.dumps([str(Address(each, _RPC_PORT)) for each in cluster.hosts if each != host])}"
    sources = [*(_FILES / name for name in _NODE_FILES), certificates.authority_path]
    if certificates.revocation_path.exists():
        sources.append(certificates.revocation_path)
    texts = {source.name: source.read_text() for source in sources}
    texts["node.yaml"] = _NODE.format(node_id=node_id, address=Address(host, _RAFT_PORT), members=members)
    missing = [name for name in texts if not (folder / name).exists()]
    for name in missing:
        _write(folder / name, texts[name], mode=0o755 if name.endswith(".sh") else 0o644)
    return has_new_certificate or bool(missing)


def _write_environment(certificates: CertificateFolder, cluster: _Cluster) -> None:
    admin = certificates.user_path("admin").absolute()
    variables = {
        "ADDRESSES": ",".join(f"https://{Address(host, _HTTP_PORT)}" for host in cluster.hosts),
        "CA": certificates.authority_path.absolute(),
        "CERT": admin,
        "KEY": admin.with_suffix(".key"),
    }
    lines = "".join(f"export RAFTKV_{name}={shlex.quote(str(value))}\n" for name, value in variables.items())
    _write(certificates.path / "admin.env", f'# Each run of "raftkv init" replaces this file.\n{lines}')


def _write_prometheus(folder: Path, cluster: _Cluster) -> list[str]:
    """Write the targets, and keep whatever else the user has changed; return warnings."""
    if not (folder / "alerts.yml").exists():
        _write(folder / "alerts.yml", (_FILES / "alerts.yml").read_text())
    path = folder / "prometheus.yml"
    text = (
        path.read_text() if path.exists() else (_FILES / path.name).read_text().partition("- targets:")[0] + _SCRAPING
    )
    targets = json.dumps([str(Address(host, _HTTP_PORT)) for host in cluster.hosts])
    text, count = re.subn(f"targets: .*{_TARGETS_MARK}", f"targets: {targets}{_TARGETS_MARK}", text)
    if not count:
        return [f"{path} lacks the line that this command updates; its targets should be {targets}"]
    _write(path, text)
    return []


def _missing_names(certificates: CertificateFolder, cluster: _Cluster) -> list[str]:
    """Return a warning for each certificate that was created before a proxy was named."""
    paths = [certificates.node_path(_node_id(host)) for host in cluster.hosts]
    return [
        f"{path} lacks the name {proxy}; delete it and tls.key, repeat this command, and install the folder again"
        for path in filter(Path.exists, paths)
        for proxy in cluster.proxies
        if host_name(proxy) not in names_of(read_certificates(path)[0])
    ]


def _write(path: Path, text: str, *, mode: int = 0o644) -> None:
    with private_file(path) as file:
        file.write(text.encode(errors="surrogateescape"))
        Path(file.name).chmod(mode)
