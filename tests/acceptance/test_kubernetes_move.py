"""A control plane moves from etcd to three nodes and back, by following ``docs/kubernetes-store.md``.

Each machine is a folder with the certificates that kubeadm creates, and each of its addresses is a port on loopback.
"""

import json
import re
import shutil
import ssl
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache
from itertools import count, takewhile
from pathlib import Path
from typing import Any

import yaml

from tests.functional.kubernetes import (
    CONFIG_MAPS,
    Apiserver,
    KubernetesTestCase,
    kubernetes_program,
    version_of,
)
from tests.functional.manual_commands import PRELUDE, guide
from tests.functional.processes import RAFTKV, ROOT, Node, etcd_program, free_port

PAGE = "kubernetes-store.md"
MACHINES = ("cp1", "cp2", "cp3")
KINDS = (
    *(f"/api/v1/{kind}" for kind in ("namespaces", "nodes", "pods", "secrets", "serviceaccounts", "events")),
    *(f"/apis/apps/v1/{kind}" for kind in ("deployments", "replicasets")),
    CONFIG_MAPS,
    "/apis/rbac.authorization.k8s.io/v1/clusterroles",
)


def block(start: str) -> str:
    """Return the page's block of code that begins with a text."""
    blocks = re.findall(r"(?ms)^ *```\w+\n(.*?)^ *```$", (ROOT / "docs" / PAGE).read_text())
    (found,) = (each for each in map(textwrap.dedent, blocks) if each.startswith(start))
    return found


def objects(apiserver: Apiserver) -> dict[str, Any]:
    """Return the objects of the kinds that a starting apiserver does not change, with their resource versions."""
    return {kind: apiserver.call("GET", kind)["items"] for kind in KINDS}


class MoveTests(KubernetesTestCase):
    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        self.port_for = cache(lambda _: free_port())
        self.pki = self.folder / "cp1" / "pki"
        for name in MACHINES:
            (self.folder / name / "pki" / "etcd").mkdir(parents=True)
            if name == "cp1":
                phases = ("etcd-ca", "etcd-server", "etcd-healthcheck-client", "apiserver-etcd-client")
            else:
                phases = ("etcd-server",)
                for file in ("ca.crt", "ca.key"):
                    shutil.copy(self.pki / "etcd" / file, self.folder / name / "pki" / "etcd")
            for phase in (*phases, "etcd-peer"):
                self.kubeadm(name, {"certificatesDir": str(self.folder / name / "pki")}, "certs", phase)
        self.servers, *self.flags = self.localized(block("--etcd-servers")).split()

    def test_move(self) -> None:
        """The move, kubeadm's preflight, refused clients, metrics, a killed leader, a restore, and the way back."""
        *exports, save, restore, run = guide(PAGE, "Move")
        etcd, *_ = members = self.start_kubeadms_etcd()
        apiserver = self.start_apiserver([etcd], *self.flags)
        controllers = self.start_controllers(apiserver)
        self.deploy(apiserver, "shop")
        secret = {"metadata": {"name": "secret"}, "data": {"bytes": "AP8A/w=="}}
        apiserver.call("POST", "/api/v1/namespaces/shop/secrets", secret)
        early = apiserver.call("POST", CONFIG_MAPS, {"metadata": {"name": "large"}, "data": {"k": "v" * 2**20}})
        for process in controllers:
            process.kill()
            process.wait()
        self.assertIn("ExternalEtcdVersion", self.preflight([etcd.url]))  # so the check does run
        nodes = [self.prepare(name, run) for name in MACHINES]

        before = self.stop_apiserver(apiserver)
        self.type("cp1", *exports, save)
        records = self.records(etcd)
        for member in members:
            member.kill()
        self.restore(nodes, restore)
        self.assertEqual(self.records(nodes[2]), records)
        self.start_on_nodes(apiserver)
        self.assertEqual(objects(apiserver), before)
        with closing(apiserver.watch(CONFIG_MAPS, version_of(early))) as events:
            self.assertEqual(next(events)["object"]["code"], 410)
        changed = apiserver.call("PUT", f"{CONFIG_MAPS}/large", {**early, "data": {}})
        self.assertGreater(int(version_of(changed)), max(each["mod_revision"] for each in records))

        self.assertNotIn("ExternalEtcd", self.preflight())
        self.check_refusals(nodes[0], exports)
        self.assertIn("etcd_server_has_leader 1.0", self.type("cp1", *guide(PAGE, "Monitoring")))
        killed = self.kill_leader_during_writes(apiserver, nodes)
        killed.start()
        self.wait_ready(*nodes, limit_seconds=90)
        self.assertNotRegex(apiserver.log(), "PermissionDenied|permission denied")

        before = self.stop_apiserver(apiserver)
        self.assertIn("the backup is valid", self.type("cp1", *exports, *guide(PAGE, "Backups")))
        records = self.records(nodes[0])
        for node in nodes:
            node.kill()
            shutil.rmtree(node.data_dir)
        self.restore(nodes, restore)
        restored = self.records(nodes[1])
        for each in (*records, *restored):
            each["lease"] = "lease" in each  # only etcd's own snapshot keeps the ids
        self.assertEqual(restored, records)
        self.start_on_nodes(apiserver)
        self.assertEqual(objects(apiserver), before)
        self.move_back(apiserver, nodes, exports)

    def move_back(self, apiserver: Apiserver, nodes: list[Node], exports: list[str]) -> None:
        """Change objects, return to etcd, and check that the control plane continues with equal ones."""
        save, convert, *restore = guide(PAGE, "Back to etcd")
        early = apiserver.call("POST", CONFIG_MAPS, {"metadata": {"name": "new"}})
        changed = apiserver.call("PUT", f"{CONFIG_MAPS}/new", {**early, "data": {"k": "v" * 2**20}})
        apiserver.call("DELETE", f"{CONFIG_MAPS}/large")
        for name in ("kube-controller-manager", "kube-scheduler"):  # their successors need not wait for the elections
            apiserver.call("DELETE", f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}")
        before = self.stop_apiserver(apiserver)
        self.assertIn("authentication is off", self.type("cp1", *exports, save, convert))
        records = self.records(nodes[0])
        self.assertTrue(any(each.get("lease") for each in records))
        for node in nodes[1:]:
            shutil.copy(self.folder / "cp1" / "etcd.db", node.folder)
        for node in nodes:
            own = restore[-1].replace("cp1", node.name).replace("10.0.0.1", f"10.0.0.{node.name[-1]}")
            self.type(node.name, *restore[:-1], own)
            node.kill()
        members = self.start_kubeadms_etcd()
        self.assertEqual(self.records(members[2]), records)
        apiserver.start([member.url for member in members], *self.flags)
        self.wait_until(apiserver.is_ready, "kube-apiserver", 180)
        self.assertEqual(objects(apiserver), before)
        self.assertEqual(apiserver.request("PUT", f"{CONFIG_MAPS}/new", early).status, 409)
        changed = apiserver.call("PUT", f"{CONFIG_MAPS}/new", {**changed, "data": {}})
        self.assertGreater(int(version_of(changed)), max(each["mod_revision"] for each in records))
        self.start_controllers(apiserver)
        self.deploy(apiserver, "back")

    def test_new_control_plane(self) -> None:
        """Without a snapshot, the nodes start closed, and the apiserver's compactor ends a list in pages."""
        *exports, _, _, run = guide(PAGE, "Move")
        nodes = [self.prepare(name, run) for name in MACHINES]
        for node in nodes:
            node.start()
        self.wait_ready(*nodes, limit_seconds=90)
        apiserver = self.make_apiserver()
        self.start_on_nodes(apiserver, "--etcd-compaction-interval=1s")
        page = "/api/v1/namespaces?limit=1"
        page += f"&continue={apiserver.call('GET', page)['metadata']['continue']}"
        self.wait_until(lambda: apiserver.request("GET", page).status == 410, "the token to expire", 120)
        self.check_refusals(nodes[0], exports)
        self.assertNotRegex(apiserver.log(), "PermissionDenied|permission denied")

    def localized(self, text: str, machine: str = "cp1") -> str:
        """Return a part of the page with the addresses and folders of this test."""
        text = re.sub(r"10\.0\.0\.\d:\d+", lambda address: f"127.0.0.1:{self.port_for(address[0])}", text)
        text = text.replace("/var/lib/raftkv", str(self.folder / "data" / machine))
        text = text.replace("/var/lib/etcd", str(self.folder / machine / "etcd"))
        return text.replace("/etc/kubernetes", str(self.folder / machine))

    def run_program(self, machine: str, *command: str, variables: dict[str, str], status: int = 0) -> str:
        done = subprocess.run(
            command,
            cwd=self.folder / machine,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=180,
            check=False,
        )
        self.assertEqual(done.returncode, status, done.stdout)
        return done.stdout

    def type(self, machine: str, *commands: str, status: int = 0) -> str:
        """Run commands in one shell of a machine, and return their output."""
        path = f"{Path(etcd_program('etcdctl', '3.5')).parent}:/usr/bin:/bin"
        variables = {"PATH": path, "PYTHON": sys.executable, "PYTHONPATH": str(ROOT)}
        variables |= {"ETCDCTL_DIAL_TIMEOUT": "30s", "ETCDCTL_COMMAND_TIMEOUT": "60s"}
        script = PRELUDE + self.localized("\n".join(commands), machine)
        return self.run_program(machine, "bash", "-c", script, variables=variables, status=status)

    def kubeadm(self, name: str, cluster: dict[str, Any], *phase: str) -> str:
        """Run a phase of ``kubeadm init``. With these settings it uses no network and no container runtime."""
        init = {
            "kind": "InitConfiguration",
            # It refuses a loopback address. This one is reserved for documentation, and only written into certificates.
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1", "bindPort": free_port()},
            "nodeRegistration": {"name": name, "criSocket": f"unix://{self.folder}/missing.sock"},
        }
        documents = (init, {"kind": "ClusterConfiguration", "kubernetesVersion": "v1.34.3", **cluster})
        config = self.folder / "kubeadm.yaml"
        config.write_text(yaml.safe_dump_all({"apiVersion": "kubeadm.k8s.io/v1beta4", **each} for each in documents))
        command = (kubernetes_program("kubeadm"), "init", "phase", *phase, f"--config={config}")
        return self.run_program("cp1", *command, variables={"KUBEADM_INIT_DRYRUN_DIR": str(self.folder / "dry-run")})

    def preflight(self, endpoints: list[str] | None = None) -> str:
        """Return the findings of kubeadm's preflight. All are warnings, since this machine is no node of Kubernetes."""
        cluster = yaml.safe_load(self.localized(block("# ClusterConfiguration")))
        if endpoints:
            cluster["etcd"]["external"]["endpoints"] = endpoints
        return self.kubeadm("localhost", cluster, "preflight", "--dry-run", "--ignore-preflight-errors=all")

    def client_context(self, certificate: str | None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.pki / "etcd" / "ca.crt")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if certificate:
            context.load_cert_chain(self.pki / f"{certificate}.crt", self.pki / f"{certificate}.key")
        return context

    def start_kubeadms_etcd(self) -> list[Node]:
        """Start a member on each machine."""
        peers = {name: self.localized(f"https://10.0.0.{name[-1]}:2380") for name in MACHINES}
        members = []
        for name, peer in peers.items():
            etcd = Node(self.folder, f"etcd-{len(self.nodes)}", {}, self.port_for(f"10.0.0.{name[-1]}:2379"))
            etcd.tls, files = self.client_context(None), self.folder / name / "pki" / "etcd"
            etcd.command = (
                *(etcd_program("etcd", "3.5"), f"--name={name}", self.localized("--data-dir=/var/lib/etcd", name)),
                *(f"--listen-client-urls={etcd.url}", f"--advertise-client-urls={etcd.url}", "--client-cert-auth"),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
                f"--initial-cluster={','.join(map('='.join, peers.items()))}",
                *(f"--trusted-ca-file={files}/ca.crt", f"--peer-trusted-ca-file={files}/ca.crt"),
                *(f"--cert-file={files}/server.crt", f"--key-file={files}/server.key"),
                *(f"--peer-cert-file={files}/peer.crt", f"--peer-key-file={files}/peer.key"),
            )
            self.nodes.append(etcd)
            members.append(etcd)
            etcd.start()
        self.wait_until(lambda: all("ready to serve client requests" in each.log() for each in members), "etcd", 90)
        return members

    def prepare(self, name: str, run: str) -> Node:
        """Write the files of a machine, and return its node."""
        self.type(name, *guide(PAGE, "Prepare each machine"))
        (self.folder / name / "accounts.yaml").write_text(block("# accounts.yaml"))
        host = f"10.0.0.{name[-1]}"
        text = block("# node.yaml").replace('Addr: "10.0.0.1', f'Addr: "{host}').replace("ID: cp1", f"ID: {name}")
        node = Node(self.folder / name, name, yaml.safe_load(self.localized(text, name)), self.port_for(f"{host}:8080"))
        node.path = node.path.rename(node.path.with_name("node.yaml"))
        node.data_dir = self.folder / "data" / name
        node.command = (*RAFTKV, *run.split()[1:])
        node.tls = self.client_context("apiserver-etcd-client")
        self.nodes.append(node)
        return node

    def restore(self, nodes: list[Node], command: str) -> None:
        """Restore the file that cp1 has saved on all machines, and start their nodes."""
        for node in nodes[1:]:
            shutil.copy(self.folder / "cp1" / "store.db", node.folder)
        for node in nodes:
            self.type(node.name, command)
            node.start()
        self.wait_ready(*nodes, limit_seconds=90)

    def start_on_nodes(self, apiserver: Apiserver, *options: str) -> None:
        apiserver.start(self.servers.partition("=")[2].split(","), *self.flags, *options)
        self.wait_until(apiserver.is_ready, "kube-apiserver", 180)

    def stop_apiserver(self, apiserver: Apiserver) -> dict[str, Any]:
        """Kill it, and return its objects. Requests of killed controllers may still change them for a moment."""
        found = self.wait_until(lambda: (first := objects(apiserver)) == objects(apiserver) and first, "no changes")
        apiserver.kill()
        return found

    def records(self, store: Node) -> list[dict[str, Any]]:
        """Return Kubernetes' keys, with values, revisions, versions and leases, as the apiserver's user reads them."""
        client = self.pki / "apiserver-etcd-client"
        options = f"--cacert {self.pki}/etcd/ca.crt --cert {client}.crt --key {client}.key --endpoints {store.url}"
        return json.loads(self.type("cp1", f"etcdctl {options} get /registry/ --prefix -w json"))["kvs"]

    def check_refusals(self, node: Node, exports: list[str]) -> None:
        """Check that a client without a certificate gets no response, and the user for backups no key."""
        stranger = Node(self.folder, "stranger", {}, node.http_port)
        stranger.tls = self.client_context(None)
        self.assertRaises(OSError, stranger.request, "GET", "/version")
        read = f"etcdctl --endpoints {node.url} get /registry/secrets/ --prefix"
        self.assertIn("permission denied", self.type("cp1", *exports, read, status=1))

    def kill_leader_during_writes(self, apiserver: Apiserver, nodes: list[Node]) -> Node:
        """Check that no acknowledged write is lost, and that one watch sees each once; return the killed node."""
        numbers, acknowledged, goal = count(), {}, [float("inf")]

        def write() -> None:
            with closing(apiserver.connect()) as connection:
                while len(acknowledged) < goal[0]:
                    name = f"write-{next(numbers)}"
                    answer = apiserver.request("POST", CONFIG_MAPS, {"metadata": {"name": name}}, over=connection)
                    if answer.status == 201:
                        acknowledged[name] = version_of(answer.json)

        events = apiserver.watch(CONFIG_MAPS, version_of(apiserver.call("GET", CONFIG_MAPS)))
        with closing(events), ThreadPoolExecutor() as threads:
            apiserver.call("POST", CONFIG_MAPS, {"metadata": {"name": "first"}})
            self.assertEqual(next(events)["object"]["metadata"]["name"], "first")
            added = (event["object"]["metadata"] for event in events)
            watched = threads.submit(list, takewhile(lambda each: each["name"] != "last", added))
            writers = [threads.submit(write) for _ in range(4)]
            try:
                self.wait_until(lambda: len(acknowledged) >= 100, "writes", 90)
                (leader := self.leader(nodes)).kill()
                target = len(acknowledged) + 100
                self.wait_until(lambda: len(acknowledged) >= target, "writes without the leader", 90)
            finally:
                goal[0] = 0
            for writer in writers:
                writer.result()
            last = int(version_of(apiserver.call("POST", CONFIG_MAPS, {"metadata": {"name": "last"}})))
            seen = [(each["name"], each["resourceVersion"]) for each in watched.result()]
        stored = sorted(
            (int(version_of(each)), each["metadata"]["name"]) for each in apiserver.call("GET", CONFIG_MAPS)["items"]
        )
        self.assertEqual(seen, [(name, str(at)) for at, name in stored if name.startswith("write-") and at < last])
        self.assertEqual(acknowledged.items() - set(seen), set())
        return leader
