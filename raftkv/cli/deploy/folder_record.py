"""``cluster.json``: what the runs of ``raftkv init`` and ``raftkv deploy`` have decided and found."""

import json
import re
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from raftkv.errors import ConfigurationError
from raftkv.transport.certificate_authority import host_name

INIT_FOLDER: Final = Path("raftkv-cluster")
RECORD_FILE: Final = "cluster.json"
FORMAT: Final = 2
_LABEL: Final = r"(?!-)[a-z0-9_-]{1,63}(?<!-)"
#: It is also the node's id, which limits its length. A number at the end is a mistyped IP address.
_NAME: Final = re.compile(rf"(?=.{{1,128}}$)({_LABEL}\.)*(?![0-9]+$){_LABEL}")


@dataclass(kw_only=True)
class Record:
    """The content of the file. The folders of the hosts cannot replace it, since they may have been moved away.

    :ivar proxies: further names for the certificates of the nodes.
    :ivar retired: all former hosts.
    :ivar leaving: those of them whose nodes may still be members.
    :ivar editions: a random id for each fingerprint and each restore. Each machine stores the last one that it has
        seen, so a copy of the folder that lacks this id is stale.
    :ivar fingerprint: of the hosts, the certificates, the program and the secrets, but not of the settings.
    :ivar secrets: for ``accounts.yaml`` and ``raftkv.keys``, the hash of each content, the present one last.
    :ivar program_ids: of the program that the machines should run, with their architectures; empty until one has run
        it. Likewise its ``version``, and the ``wheel_id`` from which its bundles are built.
    :ivar has_started: whether the cluster is known to exist.
    :ivar cluster_id: of that cluster, if it is known; likewise ``history_id``.
    :ivar is_restoring: whether a restore has begun, and some machines may not have its data yet.
    :ivar authorities: the CAs that all machines have, the issuing one first.
    :ivar format: 1 up to 0.13.0, whose editions also stand for the settings. That release refuses this field.
    """

    hosts: list[str]
    proxies: list[str]
    retired: list[str] = field(default_factory=list)
    leaving: list[str] = field(default_factory=list)
    editions: list[str] = field(default_factory=list)
    fingerprint: str = ""
    secrets: dict[str, list[str]] = field(default_factory=dict)
    program_ids: dict[str, str] = field(default_factory=dict)
    version: str = ""
    wheel_id: str = ""
    has_started: bool = False
    cluster_id: str = ""
    history_id: str = ""
    is_restoring: bool = False
    authorities: list[str] = field(default_factory=list)
    format: int = FORMAT


def read_record(folder: Path) -> Record:
    """Return the record of a folder."""
    path = folder / RECORD_FILE
    try:
        fields = json.loads(path.read_bytes())
        if fields.pop("peers", None) is not None:  # of 0.11.0, which does not know whether it was installed
            fields["has_started"] = True
        if fields.get("wheel_id"):  # 0.12.0 has named its programs after the wheel
            fields.setdefault("program_ids", {fields["wheel_id"]: ""})
        fields.setdefault("format", 1)
        for name in ("hosts", "proxies", "retired", "leaving"):
            if name in fields:
                fields[name] = [checked_host(each) for each in fields[name]]
        if not fields["hosts"]:
            raise ValueError
        return Record(**fields)
    except ValueError, KeyError, TypeError, AttributeError, ConfigurationError:
        raise ConfigurationError(f"{path}: expected JSON with the lists hosts and proxies") from None


def checked_host(text: str) -> str:
    """Return a host in its one spelling: a name in lower case, or an IP address without brackets."""
    kind, _, host = host_name(text).partition(":")
    if kind == "dns" and not _NAME.fullmatch(host):
        raise ConfigurationError(f"expected an IP address, or a host name of at most 128 characters, got {text!r}")
    if kind == "ip" and ("%" in text or ip_address(host).is_unspecified or ip_address(host).is_multicast):
        raise ConfigurationError(f"expected the address by which other machines reach one machine, got {text!r}")
    return host


def node_id_of(host: str) -> str:
    """Return the id of a host's node, which is also the name of its folder."""
    return host.replace(":", "_")
