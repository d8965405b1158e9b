"""Sends the same random gRPC calls to raftkv and to a real etcd, and compares the responses and the watched events.

Each known difference is left out where the requests are drawn or the responses are read, and
``docs/etcd.md`` or ``tests/tools/conformance/README.md`` lists it.
"""

import select
import socket
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

from tests.functional.processes import STEADY, FunctionalTestCase, Node, etcd_program, free_port
from tests.support.served_cluster import cheap_hash
from tests.unit.etcd.etcd_model import BY_NAME, KEYS, RandomRequests
from tests.unit.web.grpc_test_case import ClientStream, message, request_headers

_LEASES = (1001, 2**63 - 1, 0, 5)  # the last two never exist
_POLL_SECONDS = 0.03
# A listed difference: each reports another of two errors.
_KEY_AND_LEASE_MISSING = ((3, "etcdserver: key not found"), (5, "etcdserver: requested lease not found"))
_FIRST_WATCH = 1  # its id


class BlockingClient:
    """One gRPC connection, without the threads of ``grpcio``."""

    def __init__(self, node: Node) -> None:
        self.socket = socket.create_connection(("127.0.0.1", node.http_port), timeout=30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._h2 = H2Connection(H2Configuration(header_encoding="ascii"))
        self._h2.initiate_connection()
        self._streams: dict[int, ClientStream] = {}
        self._metadata = {"te": "trailers", **node.headers}

    def open(self, name: str, **metadata: str) -> ClientStream:
        stream = ClientStream(self._h2.get_next_available_stream_id(), BY_NAME[name].path)
        self._h2.send_headers(stream.number, request_headers(stream.path, self._metadata | metadata))
        self._streams[stream.number] = stream
        return stream

    def send(self, stream: ClientStream, request: dict[str, Any], *, ends: bool = False) -> None:
        self._h2.send_data(stream.number, message(stream.path, **request), end_stream=ends)
        self.socket.sendall(self._h2.data_to_send())

    def close(self, stream: ClientStream) -> None:
        self._h2.reset_stream(stream.number)

    def wait(self, condition: Callable[[], Any], repeat: Callable[[], None] = lambda: None) -> None:
        """Read until a condition holds, and call ``repeat`` whenever nothing arrives."""
        for _ in range(2000):
            if condition():
                return
            if select.select([self.socket], [], [], _POLL_SECONDS)[0]:
                self._read()
            else:
                repeat()
        raise AssertionError(f"no response from port {self.socket.getpeername()[1]}")

    def _read(self) -> None:
        for event in self._h2.receive_data(self.socket.recv(65536)):
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                self._streams[event.stream_id].headers.update(event.headers)
            elif isinstance(event, events.DataReceived):
                self._streams[event.stream_id].data += event.data
                self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        self.socket.sendall(self._h2.data_to_send())

    def call(self, name: str, request: dict[str, Any], **metadata: str) -> Any:
        """Return the response, or the code and text of the error."""
        stream = self.open(name, **metadata)
        self.send(stream, request, ends=True)
        self.wait(lambda: stream.status)
        if stream.status[0]:
            return stream.status
        (response,) = stream.responses()
        if name == "LeaseTimeToLive":
            response.TTL = min(response.TTL, 1)  # time passes
            response.keys.sort()  # etcd has them in a map
        elif name == "LeaseLeases":
            response.leases.sort(key=lambda each: each.ID)
        return _without_identity(response)


def _without_identity(response: Any) -> Any:
    response.header.cluster_id = response.header.member_id = response.header.raft_term = 0
    return response


class Watches:
    """A stream of watches on one server."""

    def __init__(self, client: BlockingClient, requests: list[dict[str, Any]]) -> None:
        self._client = client
        self._stream = client.open("Watch")
        self._given_up: set[int] = set()
        self._requested = 0
        self.add(requests)

    def add(self, requests: list[dict[str, Any]]) -> None:
        """Create watches, and wait for the responses."""
        self._requested += len(requests)
        for each in requests:
            self._client.send(self._stream, {"create_request": each})
        self._client.wait(lambda: sum(each.created for each in self._stream.responses()) == self._requested)

    def catch_up(self, revision: int) -> None:
        """Wait for all events up to the current revision. etcd ignores a progress request while a watch lags."""

        def ask() -> None:
            for each in self._stream.responses():
                if each.compact_revision and each.watch_id not in self._given_up:
                    self._given_up.add(each.watch_id)
                    self._client.send(self._stream, {"cancel_request": {"watch_id": each.watch_id}})
            self._client.send(self._stream, {"progress_request": {}})

        def is_reported() -> bool:
            progress = (each for each in self._stream.responses() if each.watch_id == -1 and not each.created)
            return any(each.header.revision == revision for each in progress)

        ask()
        self._client.wait(is_reported, ask)

    def finish(self, compact_revision: int) -> dict[Any, Any]:
        """Cancel the first watch, and return by id what each one has received, however it was divided into messages."""
        self._client.send(self._stream, {"cancel_request": {"watch_id": _FIRST_WATCH}})
        self._client.wait(
            lambda: any(each.canceled and each.watch_id == _FIRST_WATCH for each in self._stream.responses())
        )
        self._client.close(self._stream)
        received: dict[Any, Any] = {}
        for response in map(_without_identity, self._stream.responses()):
            items = received.setdefault(response.watch_id, [])
            for event in response.events:
                if event.kv.mod_revision <= compact_revision:
                    event.ClearField("prev_kv")  # etcd reads it from the revision before, if that still exists
                items.append(event)
            if response.compact_revision:
                items.append(("compacted", response.compact_revision, response.canceled))
            elif response.created or (response.canceled and response.watch_id not in self._given_up):
                items.append(response)
        return received


class BesideEtcdTestCase(FunctionalTestCase):
    """One node, and etcd 3.5."""

    etcd_version = "3.5"

    def setUp(self) -> None:
        super().setUp()
        self.clients = [*map(BlockingClient, self.start_servers())]
        for each in self.clients:
            self.addCleanup(each.socket.close)
        self.state = SimpleNamespace(revision=1, compact_revision=0)

    def start_servers(self) -> list[Node]:
        """Return the node of raftkv and the member of etcd that get the calls."""
        node = self.make_node()
        node.start()
        etcd = self.start_etcd("--unsafe-no-fsync")
        self.wait_ready(node)
        return [node, etcd]

    def compare_seed(self, seed: int, rounds: int) -> None:
        """In each round, begin some watches, make calls, and compare the events."""
        self.seed, self.random = seed, Random(seed)
        requests = RandomRequests(self.random, self.state)
        for _ in range(rounds):
            wanted = [{"key": b"round", "watch_id": _FIRST_WATCH}, *map(self.draw_watch, range(100, 106))]
            streams = [Watches(each, wanted) for each in self.clients]
            self.catch_up(streams)  # or a compaction might overtake the watches of one server only
            for _ in range(40):
                self.compare(*(requests.draw() if self.random.random() < 0.75 else self.draw_unusual()))
            self.compare_events(streams, wanted)

    def compare_events(self, streams: list[Watches], wanted: list[dict[str, Any]]) -> None:
        self.catch_up(streams)
        ours, theirs = (each.finish(self.state.compact_revision) for each in streams)
        for watch_id in {*ours, *theirs}:
            self.assertEqual(ours.get(watch_id), theirs.get(watch_id), f"seed {self.seed}: {watch_id} of {wanted}")

    def catch_up(self, streams: list[Watches]) -> None:
        for _ in range(2):  # so that the watches of future revisions have begun
            self.compare("Put", {"key": b"round"})
        for each in streams:
            each.catch_up(self.state.revision)

    def compare(self, name: str, request: dict[str, Any], **metadata: str) -> None:
        ours, theirs = (each.call(name, request, **metadata) for each in self.clients)
        if request.get("ignore_value") and (ours, theirs) == _KEY_AND_LEASE_MISSING:
            return
        self.assertEqual(ours, theirs, f"seed {self.seed}, at {self.state}: {name} {request}\n{ours}\n{theirs}")
        if not isinstance(theirs, tuple):
            self.state.revision = theirs.header.revision
            if name == "Compact":
                self.state.compact_revision = request["revision"]

    def draw_watch(self, free_id: int) -> dict[str, Any]:
        choice, state = self.random.choice, self.state
        starts = (0, 0, 1, state.revision - 5, state.revision, state.revision + 2, state.compact_revision)
        return {
            "key": choice((b"", b"\0", b"a", *KEYS)),
            "range_end": choice((b"", b"\0", b"\0", b"a0", b"c")),
            "start_revision": max(choice(starts), 0),
            "prev_kv": choice((False, True)),
            "filters": choice(([], [], [], [0], [1], [0, 1])),
            "watch_id": choice((0, 0, 0, 0, free_id, _FIRST_WATCH)),  # never that of a compacted watch
            "fragment": choice((False, True)),
        }

    def draw_unusual(self) -> tuple[str, dict[str, Any]]:
        """Return a call about a lease, or one at the edge of what is valid."""
        choice = self.random.choice
        key, lease = choice(KEYS), choice(_LEASES)
        keys = {"key": choice((b"", key, key)), "range_end": choice((b"", b"a", b"c", key))}
        put = {"key": choice((b"", key, key)), "value": choice((b"", b"1")), "lease": choice((0, 0, -1, lease))}
        put |= {"ignore_value": choice((False, True)), "ignore_lease": choice((False, True))}
        plain, delete, read = {"request_put": {"key": key}}, {"request_delete_range": keys}, {"request_range": keys}
        inner = {"request_txn": {"success": [plain], "failure": [choice((plain, read))]}}
        operations = [choice((plain, delete, read, inner)) for _ in range(2)]
        return choice(
            (
                ("LeaseTimeToLive", {"ID": lease, "keys": choice((False, True))}),
                ("LeaseKeepAlive", {"ID": lease}),
                ("LeaseLeases", {}),
                ("LeaseRevoke", {"ID": choice((0, -1, 5))}),
                ("LeaseGrant", {"ID": 5, "TTL": 2**62}),
                ("Put", put),
                ("DeleteRange", {**keys, "prev_kv": True}),
                ("Range", {**keys, "revision": choice((-1, 0)), "serializable": True}),
                ("Range", {**keys, "sort_target": choice(range(5))}),
                ("Compact", {"revision": choice((-1, 0, self.state.revision, 2**62)), "physical": True}),
                ("Txn", {choice(("success", "failure")): operations}),
                ("Txn", {choice(("success", "failure")): operations}),
                ("Txn", {"success": choice(([], [{}], [read] * 128, [read] * 129))}),
                ("Txn", {"compare": [{**keys, "target": choice(range(5)), "result": choice(range(4))}]}),
            )
        )


class BesideEtcdTenantTestCase(BesideEtcdTestCase):
    """The client of raftkv has an ``etcd_namespace``, between two namespaces with the same keys."""

    def start_servers(self) -> list[Node]:
        node, etcd = super().start_servers()
        grant = {"namespace": "own", "prefix": "", "rights": ["read", "write"]}
        for method, path, body in (
            *(("PUT", f"/v1/namespaces/{name}", {}) for name in ("own", "other")),
            ("PUT", "/v1/auth/roles/own", {"grants": [grant], "cluster": ["operate"]}),
            ("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password_hash": cheap_hash()}),
            ("POST", "/v1/auth/close", {}),
            ("PUT", "/v1/auth/users/own", {"roles": ["own"], "etcd_namespace": "own"}),
            *(("PUT", f"/ns/{name}/v1/kv/{key}", b"foreign") for name in ("default", "other") for key in "abc"),
        ):
            self.assertEqual(node.control(method, path, body).status, 200, path)
        node.headers = {"token": node.control("POST", "/v1/auth/tokens", {"user": "own"}).json["token"]}
        # Revisions are shared. etcd takes as many for a key that it deletes again, and both discard that history.
        for method in ("put", "put", "put", "put", "deleterange"):
            etcd.request("POST", f"/v3/kv/{method}", {"key": "YQ=="})
        return [node, etcd]

    def setUp(self) -> None:
        super().setUp()
        self.seed = 0
        self.compare("Put", {"key": b"round"})
        self.compare("Compact", {"revision": self.state.revision})


class BesideEtcdFollowerTestCase(BesideEtcdTestCase):
    """A follower of three nodes, and one of three members of etcd."""

    def start_servers(self) -> list[Node]:
        program = etcd_program("etcd", self.etcd_version)
        peers = {self.make_node(f"etcd{number}"): f"http://127.0.0.1:{free_port()}" for number in range(3)}
        for member, url in peers.items():
            member.command = (
                *(program, "--name", member.name, "--data-dir", str(member.data_dir), "--election-timeout", "2000"),
                *("--listen-client-urls", member.url, "--advertise-client-urls", member.url),
                *("--listen-peer-urls", url, "--initial-advertise-peer-urls", url),
                *("--initial-cluster", ",".join(f"{each.name}={peers[each]}" for each in peers)),
            )
            member.start()
        nodes = self.make_cluster(**STEADY)
        self.wait_until(lambda: all("ready to serve client requests" in each.log() for each in peers), "etcd")
        self.followers = [next(filter(_follows, cluster)) for cluster in (nodes, peers)]
        return self.followers

    def compare_without_leader(self) -> None:
        """Stop all but the followers, compare calls and streams, and then the events after the next election."""
        wanted = [{"key": b"round", "watch_id": _FIRST_WATCH}, {"key": b"\0", "range_end": b"\0"}]
        streams = [Watches(each, wanted[:1]) for each in self.clients]
        demanding = {each: each.open("Watch", hasleader="true") for each in self.clients}
        self.compare("Put", {"key": b"round", "value": b"last"})
        others = [each for each in self.nodes if each not in self.followers]
        for each in others:
            each.kill()
        for client, stream in demanding.items():
            client.wait(lambda stream=stream: stream.status)
            self.assertEqual(stream.status, (14, "etcdserver: no leader"))
        for watches in streams:
            watches.add(wanted[1:])
            watches.catch_up(self.state.revision)
        read = {**wanted[1], "serializable": True}
        local = [("Range", read), ("Txn", {"success": [{"request_range": read}]}), ("LeaseLeases", {})]
        for name, request in local:
            self.compare(name, request)
        for name, request in (*local, ("Put", {"key": b"k"}), ("Status", {}), ("LeaseKeepAlive", {"ID": 5})):
            self.compare(name, request, hasleader="true")
        for client in self.clients:
            status = client.call("Status", {})
            self.assertEqual((status.header.revision, status.errors[0]), (self.state.revision, "etcdserver: no leader"))
            self.assertEqual(client.call("Range", {"key": b"k"})[0], 14)
        for each in others:
            each.start()
        self.wait_until(lambda: all(type(each.call("Range", wanted[1])) is not tuple for each in self.clients), "reads")
        self.compare_events(streams, wanted)


def _follows(server: Node) -> bool:
    status = server.request("POST", "/v3/maintenance/status", {}).json
    return bool(status["leader"] != status["header"]["member_id"])
