"""Raises the feature level of the cluster before the first write that needs it, if all members support it."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.errors import Conflict, LevelNotSupported
from raftkv.kvstore import Store
from raftkv.kvstore.callers import NODE
from raftkv.kvstore.commands import FORGET_ANSWERS, FREE_NAMESPACE, SET_FEATURE_LEVEL, set_feature_level, without_label
from raftkv.kvstore.feature_levels import BOUNDS_LEVEL, TENANCY_LEVEL, level_of
from raftkv.server.requests.write_batches import PendingWrite


class LevelChanges:
    """Decides for a leader which changes of the feature level it proposes.

    :param store: returns the current state.
    :param members_without: returns the members of the latest configuration that do not support a level.
    :param is_new_cluster: returns whether the default label of a lock may raise the level.
    :param bounds_answers: returns the same for the cleanup of large answers.
    """

    def __init__(
        self,
        *,
        store: Callable[[], Store],
        members_without: Callable[[int], tuple[str, ...]],
        is_new_cluster: Callable[[], bool] = bool,
        bounds_answers: Callable[[], bool] = bool,
    ) -> None:
        self._bounds_answers = bounds_answers
        self._is_new_cluster = is_new_cluster
        self._store = store
        self._members_without = members_without
        self._changed_index = 0  # the last entry that may change the level, and the level after it
        self._changed_level = 0

    def begin_term(self, last_index: int) -> None:
        """Begin to lead. The log may have changes by former leaders that are not applied here yet.

        :param last_index: of the log. Until it is applied, the level is unknown, and writes that need one wait.
        """
        self._changed_index, self._changed_level = last_index, 0

    def proposed(self, index: int, level: int) -> None:
        """Note an entry that changes the level."""
        self._changed_index, self._changed_level = index, level

    def level(self) -> int:
        """Return the level after all entries of the log."""
        store = self._store()
        return store.feature_level if store.applied_index >= self._changed_index else self._changed_level

    def required_level(self) -> int:
        """Return the level that all other nodes must support."""
        return max(self._store().feature_level, self.level())

    def may_forget_answers(self) -> bool:
        """Return whether the cluster has the level for that, or can raise it now without an operator."""
        if self._store().feature_level >= BOUNDS_LEVEL:
            return True
        return self._bounds_answers() and not self._members_without(BOUNDS_LEVEL)

    def fit_labels(self, write: PendingWrite) -> None:
        """Remove the labels of locks for which the level cannot be raised, or must not be. The level must be known."""
        if self.level() < TENANCY_LEVEL <= write.feature_level:
            if self._members_without(TENANCY_LEVEL):
                _drop_labels(write)
            elif not self._is_new_cluster():
                _drop_labels(write, only_default=True)

    def fit_labels_to_leader(self, leader: str | None, write: PendingWrite) -> None:
        """Remove the labels of locks if the leader would not understand them."""
        if write.feature_level >= TENANCY_LEVEL and leader in self._members_without(TENANCY_LEVEL):
            _drop_labels(write)

    def refusal(self, write: PendingWrite) -> LevelNotSupported | Conflict | None:
        """Return the error if a write needs a higher level that some members do not support, or must not raise it."""
        if write.feature_level <= self.level():
            return None
        code = write.commands[0][0]
        if code == FREE_NAMESPACE or (code == FORGET_ANSWERS and not self._bounds_answers()):
            return Conflict("the feature level was lowered before this cleanup")
        members = self._members_without(write.feature_level)
        return LevelNotSupported(write.feature_level, members) if members else None

    def refusal_of_leader(self, leader: str | None, write: PendingWrite) -> LevelNotSupported | None:
        """Return the error if the leader does not support the level of a write, and would not understand it."""
        members = self._members_without(write.feature_level)
        return LevelNotSupported(write.feature_level, members) if leader in members else None

    def complete(self, batch: list[PendingWrite]) -> tuple[list[PendingWrite], int | None]:
        """Insert a change of the level before each write that needs a higher one than the writes before it.

        :return: the writes, and the level after them; ``None`` if they do not change it.
        """
        level, writes, has_changed = self.level(), [], False
        for write in batch:
            code, *arguments = write.proposed[0]
            if code == SET_FEATURE_LEVEL:  # always alone in its write
                (level,), has_changed = arguments, True
            elif write.feature_level > level:
                level, has_changed = write.feature_level, True
                writes.append(_level_change(level))
            writes.append(write)
        return writes, level if has_changed else None


def _drop_labels(write: PendingWrite, *, only_default: bool = False) -> None:
    write.commands = write.proposed = [without_label(each, only_default=only_default) for each in write.commands]
    write.feature_level = max(map(level_of, write.commands))


def _level_change(level: int) -> PendingWrite:
    commands = (set_feature_level(level),)
    return PendingWrite(
        commands=commands,
        proposed=commands,
        callers=((NODE, 1),),
        done=lambda outcome: None,
        forwarded=True,  # it is not repeated if the entry is lost
        size_bytes=0,
        weight_bytes=0,
        feature_level=level,
        arrived=0.0,
    )
