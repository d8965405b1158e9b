"""Holds back messages until the state that they depend on is on disk.

Tracks the hard state, the writes in progress and the messages that wait for them. A message is released when everything
that the node knew at its creation is on disk. Otherwise a node could forget its vote in a crash, and vote again in the
same term (section 5.2).
"""

from collections import deque
from dataclasses import replace

from raftkv.errors import InvariantViolation
from raftkv.raft.log import Log
from raftkv.raft.messages import HardState, Message, SnapshotMeta
from raftkv.raft.ready import Write


class Durability:
    """The writes since the start of the process, in order, and the messages that wait for them.

    :ivar hard_state: the current term and vote, whether on disk or not.
    :ivar lost_term: of a loss that was found in this process; it is written with the hard state.
    :ivar snapshot: an installed snapshot that the next write adds to the log on disk.
    :ivar write_wanted: whether there is anything to write. The state sets it with each change of these two or the log.
    :ivar last_write_id: the last write that was started; 0 for none.
    :ivar done_write_id: the last write that is complete; 0 for none.
    """

    def __init__(self, *, hard_state: HardState, log: Log) -> None:
        self.hard_state = hard_state
        self.lost_term = 0
        self.snapshot: SnapshotMeta | None = None
        self.write_wanted = False
        self._written_hard_state = hard_state
        self._log = log
        self.last_write_id = 0
        self.done_write_id = 0
        self._hard_state_write_id = 0
        self._held: deque[tuple[int, Message]] = deque()

    @property
    def hard_state_is_durable(self) -> bool:
        """Whether the current term and vote are on disk."""
        written = self.hard_state is self._written_hard_state
        return written and self.done_write_id >= self._hard_state_write_id

    def hold(self, message: Message) -> None:
        """Keep a message until everything that the node knows now is on disk. Something must be pending."""
        self._held.append((self.last_write_id + self.write_wanted, message))

    def discard_held(self) -> None:
        """Discard the messages that wait for a write."""
        self._held.clear()

    def take_write(self) -> Write:
        """Return everything that was not written yet, as the next write. A write must be wanted."""
        write_id = self.last_write_id = self.last_write_id + 1
        write = Write(write_id=write_id, snapshot=self.snapshot, entries=self._log.take_unwritten())
        self._log.write_pending(write_id)
        self.write_wanted, self.snapshot = False, None
        if self.hard_state is self._written_hard_state:
            return write
        self._hard_state_write_id, self._written_hard_state = write_id, self.hard_state
        return replace(write, hard_state=self.hard_state, lost_term=self.lost_term)

    def done(self, write_id: int) -> list[Message]:
        """Note that this write and those before it are on disk, and return the messages that waited for them.

        :raises InvariantViolation: there was no such write.
        """
        if write_id > self.last_write_id:
            raise InvariantViolation(f"write {write_id} does not exist; the last one is {self.last_write_id}")
        if write_id > self.done_write_id:
            self.done_write_id = write_id
        self._log.write_done(write_id)
        released = []
        while self._held and self._held[0][0] <= self.done_write_id:
            released.append(self._held.popleft()[1])
        return released
