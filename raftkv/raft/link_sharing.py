"""Lets a lagging follower catch up while writes fill the leader's link.

TCP shares a full link unevenly. Writes proceed at the rate of the faster followers, so a slower one would fall behind
without limit, and its reads would time out. The leader therefore pauses new entries now and then. The pauses are
limited, since the follower may be slow for a reason of its own.
"""

from collections.abc import Mapping

from raftkv.raft.progress import PeerProgress
from raftkv.raft.state import ServerState


class LinkSharing:
    """Decides when a leader pauses; it compares the progress every half election timeout.

    :ivar last_index: during a pause, the last entry that may be sent; else ``None``.
    """

    def __init__(self, state: ServerState) -> None:
        self.last_index: int | None = None
        self._state = state
        self._period_ticks = state.settings.election_ticks // 2
        self._elapsed_ticks = 0
        self._lagging: list[PeerProgress] = []
        self._wait_ticks = 0.0  # that are left for them after ``last_index`` is committed
        # At the beginning of the period:
        self._appended = self._committed = 0
        self._matched: dict[PeerProgress, int] = {}

    def tick(self, peers: Mapping[str, PeerProgress]) -> bool:
        """Count one tick, and return whether a pause has ended."""
        state, paused_at = self._state, self.last_index
        if paused_at is None:
            self._elapsed_ticks += 1
            if self._elapsed_ticks >= self._period_ticks:
                self._pause_if_useful()
                self._begin_period(peers)
        elif state.commit_index < paused_at:  # the faster followers are still busy
            self._wait_ticks = min(self._wait_ticks + 0.5, self._period_ticks)
        elif self._wait_ticks >= 1 and any(peer.match_index < paused_at for peer in self._lagging):
            self._wait_ticks -= 1
        else:
            self.last_index = None
            self._begin_period(peers)
            return True
        return False

    def _pause_if_useful(self) -> None:
        """Pause if even the majority has a long queue, and a follower makes progress, but is a period behind it."""
        state, log = self._state, self._state.log
        if state.commit_index >= self._appended:
            return
        self._lagging = [peer for peer, before in self._matched.items() if before < peer.match_index < self._committed]
        queued_bytes = log.size_between(state.commit_index + 1, log.last_index + 1)
        if self._lagging and queued_bytes > state.settings.max_append_bytes:
            self.last_index, self._wait_ticks = log.last_index, 0.0

    def _begin_period(self, peers: Mapping[str, PeerProgress]) -> None:
        self._elapsed_ticks = 0
        self._appended, self._committed = self._state.log.last_index, self._state.commit_index
        self._matched = {peer: peer.match_index for peer in peers.values()}
