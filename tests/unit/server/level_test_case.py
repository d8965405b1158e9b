"""The base class for tests of a simulated cluster whose programs support different feature levels."""

from __future__ import annotations

from typing import Any

from raftkv.kvstore.commands import (
    unpack_batch,
)
from tests.unit.server.trio import NAMES, TrioTestCase


class LevelTestCase(TrioTestCase):
    """Three nodes whose programs support feature level 1."""

    levels = (1, 1, 1)

    def setUp(self) -> None:
        super().setUp()
        for name, level in zip(NAMES, self.levels, strict=True):
            self.restart(name, level)
        self.run_for(1)

    def restart(self, name: str, level: int) -> None:
        """Start a node with another program."""
        self.cluster.crash(name, power_loss=False)
        self.cluster.nodes[name].feature_level = level
        self.cluster.start(name)
        self.stabilize()

    def result(self, name: str, command: Any) -> Any:
        """Write through a node; return the result or the error."""
        answers = self.write(name, command)
        self.assertTrue(self.cluster.clock.run_while(lambda: not answers, limit_seconds=10), "no answer to a write")
        return answers[0] if isinstance(answers[0], Exception) else answers[0][0]

    def lower(self, name: str, level: int) -> Any:
        """Lower the feature level; return the response or the error."""
        answers: list[Any] = []
        self.run_in(name, lambda: self.replica(name).lower_feature_level(level).addBoth(answers.append))
        self.assertTrue(self.cluster.clock.run_while(lambda: not answers, limit_seconds=10), "no answer")
        return getattr(answers[0], "value", answers[0])

    def used_levels(self) -> list[int]:
        """Return the level in use on each node."""
        self.run_for(1)
        return [self.replica(name).status()["feature_level"] for name in NAMES]

    def codes(self) -> list[int]:
        """Return the codes of all commands that a node has written to its log."""
        payloads = [
            payload for kind, *rest in self.trace if kind == "synced" for name, payload in [rest] if name == "n1"
        ]
        batches = [unpack_batch(payload)[1] for payload in payloads if payload[:1] == b"\x94"]
        return [command[0] for batch in batches for command in batch]
