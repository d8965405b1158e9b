"""A thousand Python clients with default settings start together, lose their node, and lose the leader.

The nodes have default settings too. See :mod:`tests.acceptance.fleet_clients` for what each client does.
All processes share two cores, so that a larger machine is strained too. Nothing else may load these cores.
The times vary threefold on one machine, so they are only printed. A smaller fleet bounds the number of handshakes.
"""

import os
import re
import shutil
import signal
import statistics
import sys
import time

from twisted.trial.unittest import SkipTest

from tests.acceptance.bystander import Bystander
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.processes import ROOT, TWISTD, Node, free_port

# A blocking client has two threads. Many of them would take the processors from all other processes.
PROCESSES = [("blocking", 40), *[("asyncio", 200)] * 4, ("twisted", 160)]
CLIENTS = sum(count for _, count in PROCESSES)
_EXPECTED_HARM = dict.fromkeys(
    ("lock: LockNotHeld", "*: RequestTimeout", "*: WriteTimeout"),
    "While many clients connect at once, calls can time out, and leases and locks can expire.",
)
_SERVED_SECONDS = 300  # only a guard against a hang
_SLOW_HANDSHAKES = """
import ssl, time
class Slow(ssl.SSLObject):
    is_new = True
    def do_handshake(self):
        if self.server_side and self.is_new:
            self.is_new = False
            time.sleep(0.08)
        super().do_handshake()
ssl.SSLContext.sslobject_class = Slow
"""


class FleetTestCase(ClosedNodeTestCase):
    timeout = 4 * _SERVED_SECONDS
    clients = CLIENTS
    prelude = ""  #: code that each node runs first

    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(os.sched_setaffinity, 0, cores := os.sched_getaffinity(0))
        os.sched_setaffinity(0, sorted(cores)[:2])
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        self.members = [self.make_node(name, peers=peers, tls=True) for name in peers]
        for node in self.members:
            node.configure(raft={key: node.settings["raft"][key] for key in ("nodeID", "bindAddr", "dataDir", "peers")})
            if self.prelude:
                node.command = (*TWISTD[:-1], self.prelude + TWISTD[-1], "-n", "raftkv", "--config", node.path.name)
            node.start()
        self.wait_ready(*self.members)
        leader = self.leader(self.members)
        self.members.sort(key=lambda node: node is leader)  # watches stay at a client's first address
        self.administer("PUT", "/v1/auth/roles/app", {"grants": [{"prefix": "", "rights": ["read", "write", "lock"]}]})
        self.administer("PUT", "/v1/auth/users/app", {"roles": ["app"]})
        self.close_cluster()
        self.ca = str(self.certs.authority_path)

    def start_haproxy(self) -> Node:
        """Run the shipped file, with the addresses and the path of this test."""
        if not shutil.which("haproxy"):
            raise SkipTest("haproxy is not installed")
        proxy = self.make_node("haproxy")
        text = (ROOT / "deploy/proxies/haproxy.cfg").read_text().replace("8079", str(proxy.rpc_port))
        for number, node in enumerate(self.members, 1):
            text = text.replace(f"node{number}.example:8080", f"127.0.0.1:{node.http_port}")
        text = text.replace("bind :8080", f"bind 127.0.0.1:{proxy.http_port}").replace("/etc/haproxy/ca.crt", self.ca)
        (self.folder / "haproxy.cfg").write_text(text)
        proxy.command, proxy.tls = ("haproxy", "-db", "-f", "haproxy.cfg"), self.members[0].tls
        proxy.start()
        self.wait_ready(proxy)
        return proxy

    def new_token(self) -> str:
        return self.administer("POST", "/v1/auth/tokens", {"user": "app"})["token"]

    def start_clients(self, flavour: str, count: int, addresses: tuple[str, ...]) -> Node:
        process = self.make_node(f"{flavour}{len(self.nodes)}")
        variables = {"ADDRESSES": ",".join(addresses), "TOKEN": self.new_token()}
        process.wrapper = ("env", *(f"RAFTKV_{name}={value}" for name, value in variables.items()))
        process.command = (sys.executable, "-m", "tests.acceptance.fleet_clients", flavour, str(count), self.ca)
        process.start()
        return process

    def status(self) -> dict:
        return self.members[1].control("GET", "/v1/status").json

    def check_served(self, stage: str, term: int) -> None:
        """Check that each client sees a new setting, confirms it, and is registered, without an election."""
        node, began = self.members[1], time.monotonic()
        self.wait_until(lambda: node.control("PUT", "/v1/kv/settings/stage", stage).status == 200, "the setting")
        counts = []
        while counts != [self.clients, self.clients]:
            self.assertLess(time.monotonic() - began, _SERVED_SECONDS, f"{stage}: served and registered: {counts}")
            time.sleep(1)
            counts = [
                node.control("GET", f"/v1/kv?prefix={prefix}/&count_only=true&consistency=stale").json.get("count")
                for prefix in (f"seen/{stage}", "services")
            ]
        print(f"\n      {stage}: all served after {time.monotonic() - began:.0f} s ", end="")
        self.assertEqual(self.status()["term"], term, self.logs())


class FleetTests(FleetTestCase):
    def test_direct(self) -> None:
        """All clients are served after each fault, and only the loss of the leader costs an election."""
        self.check_fleet(*(node.url for node in self.members))

    def test_haproxy(self) -> None:
        """The same holds behind HAProxy, which takes no busy node for a dead one."""
        proxy = self.start_haproxy()
        self.check_fleet(f"https://127.0.0.1:{proxy.http_port}", proxy=proxy)
        self.wait_logged(proxy, "raftkv/node3 is DOWN")
        self.assertEqual(re.findall(r"raftkv/(\w+) is DOWN", proxy.log()), ["node1", "node3"], proxy.log())

    def check_fleet(self, *addresses: str, proxy: Node | None = None) -> None:
        follower, _, leader = self.members
        fleet = [self.start_clients(flavour, count, addresses) for flavour, count in PROCESSES]
        for process in fleet:
            self.wait_logged(process, "waiting")
        term = self.status()["term"]
        with Bystander(self.members, *addresses, expects=_EXPECTED_HARM, ca=self.ca, token=self.new_token()):
            for process in fleet:
                process.signal(signal.SIGUSR1)
            self.check_served("start", term)
            follower.kill()
            self.check_served("lost-follower", term)
            if proxy:  # its four checks can take longer than the clients
                self.wait_logged(proxy, "raftkv/node1 is DOWN")
            follower.start()
            self.wait_ready(follower)
            self.assertEqual(self.status()["term"], term)
            leader.kill()
            self.wait_until(lambda: self.status()["leader"] not in (None, leader.name), "another leader")
            self.check_served("lost-leader", self.status()["term"])
        won = [int(each) for node in self.members for each in re.findall(r"is leader in term (\d+)", node.log())]
        self.assertEqual(sum(each > term for each in won), 1, self.logs())
        for process in fleet:
            self.assertNotIn("Traceback", process.log())


class HandshakeTests(FleetTestCase):
    """The nodes sleep in each handshake. So a few clients overload them, equally on a fast and on a slow machine."""

    clients = 40
    prelude = _SLOW_HANDSHAKES

    def test_start_behind_haproxy(self) -> None:
        """A client needs few more handshakes than the two for its calls and its watch."""
        address = f"https://127.0.0.1:{self.start_haproxy().http_port}"
        each = statistics.median(self.handshakes_of_start(address) for _ in range(5)) / self.clients
        print(f"\n      {each:.2f} handshakes for each client ", end="")
        # The clients of 0.7.1 need about 2.3, and those of 0.6.0 and 0.8.0 three or more.
        self.assertLessEqual(each, 2.75)
        self.assertGreaterEqual(each, 2)

    def handshakes_of_start(self, address: str) -> int:
        process = self.start_clients("asyncio", self.clients, (address,))
        self.wait_logged(process, "waiting")
        term = self.status()["term"]
        process.signal(signal.SIGUSR1)
        self.check_served("start", term)
        process.kill()
        for prefix in ("settings", "seen", "services"):
            self.administer("DELETE", f"/v1/kv?prefix={prefix}/")
        return process.log().count("handshake completed")
