"""Nodes start from what a power loss leaves on ext4 and XFS, and have every acknowledged write.

``RAFTKV_POWER_LOSSES`` sets the number of random moments that each test tries.
"""

import os
import shutil
import subprocess
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from random import Random
from typing import Any

from tests.acceptance.recorded_disk import RecordedDisk
from tests.functional.engine_nodes import EngineNodesTestCase
from tests.functional.processes import PATIENCE_SECONDS, Node, free_port, is_ready

ONLY_NODES = True

_LOSSES = int(os.environ.get("RAFTKV_POWER_LOSSES", "6"))
# With these, most flushes belong to new segments, snapshots and commits of the engine.
_SMALL_FILES = {
    "logSegmentBytes": "64KiB",
    "snapshotThreshold": "100KiB",
    "snapshotInterval": "10ms",
    "maxSnapshots": 2,
    "diskReserve": "1MiB",
    "snapshotRateLimit": "1MiB",
    "history": {"maxRevisions": 20},
    "limits": {"requestTimeout": 60, "leaderWait": 60, "maxQueueDelay": 0},
}
# Takes effect when the file "no-syncs" exists, so that the control fails because of writes, and not at the first start.
_WITHOUT_SYNCS = """
import os
for name in ("fsync", "fdatasync"):
    setattr(os, name, lambda file, real=getattr(os, name): None if os.path.exists("no-syncs") else real(file))
"""


class PowerLossTestCase(EngineNodesTestCase):
    """Records a run, and then yields what is wrong after power losses during it.

    :ivar states: the keys and values at each revision.
    :ivar acknowledged: for each revision, the moment of the disk by which the client had its response.
    """

    timeout = 3600
    file_system, engine, is_encrypted, has_syncs = "ext4", "memory", False, True

    def setUp(self) -> None:
        super().setUp()
        self.disk = RecordedDisk(self.folder / "data" / "disk", self.file_system)
        self.random = Random(self.id())
        self.states: list[dict[str, str]] = [{}]
        self.acknowledged = [0]
        self.settings: dict[str, Any] = {**_SMALL_FILES, "engine": self.engine}
        if self.is_encrypted:
            self.raftkv("keys", "create", "keys")
            readable = {} if self.engine == "memory" else {"readableKeyNames": True}
            self.settings["encryption"] = {"keyFile": str(self.folder / "keys"), **readable}

    def make_recorded_node(self, name: str, **more: Any) -> Node:
        return self.make_node(name, dataDir=str(self.disk.mount_point / name), **self.settings, **more)

    def start_recorded(self, node: Node) -> None:
        if not self.has_syncs:
            (self.folder / "sitecustomize.py").write_text(_WITHOUT_SYNCS)
        node.start(first_path=str(self.folder))

    def write(self, node: Node, count: int) -> None:
        """Create, overwrite and delete keys, one after the other."""
        for _ in range(count):
            state, key = dict(self.states[-1]), f"k{self.random.randrange(80)}"
            if key in state and self.random.random() < 0.2:
                del state[key]
            else:
                state[key] = self.random.randbytes(self.random.choice((10, 2_000, 30_000))).hex()
            response = node.request("PUT" if key in state else "DELETE", f"/v1/kv/{key}", state.get(key), limit=90)
            self.acknowledged.append(self.disk.now())
            self.assertEqual(response.json.get("revision"), len(self.states), response.body)
            self.states.append(state)

    def power_losses(self, node: Node, phases: Sequence[int]) -> Iterator[int]:
        """Prepare a node's start after each of some power losses, and yield its moment.

        :param phases: the moments at which they begin. Each gets the same number of losses, and the end another one.
        """
        moments = self.disk.moments()
        chosen = {end := max(moments)}
        for first, last in pairwise([*phases, end]):
            within = [moment for moment in moments if first <= moment < last]
            chosen.update(self.random.sample(within, min(len(within), _LOSSES // len(phases))))
            chosen.add(max(within, key=moments.get, default=end))  # most of a snapshot is not flushed yet
        for moment, node.wrapper in self.disk.power_losses(chosen, self.random):
            node.output = self.folder / f"{node.name}-after-{moment}.out"
            yield moment

    def problems(self, moment: int, node: Node, *others: Node) -> Iterator[str]:
        """Start nodes, and compare the state of the first with what the client knew at a moment."""
        for each in (node, *others):
            each.start()
        self.wait_until(lambda: is_ready(node) or not node.is_running, f"the start after moment {moment}")
        if not node.is_running or "damaged" in node.log():  # a repair from other nodes would hide the damage
            yield f"damage at moment {moment}:\n{node.log()}"
        else:
            found = node.request("GET", "/v1/kv?prefix=k", limit=PATIENCE_SECONDS).json
            revision, needed = found["revision"], bisect_right(self.acknowledged, moment) - 1
            if revision < needed:
                yield f"lost writes at moment {moment}: revision {revision} instead of {needed}"
            elif {each["key"]: each["value"] for each in found["kvs"]} != self.states[revision]:
                yield f"wrong keys or values at moment {moment}, revision {revision}"
            self.assertEqual(node.request("PUT", "/v1/kv/after", b"", limit=PATIENCE_SECONDS).status, 200)
            self.take_snapshot(node)
            self.assert_same_state([node, *others])
        for each in (node, *others):
            each.kill()

    def problems_alone(self) -> Iterator[str]:
        """A cluster of one starts for the first time, and writes."""
        node = self.make_recorded_node("n1")
        with self.disk.recording() as node.wrapper:
            self.start_recorded(node)
            self.wait_ready(node)
            (self.folder / "no-syncs").touch()
            self.write(node, 120)
            self.write_until_compacted([node], 1)
            status = node.status()
            node.kill()
        self.assertEqual(status["engine"]["name"], self.engine)
        self.assertEqual(status["encryption"]["in_use"] == ["k1"], self.is_encrypted)
        for moment in self.power_losses(node, [0, self.acknowledged[10], self.acknowledged[80]]):
            yield from self.problems(moment, node)

    def problems_of_follower(self) -> Iterator[str]:
        """A follower receives a snapshot, and then completes the majority for more writes.

        The leader does not return after the power loss, so only the follower has these writes.
        """
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        others = [self.make_node(name, peers=peers, electionTimeout=1, **self.settings) for name in ("n1", "n2")]
        follower = self.make_recorded_node("n3", peers=peers, electionTimeout=1)
        with self.disk.recording() as follower.wrapper:
            for node in self.nodes:
                node.start()
            self.wait_ready(*self.nodes)
            self.write(follower, 20)
            follower.stop()
            self.write(self.leader(others), 120)
            self.write_until_compacted(others, 60)  # beyond the log of the follower
            leader = self.leader(others)
            (spare,) = set(others) - {leader}
            self.assert_same_state(others)
            phases = [self.disk.now()]
            self.start_recorded(follower)
            self.wait_ready(follower)
            spare.kill()
            phases.append(self.disk.now())
            (self.folder / "no-syncs").touch()
            self.write(leader, 10)
            follower.kill()
            leader.kill()
        self.assertIn("restored the snapshot up to", follower.log())
        saved = spare.data_dir.rename(self.folder / "data" / "saved")
        for moment in self.power_losses(follower, phases):
            shutil.rmtree(spare.data_dir, ignore_errors=True)
            subprocess.run(["cp", "-a", saved, spare.data_dir], check=True)  # engines have hard links
            yield from self.problems(moment, follower, spare)

    def write_until_compacted(self, nodes: Sequence[Node], index: int) -> None:
        while any(node.status(PATIENCE_SECONDS)["first_index"] <= index for node in nodes):
            self.assertLess(len(self.states), 2000, "the log is not compacted")
            self.write(nodes[0], 5)


class Survival:
    def test_alone(self) -> None:
        """A cluster of one keeps its writes."""
        self.assertIsNone(next(self.problems_alone(), None))

    def test_follower(self) -> None:
        """A follower survives the loss while it receives and installs a snapshot, and keeps the writes after it."""
        self.assertIsNone(next(self.problems_of_follower(), None))


class Control:
    has_syncs = False

    def test_alone(self) -> None:
        """Without syncs, the check finds lost writes."""
        self.assertTrue(any(problem.startswith("lost writes") for problem in self.problems_alone()))

    def test_follower(self) -> None:
        """It also does if only the follower lacks them."""
        self.assertTrue(any(problem.startswith("lost writes") for problem in self.problems_of_follower()))


def _add_class(name: str, tests: type, **settings: Any) -> None:
    globals()[name] = type(name, (tests, PowerLossTestCase), {"__module__": __name__, **settings})


# These six combinations contain every pair of file system, engine and encryption.
for _system, _encrypted in (("ext4", {"rocksdb"}), ("xfs", {"memory", "lmdb"})):
    _add_class(f"{_system.title()}ControlTests", Control, file_system=_system)
    for _engine in ("memory", "rocksdb", "lmdb"):
        _name = f"{_system.title()}{_engine.title()}{'Encrypted' * (_engine in _encrypted)}Tests"
        _add_class(_name, Survival, file_system=_system, engine=_engine, is_encrypted=_engine in _encrypted)
