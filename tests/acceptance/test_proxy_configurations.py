"""The configurations in ``deploy/proxies``, unchanged, with a network namespace for each machine."""

import contextlib
import ctypes
import http.client
import re
import shutil
import signal
import socket
import ssl
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from twisted.trial.unittest import SkipTest

from raftkv.client import RaftKVError
from raftkv.client.sync import KVClient
from raftkv.transport import certificate_authority
from tests.acceptance.host_networks import make_network
from tests.functional.commands import run_here
from tests.functional.manual_commands import blocks
from tests.functional.processes import PATIENCE_SECONDS, RAFTKV, ROOT, FunctionalTestCase, Node, etcd_program

FILES = ROOT / "deploy/proxies"
NODES = ("node1", "node2", "node3")
_OUTAGE_SECONDS = 40  # four times the TTL of a lock


def _enter_network(descriptor: int) -> None:
    """Move this thread, and the threads that it starts, to a network namespace."""
    assert ctypes.CDLL(None, use_errno=True).setns(descriptor, 0) == 0, ctypes.get_errno()


def _take_turn(client: KVClient) -> int:
    with client.lock("queue", wait=200) as lock:
        return lock.token


class ProxyScenarios:
    """Clients reach three nodes only through a proxy. Nodes and clients have their default time limits."""

    timeout = 900
    configuration: str
    command: tuple[str, ...]

    def setUp(self) -> None:
        if not shutil.which(self.command[0]):
            raise SkipTest(f"{self.command[0]} is not installed")
        self.network = make_network(self, *NODES, "kv", "client", "laptop")
        super().setUp()
        self.network.cut(["client", "laptop"], NODES)
        addresses = self.network.addresses
        (self.folder / "hosts").write_text(
            "".join(f"{address} {host}.example\n" for host, address in addresses.items())
        )
        # This process cannot resolve the proxy's name, so the certificates also get its address.
        creation = blocks("network.md", "Proxies", "console")[0] + f" --proxy {addresses['kv']} --dir certs"
        self.patch(certificate_authority, "_LOCAL_HOSTS", ())  # those of a user's own CA are not valid for localhost
        self.assertEqual(run_here(self.folder, *creation.split()[2:]).returncode, 0)
        self.url, self.ca = f"https://{addresses['kv']}:8080", str(self.certs.authority_path)
        self.members = [self.start_member(name) for name in NODES]
        self.wait_until(self.all_vote, "three voters")
        self.start_proxy()

        own = self.enterContext(open("/proc/thread-self/ns/net"))
        with open(f"/run/netns/{self.network.wrapper('client')[-1]}") as namespace:
            _enter_network(namespace.fileno())
        self.addCleanup(_enter_network, own.fileno())
        self.threads = self.enterContext(ThreadPoolExecutor(20))
        self.client = self.new_client(timeout=PATIENCE_SECONDS)
        self.client.set("k", "v")

    def start_on(self, host: str, process: Node, *command: str, mounts: str = "true") -> Node:
        """Start a process that knows the names of the hosts. ``ip netns exec`` keeps its mounts private."""
        script = f'mount --bind hosts /etc/hosts; {mounts}; exec "$@"'
        process.wrapper, process.command = (*self.network.wrapper(host), "sh", "-ec", script, "sh"), command
        process.start()
        return process

    def start_member(self, name: str) -> Node:
        node, node_id = self.make_node(name), f"{name}.example"
        peers = {f"{each}.example": f"{self.network.addresses[each]}:8082" for each in NODES}
        raft = {"nodeID": node_id, "bindAddr": peers[node_id], "dataDir": f"data/{name}", "peers": peers}
        node.configure(httpAddr=":8080", rpcAddr=":8081", tls={"dir": f"certs/{node_id}"}, raft=raft)
        node.configure(auth={"anonymous": True})
        return self.start_on(name, node)

    def all_vote(self) -> bool:
        with contextlib.suppress(OSError):
            roles = sorted(node.control("GET", "/v1/status").json["role"] for node in self.members)
            is_ready = all(node.control("GET", "/health/ready").status == 200 for node in self.members)
            return is_ready and roles == ["follower", "follower", "leader"]
        return False

    def start_proxy(self) -> None:
        text = (FILES / self.configuration).read_text()
        target, _, name = text.split()[1].rstrip(",").rpartition("/")
        (folder := self.folder / "etc").mkdir()
        (folder / name).write_text(text)
        shutil.copy(self.ca, folder)
        self.certs.add_node("kv", ["kv.example", self.network.addresses["kv"]], node_name="{id}.example")
        for kind in ("crt", "key"):
            shutil.copy(self.folder / f"certs/kv/tls.{kind}", folder / f"kv.example.{kind}")
        for settings in FILES.glob(f"{Path(name).stem}-sysctl.conf"):
            self.network.run("kv", "sysctl", "-p", str(settings))
        mounts = f"mount --bind etc {target}; for d in /run /var/log; do mount -t tmpfs none $d; done"
        mounts += "; mkdir -p /var/log/nginx /run/var/log/nginx /run/var/run/nginx /run/var/tmp/nginx"
        self.proxy = self.start_on("kv", self.make_node("kv"), *self.command, mounts=mounts)
        self.addCleanup(self.proxy.stop)  # SIGKILL would leave its workers

    def new_client(self, **options: float) -> KVClient:
        return self.enterContext(KVClient(self.url, ca=self.ca, **options))

    def wait_for_queue(self, length: int) -> None:
        self.wait_until(lambda: self.client.lock_info("queue").waiting == length, f"{length} waiters")

    def start_waiter(self, name: str, host: str = "client") -> Node:
        """Start a command that waits for the lock, and then appends its name to a file."""
        length = self.client.lock_info("queue").waiting
        command = (*RAFTKV, "lock", "queue", "-a", "kv.example", "--ca", self.ca)
        waiter = self.start_on(host, self.make_node(name), *command, "--", "sh", "-c", f"echo {name} >> holders")
        self.wait_for_queue(length + 1)
        return waiter

    def silence(self, role: str) -> None:
        """Let the machine of a node drop all packets."""
        failed = next(node for node in self.members if node.control("GET", "/v1/status").json["role"] == role)
        self.network.silence(failed.name)

    def check_silent(self, role: str) -> None:
        holders = [self.new_client() for _ in range(10)]
        locks = [client.lock(f"lock{number}").acquire() for number, client in enumerate(holders)]
        with self.client.lock("queue"):
            # With so many, the proxy sends some to the machine that fails.
            waiters = [self.threads.submit(_take_turn, self.new_client()) for _ in range(9)]
            self.wait_for_queue(len(waiters))
            self.silence(role)
            errors = []
            end = time.monotonic() + _OUTAGE_SECONDS

            def write(client: KVClient, lock: object) -> None:
                while time.monotonic() < end:
                    try:
                        client.set("k", "v", lock=lock)
                    except RaftKVError as error:
                        errors.append(repr(error))
                    time.sleep(0.5)

            list(self.threads.map(write, holders, locks))
            self.assertEqual((sum(lock.lost for lock in locks), errors[:5]), (0, []))
        self.wait_until(lambda: all(waiter.done() for waiter in waiters), "each waiter to get the lock")
        self.assertEqual(len({waiter.result() for waiter in waiters}), len(waiters))

    def test_silent_follower(self) -> None:
        """If a follower's machine is off, no call fails, holders keep their locks, and waiters get theirs."""
        self.check_silent("follower")

    def test_silent_leader(self) -> None:
        """The same holds for the leader's machine."""
        self.check_silent("leader")

    def read_without_retry(self, _: int) -> object:
        """Return the status of a request on a new connection, or its error."""
        address, context = self.url.removeprefix("https://"), ssl.create_default_context(cafile=self.ca)
        with contextlib.closing(http.client.HTTPSConnection(address, timeout=40, context=context)) as connection:
            try:
                connection.request("GET", "/v1/kv/k")
                return connection.getresponse().status
            except OSError as error:
                return repr(error)

    def test_request_without_a_retry(self) -> None:
        """A client that does not repeat its requests gets all responses while a follower's machine is off."""
        time.sleep(2)  # if a node fails its very first check, HAProxy closes the connections to it at once
        # These would leave idle connections to every node, if the proxy kept any.
        self.assertEqual([*self.threads.map(self.read_without_retry, range(30))], [200] * 30)
        self.silence("follower")
        self.assertEqual([*self.threads.map(self.read_without_retry, range(30))], [200] * 30)

    def test_queue(self) -> None:
        """A waiter leaves the queue with its process or machine. The others keep their order for over a minute."""
        with self.client.lock("queue"):
            first, began = self.start_waiter("first"), time.monotonic()
            for number in (signal.SIGTERM, signal.SIGKILL):
                self.start_waiter(number.name).signal(number)
                self.wait_for_queue(1)
            self.start_waiter("lost", "laptop")
            self.network.silence("laptop")
            self.wait_for_queue(1)
            second = self.start_waiter("second")
            time.sleep(max(0, began + 70 - time.monotonic()))  # proxies usually wait for a minute
        self.assertEqual([first.wait(), second.wait()], [0, 0])
        self.assertEqual((self.folder / "holders").read_text(), "first\nsecond\n")

    def test_requests(self) -> None:
        """The longest key and the largest value pass unchanged, and so do events and a browser's write."""
        key, value = "a//%2F/../".ljust(4096, "?"), "x" * 1536 * 1024
        with self.client.watch(key) as watch:
            self.client.set(key, value)
            self.assertEqual(next(iter(watch)).key, key)
        self.assertEqual(self.client.get(key), value)
        curl = ("curl", "-fsS", "--noproxy", "*", "--cacert", self.ca, "-H", f"Origin: {self.url}")
        self.assertIn("revision", self.network.run("client", *curl, "-XPUT", "-dw", f"{self.url}/v1/kv/k"))


class HaproxyTests(ProxyScenarios, FunctionalTestCase):
    configuration, command = "haproxy.cfg", ("haproxy", "-db", "-f", "/etc/haproxy/haproxy.cfg")

    def drop_new_connections(self) -> None:
        for node in self.members:  # a full backlog has the same effect
            rule = "chain input { type filter hook input priority 0; tcp dport 8080 tcp flags == syn drop; }"
            self.network.run(node.name, "nft", f"table inet busy {{ {rule}; }}")

    def test_busy_nodes(self) -> None:
        """Nodes that serve their connections but take no new ones stay in use, even after they have missed a check."""
        time.sleep(2)  # for the first check of each node
        self.drop_new_connections()
        follower = next(node for node in self.members if node.control("GET", "/v1/status").json["role"] == "follower")
        follower.signal(signal.SIGSTOP)
        time.sleep(4.5)
        follower.signal(signal.SIGCONT)
        time.sleep(12)
        self.assertNotIn("is DOWN", self.proxy.log())
        self.assertEqual(self.client.get("k"), "v")

    def test_full_proxy(self) -> None:
        """With as many clients as the proxy accepts, its checks succeed and need no new connections."""
        self.proxy.stop()
        path = self.folder / "etc/haproxy.cfg"
        path.write_text(re.sub(r"(?<=maxconn )\d+", lambda limit: str(int(limit[0]) - 7850), path.read_text()))
        self.proxy.start()
        self.client.get("k")
        context, host = ssl.create_default_context(cafile=self.ca), self.network.addresses["kv"]
        with self.assertRaises(TimeoutError):
            for _ in range(151):
                self.enterContext(context.wrap_socket(socket.create_connection((host, 8080), 3), server_hostname=host))
        self.drop_new_connections()
        time.sleep(12)
        self.assertNotIn("is DOWN", self.proxy.log())

    def test_unknown_name(self) -> None:
        """The proxy starts while the name of a node is unknown, and sends all clients to the other nodes."""
        self.proxy.stop()
        hosts = self.folder / "hosts"
        hosts.write_text(hosts.read_text().replace("node3.example", "gone.example"))
        self.proxy.start()
        self.assertEqual(self.client.get("k"), "v")
        self.assertEqual([*self.threads.map(self.read_without_retry, range(30))], [200] * 30)
        self.assertIn("node3.example", self.proxy.log())

    def test_grpc(self) -> None:
        """etcd's clients work."""
        command = [etcd_program("etcdctl"), f"--endpoints={self.url}", f"--cacert={self.ca}", "get", "k"]
        self.assertEqual(subprocess.check_output(command, env={}, timeout=PATIENCE_SECONDS), b"k\nv\n")


class NginxTests(ProxyScenarios, FunctionalTestCase):
    configuration, command = "nginx.conf", ("nginx", "-g", "daemon off;")


class NewestNginxTests(ProxyScenarios, FunctionalTestCase):
    """conda-forge's build, which keeps its files below a prefix."""

    configuration = "nginx.conf"
    command = (
        str(ROOT / ".components/nginx-newest/sbin/nginx"),
        *("-p", "/run", "-c", "/etc/nginx/nginx.conf", "-g", "daemon off;"),
    )
