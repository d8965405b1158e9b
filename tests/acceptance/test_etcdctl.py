"""etcdctl on three nodes."""

from __future__ import annotations

import json
import shlex
import signal

from tests.functional.etcdctl import EtcdctlTestCase

# Standard input follows a "<", with ";" for the end of a line.
SCRIPT = """
put b 1
put a 3
put c/1 2
put c/2 "zwei Wörter"
put b 4 --prev-kv
put b --ignore-value
put missing --ignore-value
put "" x
put k v --lease=abc
get b
get b --rev=2
get b --rev=99
get missing
get a c
get c/ --prefix --keys-only
get b --from-key --limit=2 --consistency=s
get "" --prefix --order=DESCEND
get "" --prefix --sort-by=CREATE
get "" --prefix --sort-by=MODIFY --order=DESCEND --limit=2
get "" --prefix --sort-by=VALUE
get "" --prefix --sort-by=VERSION --order=DESCEND --limit=1
txn <value("a") = "3";mod("b") > "2";;put t yes;get t;del a;;put t no;;
txn <version("a") > "0";;put t yes;;get c --prefix;;
txn <;put t 1;put t 2;;;
del c/ --prefix --prev-kv
del missing
compaction 5
compaction 5
compaction 99
get b --rev=2
watch b --rev=2
lease list
lease timetolive abc
lease revoke abc
lease keep-alive --once abc
alarm list
alarm disarm
"""


class EtcdctlTests(EtcdctlTestCase):
    """Each command gets the addresses of all nodes."""

    timeout = 300

    def setUp(self) -> None:
        super().setUp()
        self.cluster = self.make_cluster()

    def ask(self, line: str) -> str:
        return self.etcdctl(self.cluster, *shlex.split(line))

    def test_like_etcd(self) -> None:
        """Commands print the same as with a real etcd, and make-mirror copies the keys to it."""
        etcd = self.start_etcd()
        for line in SCRIPT.strip().splitlines():
            command, _, data = line.partition("<")
            ours, theirs = (
                self.etcdctl(nodes, *shlex.split(command), data=data.replace(";", "\n"))
                for nodes in (self.cluster, [etcd])
            )
            self.assertEqual(ours, theirs, line)
        self.ask("put m/1 old")
        self.start_etcdctl(self.cluster, "make-mirror", "--prefix=m/", "--dest-prefix=n/", etcd.url)
        self.wait_until(lambda: self.etcdctl([etcd], "get", "n/1") == "n/1\nold\n", "the copy")
        self.ask("put m/2 new")
        self.wait_until(lambda: self.etcdctl([etcd], "get", "n/2") == "n/2\nnew\n", "the change")

    def test_cluster(self) -> None:
        """Members, health and status describe the cluster, and the leader can be moved."""
        members = {each["name"]: each for each in json.loads(self.ask("member list -w json"))["members"]}
        self.assertEqual([members[node.name]["clientURLs"] for node in self.cluster], [[n.url] for n in self.cluster])
        self.assertEqual(self.ask("endpoint health --cluster").count("is healthy"), 3)
        self.assertEqual(self.ask("defrag").count("Finished"), 3)
        target = next(node for node in self.cluster if node is not self.leader(self.cluster))
        self.assertIn("Leadership transferred", self.ask(f"move-leader {members[target.name]['ID']:x}"))
        self.assertIs(self.leader(self.cluster), target)
        self.assertRegex(self.ask("endpoint status"), rf"{target.url}, \w+, 3\.6\.5, [^,]+, true")
        self.assertIn("Snapshot saved", self.etcdctl([target], "snapshot", "save", str(self.folder / "db")))

    def test_leader_is_killed(self) -> None:
        """A lease, a lock, an election and a watch outlast the leader, and pass to the next client afterwards."""
        lease = self.ask("lease grant 8").split()[1]
        keeper, renewals = self.start_etcdctl(self.cluster, "lease", "keep-alive", lease)
        self.ask(f"put k v --lease={lease}")
        _, watched = self.start_etcdctl(self.cluster, "watch", "k", "--rev=1")
        _, observed = self.start_etcdctl(self.cluster, "elect", "--listen", "q/e")
        holders = [self.start_etcdctl(self.cluster, *each) for each in (("lock", "q/l"), ("elect", "q/e", "first"))]
        self.wait_until(lambda: all(output() for _, output in holders), "the lock and the election")
        waiters = [self.start_etcdctl(self.cluster, *each) for each in (("lock", "q/l"), ("elect", "q/e", "second"))]
        self.wait_until(lambda: len(self.ask("get q/ --prefix --keys-only").split()) == 4, "the waiting clients")
        self.leader(self.cluster).kill()
        count = renewals().count("keepalived")
        self.wait_until(lambda: renewals().count("keepalived") >= count + 4, "renewals for longer than the TTL")
        self.assertIn("attached keys([k])", self.ask(f"lease timetolive {lease} --keys"))
        self.assertEqual([output() for _, output in waiters], ["", ""])
        for process, _ in holders:
            process.send_signal(signal.SIGINT)
        self.wait_until(lambda: all(output() for _, output in waiters) and "second" in observed(), "the successors")
        keeper.kill()
        self.wait_until(lambda: watched().split() == ["PUT", "k", "v", "DELETE", "k"], "the end of the lease")
