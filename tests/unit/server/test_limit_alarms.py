"""Every limit of the cluster whose refusal lasts has an alarm before it, and a metric.

A new setting below ``limits`` needs an entry in ``LASTING`` or ``PASSING``. The limit on the keys of one lease needs a
storage engine; ``test_delete_memory.py`` tests its alarm.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import LIMIT_KEYS
from raftkv.kvstore import commands as c
from raftkv.monitoring.alarms import ALARMS
from raftkv.protocols.rpc_port.rpc_messages import GET
from raftkv.server.state.leader_tasks import AnswerCleanup
from tests import marks
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.support.served_cluster import ServedClusterTestCase
from tests.unit.ports.connections import GrpcClient, RpcClient
from tests.unit.server.limited_test_case import READING
from tests.unit.web.grpc_test_case import WATCH

MEMORY_BYTES = 4 * 2**20
IDLE_DELETE = c.delete(b"none")
HOUR_MS = 3_600_000


class Limit(NamedTuple):
    """A limit, and a client that uses it up.

    :ivar settings: lower it; by their fields.
    :ivar use: takes the test and a number, and returns whether the request is refused.
    """

    settings: dict[str, int]
    alarm: str
    metric: str
    use: Callable[[LimitTestCase, int], bool]


def _new_session(case, number, command=IDLE_DELETE):
    return case.is_refused(c.in_session(b"%d" % number, 0, command))


def _large_answer(case, number):
    case.memory.buffer_bytes = case.node.replica.state().sessions.size_bytes
    return _new_session(case, number, READING)


def _data(case, number):
    case.memory.buffer_bytes += 100_000
    return case.is_refused(c.put(b"%d" % number, b""))


def _watch(case, number):
    client = GrpcClient(case.node)
    stream = client.call(WATCH, create_request={"key": b"k"})
    case.advance(0.1)
    client.exchange()
    return bool(stream.status) or stream.responses()[0].canceled


def _http_watch(case, number):
    stream = case.begin("GET /v1/watch?key=k")
    case.wait(stream.value)
    return b" 200 " not in stream.value()[:20]


def _rpc_connection(case, number):
    client = RpcClient(case.node)
    client.send((GET, 1, (b"k",), 0))
    case.advance(0.1)
    return client._transport.disconnecting


def _ratio(name, settings, use):
    return Limit(settings, f"{name}_nearly_full", f"raftkv_{name}_fill_ratio", use)


LASTING = {
    "sessions": _ratio("sessions", {"max_sessions": 20}, _new_session),
    "answers": _ratio("session_memory", {"max_memory_bytes": MEMORY_BYTES}, _large_answer),
    "leases": _ratio("leases", {"max_leases": 20}, lambda case, n: case.is_refused(c.grant(HOUR_MS))),
    "locks": _ratio(
        "lock_waiters",
        {"max_lock_waiters": 20},
        lambda case, n: case.is_refused(c.lock(b"job", ttl_ms=HOUR_MS, wait_ms=HOUR_MS)),
    ),
    "watches": _ratio("watchers", {"max_watchers": 20}, _watch),
    "http_watches": _ratio("watchers", {"max_http_watchers": 20}, _http_watch),
    "http_connections": _ratio("connections", {"max_connections": 20}, _http_watch),
    "rpc_connections": _ratio("connections", {"max_connections": 20}, _rpc_connection),
    "open_files": _ratio("connections", {}, lambda case, n: (_http_watch, _rpc_connection)[n % 2](case, n)),
    "memory": Limit({"max_memory_bytes": MEMORY_BYTES}, "memory_nearly_full", "raftkv_memory_used_bytes", _data),
    "disk": Limit(
        {},
        "disk_nearly_full",
        "raftkv_disk_free_bytes",
        lambda case, n: case.is_refused(c.put(b"%d" % n, bytes(3000))),
    ),
}

#: The other settings below ``limits``, by the reason why they need no alarm.
PASSING = {
    "it bounds one request, whatever the cluster holds": (
        "max_key_bytes max_value_bytes max_body_bytes max_header_bytes max_transaction_operations "
        "max_transaction_bytes max_transaction_scan_keys min_lease_ttl_seconds max_lease_ttl_seconds "
        "max_lock_wait_seconds"
    ),
    "the refusal ends with the requests that are under way": (
        "max_buffered_body_bytes max_unread_bytes max_pending_writes max_pending_bytes max_queue_delay_seconds"
    ),
    "it is a time limit": (
        "request_timeout_seconds leader_wait_seconds header_timeout_seconds body_timeout_seconds idle_timeout_seconds "
        "session_ttl_seconds watch_stall_seconds"
    ),
    "it refuses nothing": (
        "max_batch_bytes max_batch_commands slow_request_seconds etcd_watch_progress_seconds watch_buffer_bytes"
    ),
}


class ListTests(SynchronousTestCase):
    def test_every_limit(self):
        """Each setting is in one of the lists, and each alarm has its advice."""
        lasting = {field for limit in LASTING.values() for field in limit.settings}
        self.assertCountEqual(
            [*lasting, *" ".join(PASSING.values()).split()],
            list(LIMIT_KEYS),
            "each limit belongs in LASTING or PASSING of tests/unit/server/test_limit_alarms.py, once",
        )
        self.assertEqual(
            {limit.alarm for limit in LASTING.values()} - {alarm.name for alarm in ALARMS},
            set(),
            "add these alarms to raftkv/monitoring/alarms.py",
        )


class LimitTestCase(ServedClusterTestCase):
    """One node of an upgraded cluster, with a value of 15 kB."""

    size = 1
    is_closed = False
    limit: Limit

    def setUp(self):
        self.patch(AnswerCleanup, "tick", lambda cleanup: None)
        super().setUp()
        self.assertFalse(self.is_refused(c.put(b"config", bytes(15_000))))

    def _compose(self, config, environment):
        self.memory = SimulatedMemory(size_bytes=MEMORY_BYTES)
        config = replace(config, limits=replace(config.limits, **self.limit.settings))
        environment = replace(environment, machine=lambda: {"free_bytes": environment.disk.free_bytes()})
        return self.memory.compose(super()._compose, config, environment)

    def is_refused(self, command):
        outcomes = []
        self.node.clock.callLater(0, self.node.replica.write, [command], outcomes.append)
        self.wait(lambda: outcomes)
        return isinstance(outcomes[0], Exception)

    def alarms(self):
        self.advance(1.1)
        return self.node.replica.status()["alarms"]

    def metric(self):
        found = re.search(rf"^{self.limit.metric} (.*)", self.ask("GET /metrics").body.decode(), re.MULTILINE)
        return found and float(found[1])


@marks.long
class AlarmChecks:
    """The test of one entry of ``LASTING``."""

    def test_alarm_before_refusal(self):
        """The alarm comes late, but requests are still served after it. The metric shows the approach."""
        first, numbers = self.metric(), count()
        while self.limit.alarm not in self.alarms():
            self.assertFalse(self.limit.use(self, next(numbers)), "refused without an alarm")
        self.assertGreater(next(numbers), 10)
        self.assertNotIn(self.metric(), (None, first))
        self.assertFalse(self.limit.use(self, next(numbers)), "refused as soon as the alarm was raised")
        self.assertTrue(any(self.advance(0.2) or self.limit.use(self, next(numbers)) for _ in range(300)))


for _subject, _limit in LASTING.items():
    _class = f"{_subject.title().replace('_', '')}Tests"
    globals()[_class] = type(_class, (AlarmChecks, LimitTestCase), {"limit": _limit, "__module__": __name__})


class OpenFilesTests(AlarmChecks, LimitTestCase):
    limit = LASTING["open_files"]

    def setUp(self):
        super().setUp()
        self.node.site._quota.limit = 32


class DiskTests(AlarmChecks, LimitTestCase):
    limit = LASTING["disk"]

    def setUp(self):
        super().setUp()
        disk = self.cluster.nodes["n1"].disk
        disk.capacity_bytes = disk.used_bytes() + 200_000


class EndTests(LimitTestCase):
    limit = LASTING["sessions"]

    def test_end(self):
        """An alarm is raised at 80 % of a limit, and ends when well below."""
        for number, alarms in ((15, []), (1, ["sessions_nearly_full"])):
            for _ in range(number):
                self.advance(0.01)
                _new_session(self, self.node.replica.state().session_count)
            self.assertEqual(self.alarms(), alarms)
        for removed, alarms in ((2, ["sessions_nearly_full"]), (1, [])):
            state = self.node.replica.state()
            self.is_refused(c.expire_sessions(state.idle_sessions_before(state.cluster_time_ms, removed)))
            self.assertEqual(self.alarms(), alarms)


class IdleConnectionTests(LimitTestCase):
    limit = LASTING["http_connections"]

    def test_idle(self):
        """Idle HTTP connections raise no alarm, since they are closed for new ones."""
        for _ in range(19):
            GrpcClient(self.node)
        self.assertEqual(self.alarms(), [])
