"""Real nodes, clients and commands with TLS and default time limits, while name servers and machines are silent.

Each test runs again in a process with its own network and ``resolv.conf``, which lists the servers of the test.
"""

import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from functools import wraps

import dns.message
import dns.rdatatype
import dns.rrset

from raftkv.cli.mirror.etcd_endpoint import RemoteEndpoint, _GrpcChannel
from raftkv.client.native import NativeClient
from raftkv.common.tls import ClientTls
from tests.functional.processes import FunctionalTestCase, environment
from tests.support.released.programs import released_program
from tests.unit.client.flavour_drivers import DRIVERS
from tests.unit.common.dialing.hosts import silent_port

HOSTS = {f"n{number}": f"127.0.0.1{number}" for number in (1, 2, 3)}
SERVERS = ("127.0.0.51", "127.0.0.52")
RECORDS = {
    **{f"{name}{row}.test": [address] for name, address in HOSTS.items() for row in ("", "-late", "-second")},
    "all.test": [*HOSTS.values()],
    "off.test": ["127.0.0.10", *HOSTS.values()],
    "both.test": ["::1", HOSTS["n1"]],
}


def isolated(test):
    @wraps(test)
    def run(self):
        if "RAFTKV_OWN_RESOLVER" in os.environ:
            self.start_all()
            return test(self)
        (self.folder / "resolv.conf").write_text("".join(f"nameserver {each}\n" for each in SERVERS))
        script = 'ip link set lo up; mount --bind resolv.conf /etc/resolv.conf; exec "$@"'
        unshare = ("unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", script, "sh")
        done = subprocess.run(
            [*unshare, sys.executable, "-m", "twisted.trial", self.id()],
            cwd=self.folder,
            env={**environment(), "RAFTKV_OWN_RESOLVER": "1"},
            capture_output=True,
            text=True,
            timeout=self.timeout,
            check=False,
        )
        return self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    return run


class NameServerTests(FunctionalTestCase):
    def start_all(self):
        self.silent, self.delay_seconds = (), 0.0
        for address in SERVERS:
            server = socket.socket(type=socket.SOCK_DGRAM)
            server.bind((address, 53))
            threading.Thread(target=self.serve_names, args=(server, address), daemon=True).start()
        self.certs.create_authority()
        self.ca = str(self.certs.authority_path)
        for name, address in HOSTS.items():
            self.certs.add_node(name, [*RECORDS])
            raft = {"nodeID": name, "dataDir": f"data/{name}", "bindAddr": f"{address}:8082"}
            node = self.make_node(name)
            node.configure(
                raft={**raft, "peers": {each: f"{each}.test:8082" for each in HOSTS}},
                tls={"dir": f"certs/{name}"},
                auth={"anonymous": True},
                httpAddr=f"{address}:8080",
                rpcAddr=f"{address}:8081",
                httpAdvertisedAddr=f"{name}.test:8080",
                rpcAdvertisedAddr=f"{name}.test:8081",
            )
            node.start()
        self.wait_for_voters()
        self.drivers = {flavour: make() for flavour, make in DRIVERS.items()}
        for driver in self.drivers.values():
            self.addCleanup(driver.stop)

    def serve_names(self, server, address):
        while True:
            data, client = server.recvfrom(512)
            response = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
            (question,) = response.question
            for found in RECORDS.get(question.name.to_text(omit_final_dot=True), ()):
                if (":" in found) == (question.rdtype == dns.rdatatype.AAAA):
                    response.answer.append(dns.rrset.from_text(question.name, 0, "IN", question.rdtype, found))
            if address not in self.silent:
                threading.Timer(self.delay_seconds, server.sendto, (response.to_wire(), client)).start()

    def ask(self, node, path, method="GET", body=None):
        try:
            response = node.control(method, path, body)
        except OSError:
            return {}
        return response.json if response.status == 200 else {}

    def wait_for_voters(self):
        def roles(node):
            return [each["role"] for each in self.ask(node, "/v1/cluster").get("members", ())]

        self.wait_until(lambda: all(roles(node) == ["voter"] * 3 for node in self.nodes), "three voters", 90)
        # Founders are voters before their first election.
        self.wait_until(lambda: all(self.ask(node, "/v1/status").get("leader") for node in self.nodes), "a leader")

    def clients(self, *names):
        made = [
            (each, each.make(*(f"https://{name}:8080" for name in names), ca=self.ca)) for each in self.drivers.values()
        ]
        twisted = self.drivers["Deferred"]
        made.append((twisted, NativeClient([f"{name}:8081" for name in names], ca=self.ca, reactor=twisted.reactor)))
        for driver, client in made:
            self.addCleanup(driver.run, client.close)
        return made

    def assert_served(self, *names):
        calls = [
            driver.start(lambda client=client: client.set("k", names[0])) for driver, client in self.clients(*names)
        ]
        self.assertEqual([call.exception(30) for call in calls], [None] * 4, names)
        urls = ",".join(f"https://{name}:8080" for name in names)
        command = [sys.executable, "-m", "raftkv.cli", "get", "k", "-a", urls, "--ca", self.ca]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60, check=False)
        self.assertEqual(done.stdout.strip(), names[0], done.stderr)
        mirror = RemoteEndpoint(urls.split(","), tls=ClientTls(ca=self.ca))
        self.addCleanup(mirror.close)
        mirror.connect(b"k")
        mirror._reopen(_GrpcChannel)  # as for an etcd without the gateway
        self.assertEqual(mirror.call("Range", key=b"k").count, 1)

    def assert_locks_survive(self, names, fault):
        locks = [
            driver.run(client.lock(f"{names[0]}-{number}").acquire)
            for number, (driver, client) in enumerate(self.clients(*names)[:3])
        ]
        time.sleep(1)
        fault()
        time.sleep(15)  # longer than their time to live
        self.assertEqual([lock.lost for lock in locks], [False] * 3)

    @isolated
    def test_new_clients(self):
        """Calls succeed beside a machine that is off, filtered IPv6, slow lookups, and a silent first name server."""
        for port in (8080, 8081):
            silent_port(self, "127.0.0.10", port)
            silent_port(self, "::1", port)
        self.assert_served("off.test")
        self.assert_served("both.test")
        self.delay_seconds = 1.2
        self.assert_served(*(f"{name}-late.test" for name in HOSTS))
        self.silent, self.delay_seconds = SERVERS[:1], 0.0
        self.assert_served(*(f"{name}-second.test" for name in HOSTS))

    @isolated
    def test_one_name(self):
        """Clients with one name for all nodes keep their locks when the leader at its first address stops."""
        self.ask(self.nodes[0], "/v1/cluster/transfer-leadership", "POST", {"to": "n1"})
        self.wait_until(lambda: self.ask(self.nodes[0], "/v1/status")["leader"] == "n1", "the transfer")
        self.assert_locks_survive(["all.test"], lambda: self.nodes[0].signal(signal.SIGSTOP))
        self.assert_served("all.test")

    @isolated
    def test_leader_dies_without_dns(self):
        """Locks are kept, and both other nodes accept writes."""
        (leader,) = (node for node in self.nodes if self.ask(node, "/v1/status")["role"] == "leader")

        def fault():
            self.silent = SERVERS
            leader.kill()

        self.assert_locks_survive([f"{name}.test" for name in HOSTS], fault)
        for node in {*self.nodes} - {leader}:
            self.assertEqual(node.control("POST", "/set", {"key": "k", "value": "v"}).status, 200)

    @isolated
    def test_empty_node(self):
        """A node that has lost its data joins while the first name server is silent, beside one of the last release."""
        self.nodes[0].stop()
        self.nodes[0].start(first_path=released_program())
        self.wait_for_voters()
        self.silent = SERVERS[:1]
        self.nodes[2].kill()
        shutil.rmtree(self.nodes[2].data_dir)
        self.nodes[2].start()
        self.wait_for_voters()
