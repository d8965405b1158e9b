"""The seeds detect a node that handles a full disk wrongly."""

import random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import DiskFull
from raftkv.raft.disk_condition import LogRoom, Room
from raftkv.raft.leadership import LeaderState
from raftkv.raft.messages import Entry
from raftkv.server.disk_space import DiskSpace, DiskSpaceMonitor
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.disk_faults import draw_storage_faults
from tests.simulator.simulation import run_seed

TIER = marks.planted_bug


class WrongRefusalTests(SynchronousTestCase):
    """The check of refused writes."""

    def test_refused_and_applied(self) -> None:
        """A leader that refuses a write, but appends it nevertheless, is detected."""
        honest = LeaderState.propose

        def propose(leadership: LeaderState, payload: bytes, *, needs_room: bool) -> Entry:
            entry = honest(leadership, payload, needs_room=False) if leadership.lacks_room else None
            if entry is None:
                return honest(leadership, payload, needs_room=needs_room)
            raise DiskFull

        self.patch(LeaderState, "propose", propose)
        from raftkv.server.requests import proposals

        self.patch(proposals, "needs_room", lambda commands: False)
        assert_caught(self, run_seed, "applied after all", suits=lambda seed: "fill_all" in _kinds(seed), start=52)


class WrongBudgetTests(SynchronousTestCase):
    """The check that a node does not fill its own disk."""

    def test_takes_too_much(self) -> None:
        """B50: a node that accepts more entries than fit on its disk is detected."""
        honest = DiskSpaceMonitor._budget

        def budget(watch: DiskSpaceMonitor, found: DiskSpace, level: Room) -> LogRoom | None:
            return honest(watch, found, level) if level is Room.NONE else None

        self.patch(DiskSpaceMonitor, "_budget", budget)
        assert_caught(self, run_seed, "No space left", suits=lambda seed: _kinds(seed) == ("fill_again",), start=375)


def _kinds(seed: int) -> tuple[str, ...]:
    return draw_storage_faults(
        random.Random(f"raftkv scarcity {seed}"), states_change=False, members_change=False
    ).kinds
