"""Knows whether the cluster is new, which means that no older program has been a member.

Only there may the default label of a lock raise the feature level: an upgraded cluster must remain able to go back.
The replicated state cannot record this without a new format. So each founder has a file, and a node that joins gets it
from the leader.
"""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import RaftKVError
from raftkv.kvstore import Store
from raftkv.kvstore.feature_levels import TENANCY_LEVEL


class NewCluster:
    """Removes the file when it meets an older program; called in the driver's turns.

    It also does so when the level has been raised, so that it stays low if an operator lowers it.

    :param has_file: at the start.
    :param has_older_member: returns whether a member has announced a level below that of labels.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        has_file: bool,
        remove_file: Callable[[], Deferred[None]],
        store: Callable[[], Store],
        has_older_member: Callable[[], bool],
    ) -> None:
        self._is_new = has_file
        self._remove_file = remove_file
        self._store = store
        self._has_older_member = has_older_member

    def is_new(self) -> bool:
        """Return whether the cluster is new, and has never had the level of labels."""
        self.tick()
        return self._is_new

    def tick(self) -> None:
        """Remove the file if that is due."""
        if self._is_new and (self._store().feature_level >= TENANCY_LEVEL or self._has_older_member()):
            self._is_new = False
            self._remove_file().addErrback(self._not_removed)

    def _not_removed(self, failure: Failure) -> None:
        failure.trap(RaftKVError)
        self._log.warn("the file that marks the cluster as new remains: {reason}", reason=failure.value)
