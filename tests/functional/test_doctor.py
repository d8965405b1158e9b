"""``raftkv doctor`` against real nodes."""

import json
import signal
import time
from typing import Any

from tests import marks
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.commands import run_here
from tests.functional.processes import STEADY, free_port
from tests.support.httpproxy import chunking_proxy


class DoctorTests(ClosedNodeTestCase):
    """The command."""

    def doctor(self, *arguments: str) -> tuple[int, dict[str, Any]]:
        """Return the exit status, and the results by check."""
        done = run_here(self.folder, "doctor", "--json", *arguments)
        report = json.loads(done.stdout or done.stderr)
        return done.returncode, {each["check"]: each for each in report.get("checks", [report])}

    def test_cluster(self) -> None:
        """One node is enough to check all; a killed one is a problem, and the exit status is 1."""
        nodes = self.make_cluster(3, **STEADY)
        _, found = self.doctor("-a", nodes[0].url)
        self.assertEqual(found["members"]["message"], "all 3 nodes answer")
        for check in ("members", "leader", "versions", "ports", "alarms", "clocks", "open files"):
            self.assertEqual(found[check]["result"], "ok", found[check])
        self.assertRegex(found["log writes"]["message"], r"n1 [\d.]+ ms, n2 [\d.]+ ms, n3 [\d.]+ ms")
        nodes[2].kill()
        self.leader(nodes)
        status, found = self.doctor("-a", nodes[0].url)
        self.assertEqual((status, found["members"]["message"]), (1, "no answer from n3"))

    def test_quotas(self) -> None:
        """Small keys could fill the memory within ``max_bytes`` alone. That is a warning until they have a quota."""
        node = self.make_node()
        node.configure(limits={"maxMemoryBytes": "512MiB"})
        node.start()
        self.wait_ready(node)
        for quotas, result in (({"max_bytes": 16 * 1024**2}, "warning"), ({"max_keys": 50_000}, "ok")):
            self.assertEqual(node.control("PUT", "/v1/namespaces/blue", quotas).status, 200)
            self.assertEqual(self.doctor("-a", node.url)[1].get("quotas", {}).get("result"), result)

    def test_full_quota(self) -> None:
        """A user with only ``monitor`` is told which quota refuses writes. That is a warning, and no problem."""
        node = self.closed_node()
        self.administer("PUT", "/v1/namespaces/shop", {"max_keys": 1})
        self.administer("PUT", "/v1/auth/roles/monitor", {"cluster": ["monitor"]})
        self.administer("PUT", "/v1/auth/users/mona", {"roles": ["monitor"]})
        token = run_here(self.folder, "token", "add", "mona", "-a", "unix:data/n1/control.sock").stdout
        (self.folder / "token").write_text(token)
        options = ("-a", node.url, "--ca", "certs/ca.crt", "--token-file", "token")
        self.assertNotIn("full quotas", self.doctor(*options)[1])
        self.administer("PUT", "/ns/shop/v1/kv/a", b"v")
        self.assertEqual(node.control("PUT", "/ns/shop/v1/kv/b", b"v").status, 507)
        report = run_here(self.folder, "doctor", *options).stdout
        self.assertRegex(report, r"warning +full quotas: shop uses 1 of 1 \(--max-keys\)\n")

    def test_proxy(self) -> None:
        """A full quota is found through a proxy that sends chunks. If it refuses the metrics, that is a warning."""
        [node] = self.make_cluster(1)
        self.assertEqual(node.control("PUT", "/v1/namespaces/shop", {"max_keys": 1}).status, 200)
        node.control("PUT", "/ns/shop/v1/kv/a", b"v")
        proxy = self.enterContext(chunking_proxy(node.url))
        self.assertIn("full quotas", self.doctor("-a", proxy.url)[1])
        proxy.forbidden.add("/metrics")
        found = self.doctor("-a", proxy.url)[1]["quotas"]
        self.assertEqual(found["result"], "warning")
        self.assertIn("/metrics could not be read", found["message"])

    @marks.more_commands
    def test_frozen_node(self) -> None:
        """A node that was suspended says so, in its log and as a warning."""
        [node] = self.make_cluster(1)
        node.signal(signal.SIGSTOP)
        time.sleep(2)
        node.signal(signal.SIGCONT)
        self.wait_until(lambda: "the process of n1 did not run for" in node.log(), "the line")
        self.assertRegex(run_here(self.folder, "doctor", "-a", node.url).stdout, "warning +pauses: .* n1 did not run")

    def test_machine(self) -> None:
        """With a configuration file, the node at its address is asked, and a stopped node is one of the problems."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        _, found = self.doctor("--config", node.path.name)
        self.assertEqual((found["configuration"]["result"], found["leader"]["result"]), ("ok", "ok"))
        node.stop()
        status, found = self.doctor("--config", node.path.name)
        self.assertEqual((status, found["cluster"]["result"]), (1, "problem"))
        self.assertIn(f"no node answers at 127.0.0.1:{node.http_port}", found["cluster"]["message"])
        node.path.write_text("raft: {}")
        status, found = self.doctor("--config", node.path.name, "-a", node.url)
        self.assertEqual((status, found["configuration"]["advice"]), (1, "correct the file"))

    def test_machine_without_login(self) -> None:
        """The file leads to the control socket of a closed node. At its port, the advice names what is missing."""
        node = self.closed_node()
        config = ("--config", node.path.name)
        self.assertEqual(self.doctor(*config)[1]["leader"]["result"], "ok")
        self.assertIn("--ca", self.doctor(*config, "-a", node.url)[1]["cluster"]["advice"])
        status, found = self.doctor(*config, "-a", node.url, "--ca", str(self.certs.authority_path))
        self.assertEqual((status, found["configuration"]["result"]), (1, "ok"))
        self.assertIn("raftkv login", found["cluster"]["advice"])

    def test_waiting_node(self) -> None:
        """A node that has not found its cluster says which nodes are missing."""
        node = self.make_node("n1", peers={"n1": "127.0.0.1:21901", "n2": "127.0.0.1:21902", "n3": "127.0.0.1:21903"})
        node.start()
        self.wait_until(node.status, "an answer")
        status, found = self.doctor("-a", node.url)
        self.assertEqual(status, 1)
        self.assertIn("the node has not found its cluster: ", found["cluster"]["message"])

    @marks.more_commands
    def test_addresses_of_two_clusters(self) -> None:
        """``doctor`` and ``status`` report addresses of different clusters, also if one of these is closed."""
        closed, first = self.make_node("n2", tls=True), self.make_node("n1", tls=True)
        for node in self.nodes:
            node.start()
        self.wait_ready(*self.nodes)
        self.close_cluster()
        options = ("--ca", str(self.certs.authority_path), "-a", f"{closed.url},127.0.0.1:{free_port()},{first.url}")
        status, found = self.doctor(*options)
        self.assertEqual((status, found["leader"]["result"]), (1, "ok"))
        self.assertRegex(found["histories"]["message"], r"2 clusters: one is on n1 .*leader.* n2 .*\(no access\)")
        done = run_here(self.folder, "status", *options)
        self.assertEqual(done.returncode, 1)
        self.assertIn("raftkv export", str(done.stderr))
