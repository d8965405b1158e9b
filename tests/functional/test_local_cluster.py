"""``raftkv cluster``: a local cluster in the foreground."""

import shutil
import signal
import socket
import subprocess
import urllib.request

import yaml

from raftkv.client import KVClient
from raftkv.daemon.process_memory import ProcessMemory
from tests import marks
from tests.functional.processes import RAFTKV, FunctionalTestCase, Node, environment, files_in, free_port


class LocalClusterTests(FunctionalTestCase):
    """``raftkv cluster``."""

    def configurations(self) -> list[Node]:
        """Return three nodes that are not started."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        return [self.make_node(name, peers=peers) for name in peers]

    def begin(self, nodes: list[Node]) -> subprocess.Popen[str]:
        """Start the command with the files of these nodes."""
        return self.begin_with(*(node.path.name for node in nodes))

    def begin_with(self, *arguments: str) -> subprocess.Popen[str]:
        """Start the command."""
        command = subprocess.Popen(
            [*RAFTKV, "cluster", *arguments],
            cwd=self.folder,
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=(self.folder / "cluster.out").open("w"),
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.addCleanup(self.end, command)
        return command

    def end(self, command: subprocess.Popen[str]) -> None:
        """Stop the command and its nodes."""
        if command.poll() is None:
            command.send_signal(signal.SIGINT)
            command.wait(60)

    def said(self) -> str:
        """Return the output of the command."""
        return (self.folder / "cluster.out").read_text()

    def test_start_use_kill_stop_start(self) -> None:
        """The command shows the leader and examples, reports a killed node, stops cleanly, and keeps the data."""
        nodes = self.configurations()
        command = self.begin(nodes)
        self.wait_until(lambda: "Ctrl-C to stop" in self.said(), "the cluster to come up")
        self.assertRegex(self.said(), r"n\d leads in term \d+; 0 keys at revision 0")
        self.assertIn(f"export RAFTKV_ADDRESSES={nodes[0].url},{nodes[1].url},{nodes[2].url}\n", self.said())
        self.assertIn("raftkv set greeting hello\n", self.said())
        whole = ProcessMemory()
        share_bytes = min(whole.limit_bytes(), whole.high_bytes() or whole.limit_bytes()) // 3
        self.assertEqual([node.status()["machine"].get("memory_limit_bytes", 0) for node in nodes], [share_bytes] * 3)
        self.assertEqual(nodes[0].set("greeting", "hello").status, 200)
        command.send_signal(signal.SIGINT)
        self.assertEqual(command.wait(60), 0, self.said())
        self.assertIn("all nodes have stopped", self.said())

        command = self.begin(nodes)
        self.wait_until(lambda: "Ctrl-C to stop" in self.said(), "the cluster to come up again")
        self.assertIn("1 key at revision 1", self.said())
        self.wait_ready(*nodes)
        leader = self.leader_of(nodes)
        pid = next(int(line.split(" pid ")[1].split()[0]) for line in self.said().splitlines() if leader.url in line)
        subprocess.run(["kill", "-9", str(pid)], check=True)
        self.wait_until(lambda: f"{leader.name} was killed by SIGKILL" in self.said(), "the death to be told")
        self.wait_until(lambda: self.said().count(" leads in term") >= 2, "the new leader to be told")
        command.send_signal(signal.SIGINT)
        self.assertEqual(command.wait(60), 1, self.said())

    def nine_settings(self) -> list[Node]:
        """Return three nodes whose files have the basic settings, and name no other node."""
        nodes = [self.make_node(name) for name in ("n1", "n2", "n3")]
        for node in nodes:
            raft = {key: node.settings["raft"][key] for key in ("nodeID", "bindAddr", "dataDir")}
            raft |= {"advertisedAddr": raft["bindAddr"], "logLevel": "info"}
            node.configure(raft={**raft, "snapshotInterval": 30, "snapshotThreshold": "64MiB", "maxSnapshots": 5})
        return nodes

    def assert_refusal(self, nodes: list[Node], reason: str) -> None:
        """Check that the command refuses the nodes and changes no file; then add the lines that it prints."""
        before = {path: path.read_bytes() for path in files_in(self.folder / "data") if path.name != "reserve"}
        self.assertEqual(self.begin(nodes).wait(60), 1, self.said())
        self.assertIn(reason, self.said())
        after = {path: path.read_bytes() for path in files_in(self.folder / "data") if path.name != "reserve"}
        self.assertTrue(before == after)
        added = yaml.safe_load(self.said().partition("add raft.peers to each file:")[2])
        for node in nodes:
            node.configure(raft=node.settings["raft"] | added["raft"])

    def assert_one_cluster(self, nodes: list[Node], value: str) -> None:
        self.begin(nodes)
        self.wait_until(lambda: "Ctrl-C to stop" in self.said(), "the cluster to come up")
        self.wait_ready(*nodes)
        self.assertEqual([node.get("k") for node in nodes], [value] * 3)

    @marks.more_commands
    async def test_files_without_peers(self) -> None:
        """They become one cluster, which twistd continues. A node that has lost its disk needs the printed lines."""
        nodes = self.nine_settings()
        command = self.begin(nodes)
        self.wait_until(lambda: "Ctrl-C to stop" in self.said(), "the cluster to come up")
        self.assertRegex(self.said(), f"(?s)would found its own store.*raft.peers.*{nodes[2].raft_port}")
        self.assertEqual(nodes[0].set("k", "first").status, 200)
        self.end(command)
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        self.assertEqual([node.get("k") for node in nodes], ["first"] * 3)
        self.assertNotIn("cluster of one", self.logs(1000))
        (leader := self.leader(nodes)).kill()
        async with KVClient([node.url for node in nodes], timeout=60) as client:
            self.assertEqual(await client.get("k"), "first")
            await client.set("k", "second")
        survivors = [node for node in nodes if node is not leader]
        self.assertEqual([node.get("k") for node in survivors], ["second"] * 2)
        for node in survivors:
            node.stop()
        shutil.rmtree(leader.data_dir)
        self.assert_refusal(nodes, f"{leader.name} would found a separate store")
        self.assert_one_cluster(nodes, "second")

    @marks.more_commands
    def test_separate_stores(self) -> None:
        """Nodes that have run alone say so, and are refused with advice that leads to one cluster."""
        nodes = self.nine_settings()
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        doctor = [*RAFTKV, "doctor", "--json", *(f"--address={node.url}" for node in nodes)]
        report = subprocess.run(doctor, env=environment(), capture_output=True, text=True, check=False).stdout
        self.assertIn("each node is a cluster of one", report)
        for node in nodes:
            node.set("k", node.name)
            node.stop()
            self.assertRegex(node.log(), "#info.*is a cluster of one.*raft.peers")
        self.assert_refusal(nodes, "n1 holds another cluster than that of n2, n3")
        for node in nodes[:2]:
            shutil.rmtree(node.data_dir)
        self.assert_one_cluster(nodes, "n3")

    @marks.more_commands
    def test_removed_member(self) -> None:
        """After the removal of a member, the same command starts the others."""
        nodes = self.configurations()
        command = self.begin(nodes)
        self.wait_until(lambda: "Ctrl-C to stop" in self.said(), "the cluster to come up")
        self.wait_until(lambda: nodes[0].request("DELETE", "/v1/cluster/members/n3").status == 200, "the removal")
        self.wait_until((nodes[2].data_dir / "removed").exists, "n3 to learn of it")
        self.end(command)
        command = self.begin(nodes)
        self.wait_until(lambda: "Ctrl-C to stop" in self.said() or command.poll(), "the second start")
        self.assertIn("n3 was removed from the cluster, and is not started\nstarting n1, n2 …", self.said())
        self.assertEqual(nodes[0].set("greeting", "hello").status, 200)

    @marks.more_commands
    def test_reader_gone(self) -> None:
        """If its output is closed, the command stops its nodes and ends."""
        nodes = self.configurations()
        command = subprocess.Popen(
            [*RAFTKV, "cluster", *(node.path.name for node in nodes)],
            cwd=self.folder,
            env=environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        assert command.stdout is not None
        command.stdout.readline()
        command.stdout.close()
        command.wait(60)
        self.assertEqual([node.status() for node in nodes], [None] * 3)

    def test_port_in_use(self) -> None:
        """A port in use is reported, and no node is left running."""
        nodes = self.configurations()
        with socket.create_server(("127.0.0.1", nodes[1].http_port)):
            command = self.begin(nodes)
            self.assertEqual(command.wait(60), 1)
        self.assertIn("n2 did not start: ended with status 1: httpAddr: cannot listen on 127.0.0.1:", self.said())
        self.assertIsNone(nodes[0].status())

    @marks.more_commands
    def test_running_already(self) -> None:
        """A second cluster on the addresses of a running one is refused, and the first one continues."""
        nodes = self.configurations()
        self.begin(nodes)
        self.wait_until(lambda: "Ctrl-C to stop" in self.said(), "the cluster to come up")
        second = subprocess.run(
            [*RAFTKV, "cluster", *(node.path.name for node in nodes)],
            cwd=self.folder,
            env=environment(),
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(second.returncode, 1)
        self.assertIn(f"already running: n1 ({nodes[0].url})", second.stderr)
        self.assertEqual(nodes[0].set("k", "v").status, 200)

    def test_empty_folder(self) -> None:
        """Without files, the command creates a cluster on free ports, and finds it again at the next start."""
        urls = []
        for keys in ("0 keys", "1 key"):
            command = self.begin_with("--nodes", "1")
            self.wait_until(lambda: "Ctrl-C to stop" in self.said(), "the cluster to come up")
            self.assertIn(f"node1 leads in term {len(urls) + 1}; {keys} at revision", self.said())
            self.assertIn("data is kept in raftkv-data/node1", self.said())
            url = self.said().partition("node1  ")[2].partition(" ")[0]
            urls.append(url)
            answer = urllib.request.urlopen(urllib.request.Request(f"{url}/v1/kv/k", b"v", method="PUT"), timeout=10)
            self.assertEqual(answer.status, 200)
            command.send_signal(signal.SIGINT)
            self.assertEqual(command.wait(60), 0, self.said())
        self.assertEqual(urls[0], urls[1])

    def leader_of(self, nodes: list[Node]) -> Node:
        """Return the leader among the command's nodes."""
        return self.wait_until(
            lambda: next((n for n in nodes if (s := n.status()) and s["role"] == "leader"), None), "a leader"
        )
