"""Runs a real kube-apiserver on loopback, with nodes or an etcd as its store."""

from __future__ import annotations

import http.client
import json
import secrets
import shutil
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from twisted.trial.unittest import SkipTest

from tests.functional.processes import ROOT, FunctionalTestCase, Node, Response, free_port

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


def kubernetes_program(name: str) -> str:
    """Return the path of a program such as ``kubectl`` or ``kubeadm``, or skip the test."""
    program = shutil.which(ROOT / ".components" / "kubernetes" / "bin" / name)
    if program is None:
        raise SkipTest(f"{name} is not installed; run make components")
    return str(program)


class Apiserver:
    """One kube-apiserver, and an administrator's requests to it. It can be stopped and started again.

    :ivar kubeconfig: path of a file for ``kubectl`` and the controllers.
    """

    def __init__(self, folder: Path) -> None:
        self._program = kubernetes_program("kube-apiserver")
        self.folder, self.port, self._token = folder, free_port(), secrets.token_hex()
        self.output, self.kubeconfig = folder / "apiserver.out", folder / "kubeconfig"
        self.process: subprocess.Popen[bytes] | None = None
        self._certificate = folder / "certs" / "apiserver.crt"  # it creates this at its first start
        folder.mkdir()
        form = (
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        (folder / "accounts.key").write_bytes(ec.generate_private_key(ec.SECP256R1()).private_bytes(*form))
        (folder / "tokens").write_text(f"{self._token},admin,1,system:masters\n")
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(self._certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))

    def start(self, stores: Sequence[Node], *options: str) -> None:
        """Start it, without waiting.

        :param options: further ones, such as ``--etcd-cafile``.
        """
        command = [
            *(self._program, f"--etcd-servers={','.join(node.url for node in stores)}", f"--secure-port={self.port}"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
            *("--cert-dir=certs", "--token-auth-file=tokens", "--authorization-mode=RBAC"),
            *("--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"),
            *("--service-account-issuer=https://localhost", "--service-cluster-ip-range=10.0.0.0/24", *options),
        ]
        with self.output.open("ab") as output:
            # Without the environment, which may name a proxy or a real cluster.
            self.process = subprocess.Popen(
                command, cwd=self.folder, env={}, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT
            )

    def kill(self) -> None:
        """Kill it if it runs, and wait for its end."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def log(self) -> str:
        """Return all its output."""
        return self.output.read_text(errors="replace")

    def is_ready(self) -> bool:
        """Return whether it is ready, and has created the namespace ``default``."""
        if self.process is None or self.process.poll() is not None:
            raise AssertionError(f"kube-apiserver has ended:\n{self.log()[-3000:]}")
        try:
            return all(self.request("GET", path).status == 200 for path in ("/readyz", "/api/v1/namespaces/default"))
        except (OSError, http.client.HTTPException):
            return False

    def _send(self, method: str, path: str, document: Any) -> http.client.HTTPSConnection:
        context = ssl.create_default_context(cafile=self._certificate)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=90, context=context)
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        connection.request(method, path, None if document is None else json.dumps(document), headers)
        return connection

    def request(self, method: str, path: str, document: Any = None) -> Response:
        """Make a request of Kubernetes' API."""
        with closing(self._send(method, path, document)) as connection:
            answer = connection.getresponse()
            return Response(answer.status, dict(answer.getheaders()), answer.read())

    def watch(self, path: str, resource_version: str) -> Iterator[Any]:
        """Yield the events of a collection after a resource version."""
        with closing(self._send("GET", f"{path}?watch=1&resourceVersion={resource_version}", None)) as connection:
            yield from map(json.loads, connection.getresponse())


class KubernetesTestCase(FunctionalTestCase):
    """A test that starts apiservers, and is skipped if they are not installed."""

    timeout = 300

    def setUp(self) -> None:
        kubernetes_program("kube-apiserver")
        super().setUp()

    def make_apiserver(self, name: str = "apiserver") -> Apiserver:
        """Return one that is not started. It is killed after the test."""
        apiserver = Apiserver(self.folder / name)
        self.addCleanup(apiserver.kill)
        return apiserver

    def start_apiserver(self, stores: Sequence[Node], *options: str) -> Apiserver:
        """Start one, and wait until it is ready."""
        apiserver = self.make_apiserver()
        apiserver.start(stores, *options)
        self.wait_until(apiserver.is_ready, "kube-apiserver", 180)
        return apiserver
