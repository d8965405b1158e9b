"""Starts raftkv or etcd for a test; the other side is ``adapters/launch.go``.

The suites start a thousand servers, and a node's start consists mostly of imports. So this process imports once, and
forks for each request. A server keeps the connection of its request open until it ends.

Each server has a loopback address of its own. Clients use port 2379. Peers dial 2380 and 2381, which the adapter relays
to 3380 and 3381.
"""

import json
import os
import socketserver
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import yaml
from argon2 import PasswordHasher
from twisted.scripts import twistd

from raftkv.daemon.quick_imports import quick_imports
from tests.tools.conformance.suites import CONTROL

Spec = dict[str, Any]  #: the fields of ``launch.Spec`` that are not zero

_REACTOR = "twisted.internet.reactor"
_PRELOADED = (
    *("raftkv.tap", "raftkv.server.bootstrap", "raftkv.server.node", "raftkv.server.peer_network"),
    *("raftkv.daemon.composition", "raftkv.transport.tls_endpoints", "twisted.internet.endpoints"),
    *("twisted.web.server", "twisted.web.template", "werkzeug.routing", "hyperlink", "google.protobuf.message_factory"),
    *("google.protobuf.descriptor_pb2", "twisted.internet.epollreactor"),
)


def _run_raftkv(spec: Spec) -> None:
    folder, host, election = Path(spec["Folder"]), spec["Host"], spec.get("ElectionMs", 500) / 1000
    settings: dict[str, Any] = {
        "httpAddr": f"{host}:2379",
        "rpcAddr": f"{host}:3381",
        "rpcAdvertisedAddr": f"{host}:2381",
        "controlSocket": f"{host}:0",
        "auth": {"etcdOpenAccounts": True, "minPasswordLength": 1, "sessionTTL": spec.get("TokenSeconds", 300)},
        "limits": {
            "leaderWait": 3 * election,
            "maxTransactionOperations": spec.get("MaxTxnOps", 128),
            "etcdWatchProgress": spec.get("ProgressMs", 600_000) / 1000,
        },
        "raft": {
            "nodeID": spec["Name"],
            "dataDir": str(folder / "data"),
            "bindAddr": f"{host}:3380",
            "advertisedAddr": f"{host}:2380",
            "peers": {name: f"{each}:2380" for name, each in spec["Peers"].items()},
            "electionTimeout": election,
            "heartbeatInterval": election / 10,
            "logSegmentBytes": "1MiB",
            "diskReserve": 0,
        },
    }
    if "MaxBytes" in spec:
        size_bytes = min(spec["MaxBytes"], 4 * 2**20)  # the most that a value can have
        settings["limits"] |= {"maxValueBytes": size_bytes, "maxTransactionBytes": max(size_bytes, 1024)}
    if "CertFile" in spec:
        settings["tls"] = {"dir": str(folder), "nodeName": "localhost", "requireClientCert": "RelayAddsTLS" not in spec}
        for name, field in (("tls.crt", "CertFile"), ("tls.key", "KeyFile"), ("ca.crt", "CAFile")):
            (folder / name).unlink(missing_ok=True)
            (folder / name).symlink_to(spec[field])
    if "Tenant" in spec:
        (folder / "accounts.yaml").write_text(yaml.safe_dump(_accounts(spec["Tenant"])))
        settings["auth"]["initial"] = str(folder / "accounts.yaml")
    (folder / "node.yaml").write_text(yaml.safe_dump(settings))
    sys.argv = ["twistd", "-n", "--pidfile=", "raftkv", "--config", str(folder / "node.yaml")]
    import_module("raftkv.web")  # Klein needs the reactor, so the launcher has only some modules of this package
    try:
        twistd.run()
    except SystemExit as refusal:  # a forked process ends without printing it
        print(refusal, flush=True)


def _accounts(name: str) -> dict[str, Any]:
    """Return a tenant whose password is its name. It has no right in ``default``, but the tests compact."""
    password_hash = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash(name)
    grant = {"namespace": name, "prefix": "", "rights": ["read", "write"]}
    user = {"roles": [name], "etcd_namespace": name, "password_hash": password_hash}
    return {
        "namespaces": {name: {}},
        "roles": {name: {"grants": [grant], "cluster": ["operate"]}},
        "users": {"root": {"roles": ["admin"]}, name: user},
    }


def _run_etcd(spec: Spec) -> None:
    host, election_ms = spec["Host"], spec.get("ElectionMs", 100)
    url = f"{'https' if 'CertFile' in spec else 'http'}://{host}:2379"
    flags = {
        "name": spec["Name"],
        "data-dir": f"{spec['Folder']}/data",
        "listen-client-urls": f"{url},unix://{host}:0",
        "advertise-client-urls": url,
        "listen-peer-urls": f"http://{host}:3380",
        "initial-advertise-peer-urls": f"http://{host}:2380",
        "initial-cluster": ",".join(f"{name}=http://{each}:2380" for name, each in spec["Peers"].items()),
        "election-timeout": election_ms,
        "heartbeat-interval": election_ms // 10,
        "experimental-watch-progress-notify-interval": f"{spec.get('ProgressMs', 600_000)}ms",
        "max-txn-ops": spec.get("MaxTxnOps"),
        "max-request-bytes": spec.get("MaxBytes"),
        "quota-backend-bytes": spec.get("QuotaBytes"),
        "auth-token-ttl": spec.get("TokenSeconds"),
        "cert-file": spec.get("CertFile"),
        "key-file": spec.get("KeyFile"),
        "trusted-ca-file": spec.get("CAFile"),
        "client-cert-auth": "CAFile" in spec,
        "bcrypt-cost": 4,
        "strict-reconfig-check": "false",
        "log-level": "error",
    }
    os.execv(CONTROL, ["etcd", *(f"--{name}={value}" for name, value in flags.items() if value)])


class _Launch(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        server, log, group, fields = json.loads(self.rfile.readline())
        os.setpgid(0, group)  # so that it ends with its test
        output = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        os.dup2(output, 1)
        os.dup2(output, 2)
        self.connection.set_inheritable(True)
        self.wfile.write(b"%d\n" % os.getpid())
        spec = {"Peers": {fields["Name"]: fields["Host"]}} | {name: value for name, value in fields.items() if value}
        {"raftkv": _run_raftkv, "etcd": _run_etcd}[server](spec)


class Launcher(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    """Listens from its creation on. The folder of its socket also gets the local sockets of the servers."""

    max_children = request_queue_size = 1000

    def __init__(self, path: Path) -> None:
        super().__init__(str(path), _Launch)
        self._folder = path.parent

    def run(self) -> None:
        """Serve forever, in a process without threads."""
        os.chdir(self._folder)
        sys.modules[_REACTOR] = None  # type: ignore[assignment]  # makes its import fail: the nodes must not share one
        with quick_imports():
            for name in _PRELOADED:
                with suppress(ModuleNotFoundError):  # each node imports the rest
                    import_module(name)
        del sys.modules[_REACTOR]
        self.serve_forever()
