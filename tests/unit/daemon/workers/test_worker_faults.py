"""Workers in front of a simulated cluster with accounts."""

import json
from collections import Counter
from dataclasses import dataclass, replace
from random import Random

from raftkv.transport.connection_facts import ConnectionFacts
from tests import marks
from tests.support.served_cluster import REMOTE, ServedClusterTestCase, ServedNode
from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker
from tests.unit.web.api_test_case import parse_responses, request


def worker_of(node: ServedNode, random: Random) -> MemoryWorker:
    node.api.access_log = False
    return MemoryWorker(node.site, node.clock, lambda: random.random() / 100)


class CallerTests(ServedClusterTestCase):
    """Requests of different callers in one turn of a worker."""

    size = 1

    def together(self, *requests: tuple[ConnectionFacts, bytes]) -> list[int]:
        worker = worker_of(self.node, Random(1))
        clients = [worker.accept(ClientSocket(peer=peer)) for peer, _ in requests]
        self.advance(0.1)
        for client, (_, data) in zip(clients, requests, strict=True):
            client.send(data)
        self.wait(lambda: all(client.value() for client in clients))
        self.operations = worker.node_end.operations
        return [parse_responses(client.value())[0].status for client in clients]

    def test_rights(self) -> None:
        """Each has the rights of its own token or certificate, and its own address in the audit file."""
        alice, bob = self.user("alice"), self.user("bob", prefix="other/")
        self.node.configure(audit_file="audit", audit_level="all")
        callers = (
            (REMOTE, "app/k", alice),
            (REMOTE, "other/k", alice),
            (replace(REMOTE, host="192.0.2.2"), "app/k", alice),
            (replace(REMOTE, user_names=("uri:raftkv:user:alice",)), "app/k"),
            (REMOTE, "app/k", bob),
            (REMOTE, "app/k"),
            (replace(REMOTE, is_tls=False), "app/k", alice),
        )
        for method, operations in (("PUT", 0), ("PUT", 5), ("GET", 5)):
            requests = [(peer, request(method, f"/v1/kv/{key}", *token)) for peer, key, *token in callers]
            self.assertEqual(self.together(*requests), [200, 403, 200, 200, 403, 401, 400])
            self.assertEqual(self.operations, operations)
        self.advance(2)
        self.assertEqual(self.node.audit.count(b"192.0.2.2"), 3)
        self.revoke("alice")
        self.assertEqual(self.together(*requests[:4]), [403] * 4)

    def test_rates(self) -> None:
        """Each request of a batch counts against the rate of its user."""
        alice = self.user("alice")
        self.control("PUT /v1/auth/users/alice", {"requests_per_second": 3})
        self.expect(200, "PUT /v1/kv/app/k", alice)
        for method in ("PUT", "GET"):
            self.advance(5)
            statuses = self.together(*[(REMOTE, request(method, "/v1/kv/app/k", alice))] * 5)
            self.assertEqual((statuses, self.operations), ([200, 200, 200, 429, 429], 5))


@dataclass
class Client:
    """Sends one request at a time.

    :ivar kind: ``increment`` in a session, which it repeats until it succeeds; ``put`` of a new key; or ``get``.
    :ivar floor: the highest value of the counter that any client had seen before the request.
    """

    name: str
    kind: str
    socket: ClientSocket | None = None
    is_waiting: bool = False
    sequence: int = 1
    floor: int = 0

    @property
    def key(self) -> str:
        return f"app/{self.name}-{self.sequence}"

    def request(self, token: str) -> bytes:
        if self.kind == "increment":
            session = (f"X-Client-Id: {self.name}", f"X-Request-Seq: {self.sequence}")
            return request("POST", "/v1/increment", token, *session, body=json.dumps({"key": "app/n"}).encode())
        return (
            request("PUT", f"/v1/kv/{self.key}", token) if self.kind == "put" else request("GET", "/v1/kv/app/n", token)
        )


@marks.long
class FaultTests(ServedClusterTestCase):
    """Workers die, and leaders are cut off."""

    def test_promises(self) -> None:
        """Sessions apply once, reads are current, and each response to a write states its true outcome."""
        random, token = Random(self.seed), self.user("app")
        self.expect(200, "PUT /v1/kv/app/n", token, body=b"0")
        workers = {name: worker_of(node, random) for name, node in self.nodes.items()}
        clients = [Client(f"c{number}", kind) for number, kind in enumerate(("increment", "put", "get") * 4)]
        self.seen, self.increments, self.applied, self.events = 0, [], {}, Counter()
        for step in range(900):
            if step % 450 == 50:
                self.node = self.nodes[self.cluster.leader()]
                self.isolate()
            elif step % 450 == 350:
                self.cluster.network.heal()
            for client in clients:
                self.receive(client)
                if not client.is_waiting and random.random() < 0.2:
                    if client.socket is None or random.random() < 0.1:
                        client.socket = random.choice([*workers.values()]).accept(ClientSocket(peer=REMOTE))
                    client.is_waiting, client.floor = True, self.seen
                    client.socket.send(client.request(token))
            self.advance(random.random() / 50)
            if random.random() < 0.08 and not 50 < step < 350:  # lets some requests reach their time-out
                name = random.choice(sorted(workers))
                self.events["operations"] += workers[name].node_end.operations
                workers[name].kill()
                workers[name] = worker_of(self.nodes[name], random)
            self.advance(0.02)
        self.advance(10)
        for client in clients:
            self.receive(client)
            self.assertFalse(client.is_waiting)
            if client.kind == "increment":  # settles the one whose outcome may be unknown
                client.socket, client.is_waiting = workers[name].accept(ClientSocket(peer=REMOTE)), True
                client.socket.send(client.request(token))
                self.advance(1)
                self.receive(client)
        for node in self.nodes.values():
            self.assertEqual(sorted(self.increments), [*range(1, int(node.replica.get(b"app/n")[0]) + 1)])
            self.assertEqual({key: node.replica.get(key.encode()) is not None for key in self.applied}, self.applied)
        self.assertGreater(self.events["operations"], 100)
        self.assertTrue(self.events["lost"] and self.events["not_applied"], self.events)

    def receive(self, client: Client) -> None:
        if client.socket is None:
            return
        responses = parse_responses(client.socket.value())
        client.socket.clear()
        if client.socket.disconnecting:
            client.socket = None
        self.assertLessEqual(len(responses), client.is_waiting)
        if not client.is_waiting or (client.socket and not responses):
            return
        document = responses[0].json() if responses else {"error": {"outcome": "lost"}}
        outcome = document["error"]["outcome"] if "error" in document else "applied"
        self.events[outcome] += 1
        client.is_waiting = False
        if client.kind == "put":
            if outcome in ("applied", "not_applied"):
                self.applied[client.key] = outcome == "applied"
            client.sequence += 1
        elif outcome == "applied":
            value = int(document["value"])
            self.seen = max(self.seen, value)
            if client.kind == "get":
                self.assertGreaterEqual(value, client.floor)
            else:
                self.increments.append(value)
                client.sequence += 1
