"""Corrupted states: the state of one node changes although its log is correct, as after a bug or a memory error.

Only one state is corrupted at a time, so that a majority is always correct. The nodes have to detect it by comparing
digests, and the corrupted node has to replace its state. Reads that it has served before that are excused; every wrong
value begins with :data:`POISON`.
"""

import random
from collections.abc import Container, Iterable
from dataclasses import dataclass
from typing import Final

from raftkv.kvstore import Store, digest
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.fault_schedule import FaultSchedule
from tests.simulator.history import ClientOperation, OperationHistory

POISON: Final = b"poison"  #: prefix of every wrong value
_LOOK_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class CorruptionSettings:
    """How often states are corrupted.

    :ivar pause_seconds: mean time between two corruptions; 0 for none.
    """

    pause_seconds: float


class Corruption(FaultSchedule):
    """Corrupts states of one cluster, and counts how many were corrected."""

    NUMBERED_FROM = 3000
    KINDS = ("stray_key", "stray_value")

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        settings: CorruptionSettings,
        without: Container[int] = (),
    ) -> None:
        super().__init__(cluster, random=random, pause_seconds=settings.pause_seconds, without=without)
        self._poisoned = 0
        self._wrong_since: dict[str, int] = {}  # applied index of each corrupted state

    def start(self) -> None:
        """Begin to corrupt states, if there is any corruption."""
        if self._pause_seconds:
            # A node that stays down could not help to decide which state is correct.
            self._cluster.allowed_failures.bits_may_flip = False
            self._next()
            self._look()

    @property
    def is_undone(self) -> bool:
        """Whether every node has a correct state, and serves it."""
        if self._cluster.safety_checker.suspects:
            return False
        lives = [node.life for node in self._cluster.nodes.values() if node.life is not None]
        return not any(life.replica is not None and life.replica.quarantine.alarms() for life in lives)

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        name, kind = rng.choice(self._cluster.names), rng.choice(self.KINDS)
        if not self._cluster.safety_checker.suspects and self._corrupt(name, kind, rng):
            self._record(number, kind)

    def _corrupt(self, name: str, kind: str, rng: random.Random) -> bool:
        """Corrupt the state of a node; return whether that was possible."""
        life = self._cluster.nodes[name].life
        if life is None or life.is_over or life.replica is None or life.replica.state_machine.is_restoring:
            return False
        store = life.replica.state_machine.store
        if store.is_applying:
            return False
        self._poisoned += 1
        value = POISON + b" of %s %d" % (name.encode(), self._poisoned)
        is_done = put_stray_key(store, value) if kind == "stray_key" else put_stray_value(store, value, rng)
        if is_done:
            self._count(kind)
            self._cluster.trace.note(f"corrupt {name} {kind} at {store.applied_index}")
            self._cluster.safety_checker.states.distrust(name)
            self._wrong_since[name] = store.applied_index
        return is_done

    def _look(self) -> None:
        """Trust a state again once the node does, because a later digest agrees with the others."""
        for name in sorted(self._cluster.safety_checker.suspects):
            life = self._cluster.nodes[name].life
            replica = life.replica if life is not None else None
            if (
                replica is None
                or replica.quarantine.is_fenced
                or replica.quarantine.agreed_index <= self._wrong_since[name]
            ):
                continue
            self._count("states corrected")
            self._cluster.safety_checker.states.state_is_right(
                name, replica.state_machine.store, as_of=replica.quarantine.agreed_index
            )
        self._cluster.clock.callLater(_LOOK_SECONDS, self._look)

    def without_excused(self, operations: Iterable[ClientOperation]) -> OperationHistory:
        """Return the history without reads of corrupted states.

        A node that knows of the corruption must not serve reads at all; that is checked when it answers.
        """
        kept = OperationHistory()
        for operation in operations:
            is_poisoned = operation.record is not None and operation.record[0].startswith(POISON)
            if is_poisoned or operation.is_excused:
                self._count("wrong reads excused")
            else:
                kept.add(operation)
        return kept


def put_stray_key(store: Store, value: bytes) -> bool:
    """Add a key that no client has written; return whether that was possible."""
    records, key = store._records, b"stray " + value
    if records._captured_revision >= 0:
        return False  # the snapshot in progress would be inconsistent
    revision = max(records.revision, 1)
    record = (value, revision, revision, 1, 0)
    records.weight += digest.token(key) * digest.weight(record)
    records._by_key[key] = record
    records._keys.add(key)
    return True


def put_stray_value(store: Store, value: bytes, rng: random.Random) -> bool:
    """Change the value of a key; return whether that was possible."""
    records = store._records
    keys = [key for key in records.keys(b"", None, reverse=False) if not key.startswith(b"stray")]
    if records._captured_revision >= 0 or not keys:
        return False
    while store.load_history():  # otherwise the wrong record would become part of it
        pass
    key = rng.choice(keys)
    [(_, old)] = store.scan(key, None, 1)
    new = (value, *old[1:])
    records.weight += digest.token(key) * (digest.weight(new) - digest.weight(old))
    records._by_key[key] = new
    return True


def draw_corruption(rng: random.Random, *, members_change: bool) -> tuple[int, CorruptionSettings]:
    """Draw how often states are corrupted; only in runs without changes of members.

    :return: the number of entries between two comparisons of digests, 0 for the default, and the settings.
    """
    if members_change or rng.random() < 0.6:
        return 0, CorruptionSettings(pause_seconds=0.0)
    return rng.choice((8, 16, 40)), CorruptionSettings(pause_seconds=rng.choice((3.0, 6.0)))
