"""``raftkv cluster``: a local cluster in the foreground."""

from __future__ import annotations

import signal
import socket
import subprocess
import urllib.request

from tests.functional.processes import RAFTKV, FunctionalTestCase, Node, environment, free_port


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
