"""etcdctl on real nodes, and beside a real etcd."""

import json
import shlex
import signal
from string import Template

from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import Node

ONLY_NODES = True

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

ACCOUNT_SCRIPT = """
auth enable
user add root:first-password
user add root:first-password
user add app --new-user-password=first-password
user add job --no-password
role add app
role add app
role add other
role get app
role grant-permission app readwrite app/ --prefix
role grant-permission app write k
role grant-permission app read k
role grant-permission app read m p
role grant-permission other read x --from-key
role grant-permission other write "" --prefix
role grant-permission missing read k
role get app
role get other
role get missing
user grant-role app other
user grant-role app app
user grant-role app app
user grant-role app missing
user grant-role missing app
user get app
user get app --detail
user get missing
user revoke-role job app
role delete other
role delete other
user get app
auth enable
user list
put app/a 1
$ROOT auth enable
$ROOT put k 1
$APP put app/a 1
$APP put k 2
$APP get k
$APP get z
$APP user get app --detail
$APP user get root
$APP role get app
$APP user list
$APP role list
$APP user add eve:first-password
$APP user grant-role app root
$APP user passwd app --interactive=false <other-password;
$APP auth disable
$APP alarm list
$ROOT role revoke-permission app k
$ROOT role revoke-permission app k
$APP get k
$ROOT role revoke-permission app app/ --prefix
$ROOT role get app
$ROOT user revoke-role app app
$APP get m
$ROOT user passwd app --interactive=false <other-password;
$ROOT user passwd missing --interactive=false <other-password;
$APP user get app
--user=app:other-password user get app
$ROOT user delete job
$ROOT user delete job
$ROOT auth disable
get k
user list
role list
user get root
"""
LOGINS = {"ROOT": "--user=root:first-password", "APP": "--user=app:first-password"}


class AccountTests(EtcdctlTestCase):
    """Accounts that are managed with etcdctl alone, on one node."""

    timeout = 300
    etcd_version = "3.5"

    def ask(self, node: Node, line: str) -> str:
        command, _, data = Template(line).substitute(LOGINS).partition("<")
        return self.etcdctl([node], *shlex.split(command), data=data.replace(";", "\n"))

    def test_like_etcd(self) -> None:
        """Commands print the same as with a real etcd, apart from the permissions of ``root``."""
        (node,), etcd = self.make_cluster(1, auth={"etcdOpenAccounts": True}), self.start_etcd("--bcrypt-cost=4")
        outputs = [(line, self.ask(node, line), self.ask(etcd, line)) for line in ACCOUNT_SCRIPT.strip().splitlines()]
        self.assertEqual([(line, ours, theirs) for line, ours, theirs in outputs if ours != theirs], [])
        ours, theirs = (self.ask(each, "role get root").split() for each in (node, etcd))
        self.assertEqual(" ".join(ours), "Role root KV Read: [\0, <open ended> KV Write: [\0, <open ended>")
        self.assertEqual(" ".join(theirs), "Role root KV Read: KV Write:")

    def test_certificate(self) -> None:
        """A client with a certificate creates root and closes the cluster; a user without rights finds it healthy."""
        node = self.make_node(tls=True)
        node.start()
        self.wait_ready(node)
        self.certs.add_user("installer")
        path = self.certs.user_path("installer")
        certified = shlex.join((f"--cert={path}", f"--key={path.with_suffix('.key')}"))
        for line, expected in (
            ("user add root:first-password", "auth.etcdOpenAccounts"),
            (f"{certified} user add root:first-password", "User root created"),
            (f"{certified} auth enable", "Authentication Enabled"),
            (f"{certified} user add app:first-password", "user name is empty"),
            ("$ROOT user add app:first-password", "User app created"),
            ("$ROOT auth status", "Authentication Status: true"),
            ("$APP endpoint health", "is healthy"),
            ("$APP endpoint status", "3.6.5"),
        ):
            self.assertIn(expected, self.ask(node, line), line)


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
