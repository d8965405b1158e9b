"""The file ``hardstate``: the current term and the vote.

The file has two slots. Each write goes to the slot with the older state, so that an interrupted write cannot damage the
newer one. A slot consists of two copies of one sector. If a bit flips in one copy, the other one is used: falling back
to the older slot would forget a vote (B1). A reader takes the newest valid copy.
"""

import struct
from dataclasses import dataclass

from crc32c import crc32c

from raftkv.errors import CorruptData, InvariantViolation
from raftkv.interfaces import IDisk, IFile
from raftkv.persistence.file_access import storage_errors, write_whole
from raftkv.raft.messages import HardState

HARD_STATE_FILE = "hardstate"
MAGIC = b"RKVHARD1"
SECTOR_BYTES = 512
SLOT_STRIDE = 4096  # the slots never share a physical sector, whatever its size
FILE_BYTES = 2 * SLOT_STRIDE

_FIELDS = struct.Struct("<8sQQQiI")  # magic, generation, term, log batch, length of the vote (-1: none), CRC
_MAX_VOTE_BYTES = SECTOR_BYTES - _FIELDS.size


@dataclass(frozen=True, slots=True, kw_only=True)
class HardStateSlot:
    """The content of a slot.

    :ivar generation: incremented by each write; its lowest bit is the number of the slot.
    :ivar hard_state: term and vote.
    :ivar log_batch: number of the last batch of the log that was on disk at that time. If the log ends earlier, its end
        was lost.
    """

    generation: int
    hard_state: HardState
    log_batch: int


def encode_slot(slot: HardStateSlot) -> bytes:
    """Return one copy of a slot, which is a sector."""
    vote = b"" if slot.hard_state.voted_for is None else slot.hard_state.voted_for.encode()
    length = -1 if slot.hard_state.voted_for is None else len(vote)
    if len(vote) > _MAX_VOTE_BYTES:
        raise InvariantViolation(f"a member id of {len(vote)} bytes does not fit into the hard state")
    fields = (MAGIC, slot.generation, slot.hard_state.term, slot.log_batch, length)
    checksum = crc32c(vote, crc32c(_FIELDS.pack(*fields, 0)))
    return (_FIELDS.pack(*fields, checksum) + vote).ljust(SECTOR_BYTES, b"\0")


def decode_slot(sector: bytes) -> HardStateSlot | None:
    """Return the content of a sector, or ``None`` if it is invalid."""
    if len(sector) < SECTOR_BYTES:
        return None
    magic, generation, term, log_batch, length, checksum = _FIELDS.unpack_from(sector)
    if magic != MAGIC or not -1 <= length <= _MAX_VOTE_BYTES:
        return None
    vote = sector[_FIELDS.size : _FIELDS.size + max(0, length)]
    fields = _FIELDS.pack(magic, generation, term, log_batch, length, 0)
    if crc32c(vote, crc32c(fields)) != checksum:
        return None
    voted_for = None if length < 0 else vote.decode()
    return HardStateSlot(
        generation=generation, hard_state=HardState(term=term, voted_for=voted_for), log_batch=log_batch
    )


def newest_slot(image: bytes) -> HardStateSlot | None:
    """Return the newest valid slot of the file, or ``None`` if there is none."""
    slots = [
        slot
        for start in (0, SLOT_STRIDE)
        for offset in (start, start + SECTOR_BYTES)
        if (slot := decode_slot(image[offset : offset + SECTOR_BYTES])) is not None
    ]
    return max(slots, key=lambda slot: slot.generation, default=None)


def create_hard_state(disk: IDisk) -> None:
    """Create the file of a new node: term 0 and no vote, in both slots."""
    image = bytearray(FILE_BYTES)
    for generation in (0, 1):
        sector = encode_slot(HardStateSlot(generation=generation, hard_state=HardState(), log_batch=0))
        offset = generation * SLOT_STRIDE
        image[offset : offset + 2 * SECTOR_BYTES] = sector * 2
    write_whole(disk, HARD_STATE_FILE, bytes(image))


class HardStateFile:
    """The open file. Every method blocks.

    :param disk: the data directory.
    :raises raftkv.errors.CorruptData: no slot is valid. The node must not vote, because its earlier votes are unknown.
    :raises raftkv.errors.StorageError: the disk fails.
    """

    def __init__(self, disk: IDisk) -> None:
        self._path = f"{disk.root}/{HARD_STATE_FILE}"
        with storage_errors("open", self._path):
            self._file: IFile = disk.open(HARD_STATE_FILE)
            image = self._file.read_at(0, FILE_BYTES)
        newest = newest_slot(image)
        if newest is None:
            self._file.close()
            raise CorruptData(self._path, 0, "no slot of the hard state is valid, so this node's vote is unknown")
        self._newest = newest
        self._rewrite_newest()

    @property
    def newest(self) -> HardStateSlot:
        """The last state that was stored."""
        return self._newest

    def store(self, hard_state: HardState, *, log_batch: int) -> None:
        """Write and sync a new state.

        :param log_batch: see :class:`HardStateSlot`.
        :raises raftkv.errors.StorageError: it is unknown which state is on disk; the node has to stop (B43).
        """
        slot = HardStateSlot(generation=self._newest.generation + 1, hard_state=hard_state, log_batch=log_batch)
        with storage_errors("write", self._path):
            self._file.write_at(slot.generation % 2 * SLOT_STRIDE, encode_slot(slot) * 2)
        with storage_errors("fdatasync", self._path):
            self._file.sync()
        self._newest = slot

    def _rewrite_newest(self) -> None:
        """Write and sync the state that was read, before it is used.

        If an earlier process was killed or its sync failed, the state may be in the page cache only. The kernel can
        mark pages as clean after a failed sync, so a second sync alone does not help. The copies are written one after
        the other, because the slot may already be intact.
        """
        sector = encode_slot(self._newest)
        start = self._newest.generation % 2 * SLOT_STRIDE
        for offset in (start, start + SECTOR_BYTES):
            with storage_errors("write", self._path):
                self._file.write_at(offset, sector)
            with storage_errors("fdatasync", self._path):
                self._file.sync()

    def close(self) -> None:
        """Close the file; closing twice is allowed."""
        self._file.close()
