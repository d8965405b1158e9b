"""Three processes of an application, one for each flavour of the client, through the failures of their cluster.

Each node has a network namespace, and the application has another one. The test itself uses the control sockets.
"""

import contextlib
import json
import os
import subprocess
import sys
import time
from typing import Any

from raftkv.client.sync import KVClient
from raftkv.errors import Compacted, LockNotHeld
from tests.acceptance.host_networks import WAIVERS, make_network
from tests.functional.commands import CommandTestCase
from tests.functional.processes import Node, environment

FLAVOURS = ("blocking", "asyncio", "twisted")
NODES = ("n1", "n2", "n3")
_OUTAGE_SECONDS = 12  # longer than the application's leases and calls


class ElectedApplicationTests(CommandTestCase):
    """See :mod:`tests.acceptance.elected_application`."""

    timeout = 600

    def setUp(self) -> None:
        super().setUp()
        self.network = make_network(self, *NODES, "app")
        hosts = {name: self.network.addresses[name] for name in NODES}
        peers = {name: f"{host}:8082" for name, host in hosts.items()}
        for name, host in hosts.items():
            timing = {"electionTimeout": 1.0, "heartbeatInterval": 0.1}
            node = self.make_node(name, peers=peers, httpAddr=f"{host}:8080", rpcAddr=f"{host}:8081", **timing)
            node.configure(**WAIVERS)
            node.wrapper = self.network.wrapper(name)
            node.start()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.tokens: set[int] = set()
        self.wait_for_all()
        for name in FLAVOURS:
            command = [*self.network.wrapper("app"), sys.executable, "-m"]
            command += ["tests.acceptance.elected_application", name, *(f"http://{h}:8080" for h in hosts.values())]
            with (self.folder / f"{name}.out").open("wb") as out, (self.folder / f"{name}.err").open("wb") as errors:
                process = self.processes[name] = subprocess.Popen(command, env=environment(), stdout=out, stderr=errors)
            self.addCleanup(process.wait)
            self.addCleanup(process.kill)

    def ask(self, method: str, path: str, body: Any = None, *, until: Any = bool) -> Any:
        """Repeat a request to the present node until it succeeds with a certain response."""

        def once() -> Any:
            for name, process in self.processes.items():
                self.assertIsNone(process.poll(), (self.folder / f"{name}.err").read_text())
            with contextlib.suppress(OSError):  # the node is starting
                response = self.node.control(method, path, body)
                return response.status == 200 and until(response.json) and response.json
            return None

        return self.wait_until(once, f"{method} {path}")

    def wait_for_all(self) -> None:
        for node in self.nodes:
            self.node = node
            self.ask("GET", "/health/ready")
        self.ask("GET", "/v1/cluster", until=lambda found: [m["role"] for m in found["members"]] == ["voter"] * 3)

    def leave_leader(self) -> Node:
        """Return the cluster's leader, and use another node from now on."""
        name = self.ask("GET", "/v1/status", until=lambda status: status["leader"])["leader"]
        self.node = next(node for node in self.nodes if node.name != name)
        return next(node for node in self.nodes if node.name == name)

    def elected(self) -> Any:
        """Wait until one process leads and the others are candidates; return the leader."""
        found = self.ask("GET", "/v1/elections/job", until=lambda found: found["leader"] and found["candidates"] >= 2)
        return found["leader"]

    def check(self, event: str) -> None:
        """Check that the job runs, that former leaders cannot write, and that all caches show all processes."""
        began = time.monotonic()
        revision = self.ask("POST", "/set", {"key": "app/event", "value": event})["revision"]
        record = self.ask("GET", "/v1/kv/tokens", until=lambda found: found["mod_revision"] > revision)
        print(f"\n{event}: the job wrote after {time.monotonic() - began:.1f} s", end=" ")
        written = [int(token) for token in record["value"].split()]
        self.assertEqual(written, sorted(written), "a former leader has written")
        self.tokens.update(written)
        self.assertEqual(written[-1], max(self.tokens))
        for token in self.tokens - {written[-1]}:
            refusal = self.node.control("PUT", f"/v1/elections/job?token={token}", {"value": "former"})
            self.assertEqual(refusal.json["error"]["code"], "lock_not_held")
        expected = json.dumps({**dict.fromkeys(FLAVOURS, "up"), "event": event}, sort_keys=True) + "\n"
        for name in FLAVOURS:
            path = self.folder / f"{name}.out"
            self.wait_until(lambda path=path: path.read_text().endswith(expected), f"the cache of {name}")
        self.elected()

    def release(self) -> None:
        self.ask("DELETE", "/v1/locks/elections%2Fjob?force=true")

    def test_failures(self) -> None:
        """No process exits, the job resumes each time, and no write of a former leader is accepted."""
        self.check("start")
        for _ in FLAVOURS:
            name = self.elected()["value"]
            self.release()
            self.check(f"release of {name}")
        for lease in (self.elected()["lease"], *(self.ask("GET", f"/v1/kv/app/{name}")["lease"] for name in FLAVOURS)):
            self.node.control("DELETE", f"/v1/leases/{lease}")
        self.check("revoked leases")

        cut_off = self.leave_leader().name
        self.network.cut([cut_off], NODES)
        self.ask("GET", "/v1/status", until=lambda status: status["leader"] not in (None, cut_off))
        self.release()
        self.check("node cut off")
        self.network.heal()
        self.wait_for_all()

        silent = self.leave_leader().name
        self.network.silence(silent)
        self.ask("GET", "/v1/status", until=lambda status: status["leader"] not in (None, silent))
        self.release()
        self.check("silent host")
        self.network.heal()

        *majority, survivor = self.nodes
        while self.elected()["value"] != "blocking":  # whose job is not cancelled, and fails in a call
            self.release()
        for node in majority:
            node.kill()
        time.sleep(_OUTAGE_SECONDS)
        for node in majority:
            node.start()
        self.wait_for_all()
        self.check("majority back")

        folder = os.open(self.folder, os.O_RDONLY)  # its path is too long for a socket
        self.addCleanup(os.close, folder)
        client = KVClient(f"unix:/proc/self/fd/{folder}/data/{survivor.name}/control.sock")
        self.addCleanup(client.close)
        lock, watch = client.lock("held", ttl=600).acquire(), client.watch("quiet", max_outage=None)
        leaders = client.election("job").observe(max_outage=None)
        watch.ready()
        next(leaders)
        survivor.kill()  # so it misses a change of the job's leader
        self.node = majority[0]
        self.release()
        self.check("lagging survivor")
        lost_tokens = set(self.tokens)
        for node in majority:
            node.kill()
        done = self.raftkv(
            "recover", str(survivor.data_dir), "--force-new-cluster", "--node-id", survivor.name, "--yes"
        )
        self.assertEqual(done.returncode, 0, done)
        survivor.start()
        self.node = survivor
        self.ask("GET", "/health/ready")
        self.check("recovery")
        self.assertGreater(max(self.tokens), max(lost_tokens))
        self.assertRaises(LockNotHeld, client.set, "k", "v", lock=lock)
        self.assertRaises(Compacted, watch.next_batch, timeout=60)
        self.assertGreater(next(filter(None, leaders)).token, max(lost_tokens))
