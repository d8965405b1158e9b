"""Raises the feature level while this node encrypts, so that no program joins that could not read its snapshots.

It also warns if the log or the engine cannot change to the active key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from twisted.logger import Logger

from raftkv.errors import LevelNotSupported, RaftKVError
from raftkv.interfaces import Result
from raftkv.kvstore import Store
from raftkv.kvstore.commands import set_feature_level
from raftkv.kvstore.feature_levels import ENCRYPTION_LEVEL
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.key_file import NO_KEY
from raftkv.raft.node import RaftNode
from raftkv.server.requests.proposals import Proposals


class EncryptionLevel:
    """Requests the level once per election timeout until the cluster has it; called in the driver's turns.

    Files are encrypted meanwhile, since they must not wait in plain text for a member that is down.
    """

    _log = Logger()

    def __init__(
        self, *, node: RaftNode, store: Callable[[], Store], proposals: Proposals, keyring: Keyring, election_ticks: int
    ) -> None:
        self._node = node
        self._store = store
        self._proposals = proposals
        self._keyring = keyring
        self._election_ticks = election_ticks
        self._wait_ticks = 0
        self._under_way = False
        self._awaited = ""
        self._is_delayed = False

    def tick(self) -> None:
        """Request the level if that is due."""
        self._report_delay()
        if self._keyring.keys.active == NO_KEY or self._under_way or self._node.leader is None:
            return
        store = self._store()
        if store.feature_level >= ENCRYPTION_LEVEL or store.applied_index < max(1, self._node.snapshot_index):
            return
        self._wait_ticks -= 1
        if self._wait_ticks < 0:
            self._wait_ticks, self._under_way = self._election_ticks, True
            self._proposals.submit([set_feature_level(ENCRYPTION_LEVEL)], self._answered)

    def _report_delay(self) -> None:
        was_delayed, self._is_delayed = self._is_delayed, self._keyring.is_delayed
        if self._is_delayed and not was_delayed:
            self._log.warn(
                "files keep their old encryption key, or stay unencrypted, until the disk has space for {what}",
                what="two segments of the log" if self._keyring.postponed_key else "a copy of the engine's records",
                alarm="encryption_delayed",
            )

    def _answered(self, outcome: Sequence[Result] | RaftKVError) -> None:
        self._under_way = False
        if isinstance(outcome, LevelNotSupported) and (names := ", ".join(outcome.members)) != self._awaited:
            self._awaited = names
            self._log.warn("these members are down, or need an upgrade to read encrypted snapshots: {peer}", peer=names)
