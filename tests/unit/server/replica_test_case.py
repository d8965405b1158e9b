"""The base class for tests of one assembled node, on a disk in memory and a test's clock."""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from raftkv.config import Limits, NodeConfig
from raftkv.interfaces import Identity, IPeerReceiver, IPeerTransport
from raftkv.persistence.segmented_log import LogSettings
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Message
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests.unit.server.fakes import FakeForwarder


@implementer(IPeerTransport)
class Nobody:
    """The network of a node that is alone."""

    def start(self, receiver: IPeerReceiver) -> None:
        pass

    def send(self, messages: Sequence[Message]) -> None:
        raise AssertionError(f"a node alone has nobody to talk to: {messages}")

    def set_members(self, configuration: Configuration) -> None:
        pass

    def leave(self) -> None:
        pass

    def send_snapshot(self, peer: str) -> None:
        raise AssertionError(f"a node alone has nobody to send a snapshot to: {peer}")

    def known_peers(self) -> dict[str, Identity]:
        return {}

    def suggest(self, addresses: Mapping[str, str]) -> None:
        pass

    def trust(self, later: Callable[[], Mapping[str, Member]]) -> None:
        pass

    def problems(self) -> Mapping[str, str]:
        return {}


class ReplicaTestCase(SynchronousTestCase):
    """A cluster of one."""

    config = NodeConfig(
        node_id="a",
        data_dir="memory",
        disk_reserve_bytes=0,
        snapshot_threshold_bytes=4000,
        snapshot_interval_seconds=1.0,
        max_snapshots=2,
        limits=Limits(session_ttl_seconds=120.0),
    )

    def setUp(self) -> None:
        self.clock = Clock()
        self.disk = MemoryDisk()
        self.fatal: list[BaseException] = []
        self.start()

    def start(self) -> None:
        """Begin a life of the node on the disk as it is."""
        self.log_worker = ClockWorker(self.clock, lambda items: 0.002)
        self.log_reader = ClockWorker(self.clock, lambda items: 0.002)
        self.snapshot_worker = ClockWorker(self.clock, lambda items: 0.002)
        self.replica = assemble(
            self.config,
            Environment(
                clock=self.clock,
                random=random.Random(1),
                steady_seconds=self.clock.seconds,
                wall_seconds=lambda: 1_000_000.0,
                disk=self.disk,
                log_worker=self.log_worker,
                log_reader=self.log_reader,
                snapshot_worker=self.snapshot_worker,
                transport=lambda *_: Nobody(),
                forwarder=lambda identity: FakeForwarder(),
                make_id=self.make_id,
                fatal=self.fatal.append,
                progress=lambda done, total: None,
                log_settings=LogSettings(segment_bytes=4096),
                unreadable=lambda error: None,
                **self.more_surroundings(),
            ),
        )
        self.replica.startService()

    def make_id(self) -> str:
        """Return the next id that the node draws."""
        return "ab" * 16

    def more_surroundings(self) -> dict[str, Any]:
        """Return what else the node meets, in a life that begins."""
        return {}

    def crash(self) -> None:
        """End a life as a power failure does: what was not synced is lost."""
        self.log_worker.crash()
        self.log_reader.crash()
        self.snapshot_worker.crash()
        for call in self.clock.getDelayedCalls():
            call.cancel()
        self.disk.crash(random.Random(2))

    def run_for(self, seconds: float) -> None:
        """Let time pass in steps of a hundredth."""
        for _ in range(round(seconds * 100)):
            self.clock.advance(0.01)

    def write(self, command: Any) -> list[Any]:
        """Submit one command; the list gets its answer."""
        answers: list[Any] = []
        self.replica.write([command], answers.append)
        return answers

    def read(self, key: bytes) -> Any:
        """Read a key linearizably."""
        records: list[Any] = []
        self.replica.barrier("linearizable", lambda error: records.append(error or self.replica.get(key)))
        self.run_for(0.1)
        return records[0]

    def stop(self) -> Deferred[None]:
        """Stop the node and let it finish."""
        stopping = self.replica.stopService()
        self.run_for(1)
        return stopping
