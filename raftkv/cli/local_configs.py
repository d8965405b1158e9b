"""Configuration files of a local cluster: writes them into an empty folder, finds them there again, and adds TLS."""

import socket
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import yaml

from raftkv.config import Address, load_config
from raftkv.errors import ConfigurationError

_FIRST_PORTS: Final = range(8080, 32_000, 1000)  # below the ports that systems choose for outgoing connections
_PORTS_OF_NODE: Final = 3  # HTTP, RPC and Raft
_TEXT: Final = """\
# Node {name} of a local cluster, written by "raftkv cluster". To start only this node:
#     raftkv run {path}

rpcAddr: "127.0.0.1:{rpc}"
httpAddr: "127.0.0.1:{http}"

raft:
  nodeID: {name}
  bindAddr: "127.0.0.1:{raft}"
  dataDir: {data_dir}
  # The initial members, the same on all nodes.
  peers:
{peers}
"""


def local_configs(folder: Path, size: int | None) -> Sequence[str]:
    """Return the paths of the configuration files of a local cluster. Write them if the folder has none.

    :param folder: has the files, and a data directory for each node.
    :param size: number of nodes; ``None`` for that of an existing cluster, or three.
    :raises raftkv.errors.ConfigurationError: the folder has a cluster of another size, was moved, or cannot be written.
    """
    paths = sorted(folder.glob("node*.yaml"))
    if not paths:
        return _write(folder, size or 3)
    if size not in (None, len(paths)):
        raise ConfigurationError(
            f"{folder} has a cluster of {len(paths)}; expected --nodes {len(paths)}, or another --data-dir"
        )
    for path in paths:
        data_dir = Path(load_config(str(path)).data_dir)
        if data_dir.parent != folder.resolve():
            raise ConfigurationError(
                f"{path}: raft.dataDir: found {data_dir}, expected {folder.resolve() / path.stem}, "
                "since the file has moved; correct it in each file"
            )
    return [str(path) for path in paths]


def with_tls(path: str, folder: Path) -> str | None:
    """Create a node's certificate in ``folder/certs``, and return the ``tls.dir`` that its configuration lacks, if any.

    Files of :func:`local_configs` get the setting, so that TLS stays on. The user's own files are not changed.
    """
    from raftkv.transport.certificate_authority import CertificateFolder

    config = load_config(path)
    if config.has_tls:
        return None
    if config.tls_mode:
        raise ConfigurationError(f"{path}: tls.mode: found {config.tls_mode}; expected none with --tls")
    certificates = CertificateFolder(folder.resolve() / "certs", now=datetime.now(UTC))
    certificates.create_authority()
    hosts = [Address.parse(each).host for each in (config.http_advertised_addr, config.rpc_advertised_addr)]
    certificates.add_node(config.node_id, hosts, node_name=config.tls_node_name)
    tls_dir = certificates.node_path(config.node_id).parent
    text, line = Path(path).read_bytes(), f"\ntls.dir: {_quoted(tls_dir)}\n".encode()
    if not text.startswith(_TEXT.partition("\n")[0].format(name=config.node_id).encode()):
        return str(tls_dir)
    Path(path).write_bytes(text + line)
    return None


def _quoted(path: Path) -> str:
    escaped = str(path).replace("$", "$$")  # variables are expanded
    return yaml.safe_dump(escaped, default_style='"', width=10_000, allow_unicode=True).strip()


def _write(folder: Path, size: int) -> Sequence[str]:
    first = _first_port(size)
    raft_ports = {f"node{number + 1}": first + 100 * number + 2 for number in range(size)}
    peers = "\n".join(f'    {name}: "127.0.0.1:{port}"' for name, port in raft_ports.items())
    paths = []
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, raft in raft_ports.items():
            path = folder / f"{name}.yaml"
            text = _TEXT.format(
                name=name,
                path=path,
                http=raft - 2,
                rpc=raft - 1,
                raft=raft,
                data_dir=_quoted(folder.resolve() / name),
                peers=peers,
            )
            path.write_text(text, encoding="utf-8")
            paths.append(str(path))
    except OSError as error:
        raise ConfigurationError(
            f"{folder}: cannot be written: {error.strerror}; expected another --data-dir"
        ) from None
    return paths


def _first_port(size: int) -> int:
    """Return the first port of a free range with three ports for each node, 100 apart."""
    for first in _FIRST_PORTS:
        if _are_free(first + 100 * node + offset for node in range(size) for offset in range(_PORTS_OF_NODE)):
            return first
    raise ConfigurationError("no free ports were found; expected configuration files with free ones as arguments")


def _are_free(ports: Iterable[int]) -> bool:
    try:
        for port in ports:
            socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True
