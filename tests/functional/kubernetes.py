"""Runs a real kube-apiserver on loopback, with nodes or an etcd as its store."""

import http.client
import json
import re
import secrets
import shutil
import ssl
import subprocess
from collections.abc import Generator, Sequence
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from twisted.trial.unittest import SkipTest

from tests.functional.processes import ROOT, FunctionalTestCase, Node, Response, free_port

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
_CONTROLLERS = "deployment,replicaset,garbagecollector,namespace,serviceaccount"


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

    def start(self, stores: Sequence[Node | str], *options: str) -> None:
        """Start it, without waiting.

        :param stores: nodes, or their URLs.
        :param options: further ones, such as ``--etcd-cafile``.
        """
        urls = [each if isinstance(each, str) else each.url for each in stores]
        command = [
            *(self._program, f"--etcd-servers={','.join(urls)}", f"--secure-port={self.port}"),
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
        except OSError, http.client.HTTPException:
            return False

    def connect(self) -> http.client.HTTPSConnection:
        """Return a connection for several requests."""
        context = ssl.create_default_context(cafile=self._certificate)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=90, context=context)

    def _send(
        self, connection: http.client.HTTPConnection, method: str, path: str, document: Any
    ) -> http.client.HTTPResponse:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        connection.request(method, path, None if document is None else json.dumps(document).encode(), headers)
        return connection.getresponse()

    def request(
        self, method: str, path: str, document: Any = None, *, over: http.client.HTTPConnection | None = None
    ) -> Response:
        """Make a request of Kubernetes' API, by default over a new connection."""
        with nullcontext(over) if over else closing(self.connect()) as connection:
            answer = self._send(connection, method, path, document)
            return Response(answer.status, dict(answer.getheaders()), answer.read())

    def call(self, method: str, path: str, document: Any = None, **more: Any) -> Any:
        """Make a request that must succeed, and return the document of the response."""
        answer = self.request(method, path, document, **more)
        if answer.status >= 300:
            raise AssertionError(f"{method} {path}: {answer.status} {answer.body[:500]!r}")
        return answer.json

    def watch(self, path: str, resource_version: str) -> Generator[Any]:
        """Yield the events of a collection after a resource version."""
        with closing(self.connect()) as connection:
            target = f"{path}?watch=1&resourceVersion={resource_version}"
            yield from map(json.loads, self._send(connection, "GET", target, None))


def version_of(document: Any) -> str:
    """Return the resource version of an object or a list."""
    return document["metadata"]["resourceVersion"]


def compactions(node: Node) -> int:
    """Return how many calls of Compact a node has served."""
    found = re.search(
        rb'raftkv_http_requests_total.*KV/Compact",status="200". (\d+)', node.request("GET", "/metrics").body
    )
    return int(found[1]) if found else 0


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

    def start_controllers(self, apiserver: Apiserver) -> list[subprocess.Popen[bytes]]:
        """Start the scheduler, and the controllers of Deployments, garbage and namespaces. Both hold elections."""
        processes = []
        for name, *options in (("kube-controller-manager", f"--controllers={_CONTROLLERS}"), ("kube-scheduler",)):
            command = [kubernetes_program(name), f"--kubeconfig={apiserver.kubeconfig}", "--secure-port=0", *options]
            # A lost election would end the process, and a busy machine must not cause one.
            command += ["--leader-elect-lease-duration=120s", "--leader-elect-renew-deadline=100s"]
            with (self.folder / f"{name}.out").open("ab") as output:
                process = subprocess.Popen(command, env={}, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            self.addCleanup(process.wait)
            self.addCleanup(process.kill)
            processes.append(process)
        return processes

    def deploy(self, apiserver: Apiserver, namespace: str) -> None:
        """Create a machine and a namespace with the Deployment ``web``, and wait until its 20 pods are scheduled."""
        resources = {"cpu": "8", "memory": "8Gi", "pods": "110"}
        machine = {"metadata": {"name": namespace}, "status": {"capacity": resources, "allocatable": resources}}
        apiserver.call("POST", "/api/v1/nodes", machine)
        apiserver.call("PATCH", f"/api/v1/nodes/{namespace}", {"spec": {"taints": None}})
        apiserver.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        # Without a grace period, a pod is deleted although no kubelet confirms that.
        pod = {"containers": [{"name": "web", "image": "web"}], "terminationGracePeriodSeconds": 0}
        template = {"metadata": {"labels": {"app": "web"}}, "spec": pod}
        spec = {"replicas": 20, "selector": {"matchLabels": {"app": "web"}}, "template": template}
        deployment = {"metadata": {"name": "web"}, "spec": spec}
        apiserver.call("POST", f"/apis/apps/v1/namespaces/{namespace}/deployments", deployment)
        scheduled = f"/api/v1/namespaces/{namespace}/pods?fieldSelector=spec.nodeName!%3D"
        self.wait_until(lambda: len(apiserver.call("GET", scheduled)["items"]) == 20, "20 scheduled pods", 120)
