"""Knows whether the cluster may raise a feature level by itself, since no program without it has been a member.

An upgraded cluster must remain able to go back, so a request that its former release accepts raises no level there. The
replicated state cannot record this without a new format. So each founder has a file for each such level, and a node
that joins gets it from the leader.
"""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import RaftKVError
from raftkv.kvstore import Store


class NewCluster:
    """Removes the file of one level when it meets an older program; called in the driver's turns.

    It also does so when that level has been reached or any level lowered, so that an operator's choice stays.

    :param has_file: at the start.
    :param has_member_below: returns whether a member has announced a level below the given one.
    """

    _log = Logger()

    def __init__(
        self,
        level: int,
        *,
        has_file: bool,
        remove_file: Callable[[], Deferred[None]],
        store: Callable[[], Store],
        has_member_below: Callable[[int], bool],
    ) -> None:
        self._level = level
        self._is_new = has_file
        self._remove_file = remove_file
        self._store = store
        self._has_member_below = has_member_below

    def is_new(self) -> bool:
        """Return whether the cluster is new, and has never had the level."""
        self.tick()
        return self._is_new

    def tick(self) -> None:
        """Remove the file if that is due."""
        if not self._is_new:
            return
        store = self._store()
        if store.feature_level >= self._level or store.former_level(0) or self._has_member_below(self._level):
            self._is_new = False
            self._remove_file().addErrback(self._not_removed)

    def _not_removed(self, failure: Failure) -> None:
        failure.trap(RaftKVError)
        self._log.warn("the file that marks the cluster as new remains: {reason}", reason=failure.value)
