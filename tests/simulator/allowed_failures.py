"""Decides whether the failure of a simulated node is a bug, or the expected result of an injected disk fault.

A node that gets an error from its disk, or finds it full, has to stop, and a supervisor restarts it. A node with a
damaged log has to repair it with the help of the others; if its snapshots are damaged as well, it may refuse to start
and stays down. Any other failure of a node is a bug.
"""

import errno
from typing import Final

from raftkv.errors import CorruptData, DamagedLog, NoRoom, StorageError
from raftkv.persistence.disk_reserve import RESERVE_FILE
from tests.simulator.checkers import Violation

#: within which a node must have stopped after an error of its disk; a slow batch takes half a second
STOP_SECONDS: Final = 1.5

_COUNTED: Final = (
    "nodes stopped by their disk",
    "damaged nodes out of service",
    "damaged snapshots",
    "damaged logs",
    "repaired logs",
    "damaged records found in service",
)


def is_tolerable(operation: str, file: str, code: int) -> bool:
    """Return whether a node may continue after an error of its disk, because it only has to discard the file (B43).

    These are snapshots that are not complete yet, and new files for which there is no space.
    """
    if file.startswith("engine"):
        return True  # the job may have been cancelled, and then its table is discarded
    is_snapshot = file.startswith(("snapshots/", "commits/")) and file.endswith((".tmp", ".partial"))
    if is_snapshot and operation in ("create", "truncate", "write", "sync", "read"):
        return True
    needs_space = operation in ("allocate", "write") and (file == RESERVE_FILE or file.endswith(".tmp"))
    return code == errno.ENOSPC and needs_space


class AllowedFailures:
    """The damage that was done to the disks of one cluster.

    :ivar bits_may_flip: whether faults may flip bits at all. They may not if members change, since then it is unknown
        which disks the quorum can do without.
    :ivar copies_may_vanish: whether nodes compact their logs although the settings keep all entries. Then the repair of
        an entry needs a leader, like that of any other damage.
    :ivar counts: number of failures, by reason.
    :ivar damaged: nodes with a flipped bit anywhere on the disk.
    :ivar damaged_entries: nodes with a flipped bit in an entry that other nodes have.
    :ivar out_of_service: nodes that have refused to start because of damaged data.
    :ivar private_capacity: by node, the disk size up to which only the node itself uses the disk. It keeps space in
        reserve, and must not run out of it.
    """

    def __init__(self, *, bits_may_flip: bool = True) -> None:
        self.counts = dict.fromkeys(_COUNTED, 0)
        self.bits_may_flip = bits_may_flip
        self.copies_may_vanish = False
        self.damaged: set[str] = set()
        self.out_of_service: set[str] = set()
        self.damaged_entries: set[str] = set()
        self.private_capacity: dict[str, int] = {}

    def may_flip_bits(self, name: str, nodes: int) -> bool:
        """Return whether any bit of a node's disk may flip: a quorum has to stay intact."""
        need_leader = self.damaged | self.damaged_entries if self.copies_may_vanish else self.damaged
        is_minority = len(need_leader | {name}) <= (nodes - 1) // 2
        return self.bits_may_flip and name not in self.out_of_service and is_minority

    def may_damage_entry(self, name: str, nodes: int) -> bool:
        """Return whether an entry that other nodes have may be damaged on a node; on all nodes if the copies stay."""
        if self.copies_may_vanish:
            return self.may_flip_bits(name, nodes)
        return self.bits_may_flip and name not in self.out_of_service

    def log_damaged(self, name: str, error: DamagedLog, *, disk_errors: int) -> None:
        """Count a node that reports a damaged log and repairs it.

        :param disk_errors: number of errors that the disk has raised in this process.
        :raises Violation: the log is intact.
        """
        if name not in self.damaged and name not in self.damaged_entries and not disk_errors:
            raise Violation("unreadable log", f"{name}: {error}")
        self.counts["damaged logs"] += 1

    def log_repaired(self) -> None:
        """Count a repaired log."""
        self.counts["repaired logs"] += 1

    def may_stop(self, name: str, error: BaseException, *, disk_errors: int) -> bool:
        """Return whether a node may stop, or refuse to start, because of an error; count it if so.

        :param disk_errors: number of errors that the disk has raised in this process.
        """
        if isinstance(error, DamagedLog) and (name in self.damaged_entries or name in self.damaged):
            self.counts["damaged records found in service"] += 1
            return True
        if isinstance(error, CorruptData):
            if name not in self.damaged:
                return False
            self.out_of_service.add(name)
            self.counts["damaged nodes out of service"] += 1
            return True
        if not isinstance(error, StorageError) or not disk_errors:
            return False
        self.counts["nodes stopped by their disk"] += 1
        return True

    def had_enough_space(self, name: str, error: BaseException, capacity_bytes: int | None) -> bool:
        """Return whether a node lacks space for its log although nothing but the node uses its disk.

        :param capacity_bytes: present size of the disk.
        """
        needs_segment = isinstance(error, NoRoom) and error.operation == "allocate"
        return needs_segment and capacity_bytes is not None and self.private_capacity.get(name) == capacity_bytes

    def snapshot_rejected(self, name: str, error: CorruptData) -> None:
        """Count a node that reports a damaged snapshot and continues without it.

        :raises Violation: the snapshot is intact.
        """
        if name not in self.damaged:
            raise Violation("unreadable snapshot", f"{name}: {error}")
        self.counts["damaged snapshots"] += 1
