"""A rule that is added to one of the functions ``checked_*`` of ``command_checks`` holds on every path."""

import json
from types import FunctionType

from raftkv.errors import BadRequest
from raftkv.kvstore import command_checks, commands
from raftkv.protocols.rpc_port.rpc_messages import CALL, WRITE
from tests import marks
from tests.unit.ports.connections import GrpcClient
from tests.unit.ports.paths_test_case import HARMLESS, PathsTestCase
from tests.unit.ports.request_paths import (
    KV,
    OK,
    EtcdCall,
    Request,
    delete,
    get,
    grant,
    lock,
    put,
    put_in_session,
    put_with_ttl,
    swap,
    transaction,
)

REFUSAL = BadRequest("a new rule forbids that")


def _with_new_rule(given, *arguments, **options):
    """Becomes the code of a check, and so runs with the globals of its module."""
    return _planted(given, *arguments, **options)  # noqa: F821


def delete_range(start, end):
    return Request(
        ("DELETE", f"/v1/kv?start={start}&end={end}", None),
        (WRITE, (commands.delete_range(start.encode(), end.encode()),), 0),
        (KV + "DeleteRange", {"key": start.encode(), "range_end": end.encode()}),
    )


def read_range(start, end):
    return Request(
        ("GET", f"/v1/kv?start={start}&end={end}", None),
        (CALL, "range", {"start": start.encode(), "end": end.encode()}),
        (KV + "Range", {"key": start.encode(), "range_end": end.encode()}),
    )


def compare_value(key, value):
    document = {"compare": [{"key": key, "target": "value", "op": "=", "value": value}]}
    compare = commands.compare(commands.TARGET_VALUE, commands.EQUAL, key.encode(), value.encode())
    return Request(
        ("POST", "/v1/txn", json.dumps(document).encode()),
        (WRITE, (commands.transaction([compare], []),), 0),
        (KV + "Txn", {"compare": [{"key": key.encode(), "target": 3, "value": value.encode()}]}),
    )


class PlantedRuleTests(PathsTestCase):
    def plant(self, check, forbidden):
        """Change a check in place, since other modules have imported it by its name."""
        original = FunctionType(check.__code__, check.__globals__, argdefs=check.__defaults__)

        def planted(given, *arguments, **options):
            if given == forbidden:
                raise BadRequest(str(REFUSAL))
            return original(given, *arguments, **options)

        command_checks._planted = planted
        self.addCleanup(delattr, command_checks, "_planted")
        self.patch(check, "__code__", _with_new_rule.__code__)

    def assert_refused_everywhere(self, check, forbidden, *requests):
        self.plant(check, forbidden)
        for path in self.paths():
            for each in requests:
                where = type(path).__name__, each.http
                self.assertEqual(path.outcomes(HARMLESS, each), [OK, path.expected(each, REFUSAL)], where)
                self.assertIn(str(REFUSAL), path.messages[-1], where)

    def watch_by_etcd(self, **fields):
        """Return the reason for which a watch is cancelled; empty if it is created."""
        client = GrpcClient(self.node)
        stream = client.call("/etcdserverpb.Watch/Watch", {"token": self.header.split()[-1]}, create_request=fields)
        self.wait(lambda: client.exchange() or stream.data or stream.status)
        return stream.responses()[0].cancel_reason

    @marks.long
    def test_key(self):
        """A key is refused in writes, reads and transactions."""
        key = "app/x/y/z"
        requests = (put(key), put_in_session(key, "c"), get(key), delete(key), swap(key), transaction([key]))
        self.assert_refused_everywhere(command_checks.checked_key, key.encode(), *requests)

    @marks.long
    def test_value(self):
        """A value is refused in puts and transactions."""
        requests = (put("app/b", b"no"), swap("app/b", "no"), transaction(["app/b"], "no"))
        self.assert_refused_everywhere(command_checks.checked_value, b"no", *requests, compare_value("app/b", "no"))

    @marks.long
    def test_bound(self):
        """The bound of a range is refused at either end, and as a prefix."""
        requests = (delete_range("app/x", "app/z"), delete_range("app/m", "app/x"), transaction(["app/b"], "", "app/x"))
        reads = (read_range("app/x", "app/z"), read_range("app/m", "app/x"))
        self.assert_refused_everywhere(command_checks.checked_bound, b"app/x", *requests, *reads)

    def test_watched_key(self):
        """The key of a watch is refused."""
        self.plant(command_checks.checked_key, b"app/x")
        self.assertIn(str(REFUSAL), str(self.expect(400, "GET /v1/watch?key=app/x", self.header)))
        self.assertEqual(self.watch_by_etcd(key=b"app/x"), str(REFUSAL))

    def test_watched_bound(self):
        """The bound of a watch is refused."""
        self.plant(command_checks.checked_bound, b"app/x")
        self.assertIn(str(REFUSAL), str(self.expect(400, "GET /v1/watch?start=app/m&end=app/x", self.header)))
        self.assertEqual(self.watch_by_etcd(key=b"app/m", range_end=b"app/x"), str(REFUSAL))

    def test_etcd_reads_beyond_size_limit(self):
        """Clients of etcd continue a range after the longest key, so their reads and watches have no limit of size."""
        start = "app/".ljust(self.node.config.limits.max_key_bytes + 1, "x")
        self.assertEqual(EtcdCall(self, self.node, self.header).outcomes(read_range(start, "app/z")), [OK])
        self.assertEqual(self.watch_by_etcd(key=start.encode()), "")

    @marks.long
    def test_name(self):
        """The name of a lock is refused."""
        self.assert_refused_everywhere(command_checks.checked_name, b"app/job", lock("app/job"))

    @marks.long
    def test_time_to_live(self):
        """A time to live is refused for leases, keys and locks."""
        requests = (grant(60), put_with_ttl("app/b"), lock("app/job"))
        self.assert_refused_everywhere(command_checks.checked_ttl_ms, 60_000, *requests)
