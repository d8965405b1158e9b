"""Snapshot files: written, received, verified, listed, pruned."""

import contextlib
import random
import struct
from dataclasses import replace
from functools import partial

import zstandard
from crc32c import crc32c
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import CorruptData, InvariantViolation, StorageError
from raftkv.kvstore.snapshot_chunks import SnapshotError
from raftkv.kvstore.store_restorer import Restorer
from raftkv.raft.messages import Entry, EntryKind
from raftkv.snapshot import snapshot_file
from raftkv.snapshot.log_archive import decode_entries, encode_entries
from raftkv.snapshot.snapshot_file import COMPRESSION_LEVEL
from raftkv.snapshot.snapshot_format import (
    FIXED_BYTES,
    TAIL,
    HeadFormat,
    decode_tail,
    encode_frame,
    encode_tail,
    new_digest,
)
from raftkv.testing.disk import MemoryDisk, PowerLoss
from tests.unit.snapshot.snapshot_test_case import CHUNKS, SnapshotTestCase, meta_at

#: An array that claims 100,000 elements, the first of which does, too, and so on: msgpack would allocate each.
NESTED = (b"\xdd" + struct.pack(">I", 100_000)) * 1000 + bytes(100_000)


def compress(data: bytes) -> bytes:
    """Return data as a snapshot holds it."""
    return zstandard.ZstdCompressor(level=COMPRESSION_LEVEL).compress(data)


def terabyte() -> bytes:
    """Return a frame of zstandard that says that it unpacks to a terabyte."""
    header = b"\x28\xb5\x2f\xfd" + b"\xe0" + (2**40).to_bytes(8, "little")
    return header + b"\x01\x00\x00"  # one block, the last, without data


class WritingTests(SnapshotTestCase):
    """Writing and reading back."""

    def test_comes_back(self) -> None:
        """B21: chunks, meta with the configuration and its index, and revision come back as they were written."""
        info = self.take(7)
        self.assertEqual((info.meta, info.revision, info.cluster_id), (meta_at(7), 70, "c1"))
        self.assertEqual((info.chunks, info.raw_bytes), (3, sum(map(len, CHUNKS))))
        reader = self.directory.open(info)
        self.addCleanup(reader.close)
        self.assertEqual(list(reader.chunks()), CHUNKS)
        self.assertEqual(reader.info, info)
        self.assertEqual(self.directory.newest(), info)
        self.assertEqual(self.directory.newest_meta(), meta_at(7))

    def test_empty_folder(self) -> None:
        """An empty folder has no newest snapshot."""
        self.assertEqual((self.directory.list(), self.directory.newest()), ([], None))

    def test_equal_content(self) -> None:
        """Equal chunks give equal bytes, so that a digest names a content."""
        info = self.take(7)
        first = self.disk.read(f"snapshots/{info.name}")
        self.assertEqual(self.take(7), info)
        self.assertEqual(self.disk.read(f"snapshots/{info.name}"), first)

    def test_power_loss(self) -> None:
        """B44: a loss of power at any step leaves the snapshot whole or absent, and the one before it untouched."""
        outcomes = set()
        for step in range(120):
            self.setUp()
            before = self.take(5)
            self.disk.lose_power_after(step % 12)
            with contextlib.suppress(PowerLoss):
                self.take(9)
            self.disk.crash(random.Random(step))
            self.directory.clean()
            newest = self.directory.newest()
            if newest is None:
                self.fail("the snapshot that was there has gone")
            outcomes.add(newest.meta.index)
            self.assertEqual(self.directory.list()[-1], before)
            self.assertEqual(self.unreadable, [])
            self.assertFalse([name for name in self.disk.names("snapshots") if name.endswith(".tmp")])
        self.assertEqual(outcomes, {5, 9})

    def test_abort(self) -> None:
        """A snapshot that is given up leaves nothing."""
        writer = self.directory.create(meta_at(7), 1)
        writer.write(b"x")
        writer.abort()
        self.assertEqual(self.disk.names("snapshots"), [])

    def test_stated_size(self) -> None:
        """A chunk that would unpack to more than it claims is refused before memory is taken for it."""
        info = self.take(7)
        image = self.disk.read(f"snapshots/{info.name}")
        first = encode_frame(compress(CHUNKS[0]), len(CHUNKS[0]))
        self.assertEqual(image.count(first), 1)
        file = self.disk.open(f"snapshots/{info.name}")
        file.truncate(0)
        file.write_at(0, image.replace(first, encode_frame(terabyte(), len(CHUNKS[0]))))
        file.close()
        reader = self.directory.open(info)
        self.addCleanup(reader.close)
        self.assertIn("another length than it claims", str(self.assertRaises(CorruptData, reader.verify)))

    def test_read_back(self) -> None:
        """A file that is read back with other content is not renamed."""
        writer = self.directory.create(meta_at(7), 1)
        writer.write(b"x" * 100)
        self.disk.flip_bit(f"snapshots/{self.disk.names('snapshots')[0]}", writer.size_bytes - 1)
        self.assertRaises(CorruptData, writer.commit)
        self.assertEqual(self.directory.list(), [])

    def test_failed_sync(self) -> None:
        """B43: a sync that fails is an error, and the file does not get its name."""
        writer = self.directory.create(meta_at(7), 1)
        self.disk.fail_next("sync", "snapshots")
        self.assertRaises(StorageError, writer.commit)
        self.assertEqual(self.directory.list(), [])

    def test_name_not_synced(self) -> None:
        """B44: a snapshot that a restart finds stays, also where its name had not reached the medium before."""
        for seed in range(10):
            self.setUp()
            self.disk.sync_folder("snapshots")
            self.disk.fail_next("sync_folder", "snapshots")
            self.assertRaises(StorageError, self.take, 7)
            self.directory.clean()
            found = self.directory.newest_meta()
            self.disk.crash(random.Random(seed))
            self.assertEqual((self.directory.newest_meta(), found), (meta_at(7), meta_at(7)))

    def test_nothing_follows_a_failed_write(self) -> None:
        """After a chunk that could not be written none is, and the file never gets its name (B43)."""
        writer = self.directory.create(meta_at(5), revision=1)
        self.disk.fail_next("write")
        for step in (partial(writer.write, b"one"), partial(writer.write, b"two"), writer.commit):
            self.assertRaises(StorageError, step)
        self.assertIsNone(self.directory.newest())


class DamageTests(SnapshotTestCase):
    """Files that do not check out."""

    def test_every_bit_and_length(self) -> None:
        """A flipped bit or a truncation anywhere is found before the last chunk has been handed out as whole."""
        info = self.take(7)
        name = f"snapshots/{info.name}"
        whole = self.disk.read(name)
        for offset in range(len(whole)):
            flipped = bytearray(whole)
            flipped[offset] ^= 1 << offset % 8
            for image in (bytes(flipped), whole[:offset]):
                self.disk.replace(name, image)
                self.assertEqual(self.directory.newest(), None, f"offset {offset}")
        self.assertEqual(len(self.unreadable), 2 * len(whole))
        self.assertIn(info.name, self.unreadable[0].path)

    def test_falls_back(self) -> None:
        """An unreadable newest snapshot is reported, and the one before it is used."""
        older, newer = self.take(5), self.take(9)
        self.spoil(newer)
        self.assertEqual(self.directory.newest(), older)
        self.assertIn(newer.name, str(self.unreadable[0]))

    def change_tail(self, name: str, **fields: object) -> None:
        data = self.disk.read(f"snapshots/{name}")
        tail = replace(decode_tail(data[-TAIL.size :], name, 0), **fields)
        self.disk.replace(f"snapshots/{name}", data[: -TAIL.size] + encode_tail(tail))

    def digests_of_restore(self) -> int:
        """Check and read the newest snapshot, and return how many digests that computes."""
        digests = []
        self.patch(snapshot_file, "new_digest", lambda: digests.append(1) or new_digest())
        with contextlib.closing(self.directory.open_for_restore(self.directory.newest())) as reader:
            self.assertEqual([*reader.chunks()], CHUNKS)
        return len(digests)

    def test_no_digest_at_start(self) -> None:
        """A start computes no digest, but a later restore does."""
        self.take(9)
        self.assertEqual([self.digests_of_restore(), self.digests_of_restore()], [0, 1])

    def test_released_tail(self) -> None:
        """For a file without the checksum of its whole content, a start computes the digest once."""
        self.change_tail(self.take(9).name, file_checksum=0)
        self.assertEqual(self.digests_of_restore(), 1)

    def test_tail_of_other_content(self) -> None:
        """A start finds an intact tail that does not describe the frames."""
        older = self.take(5)
        for fields in ({"digest": bytes(16)}, {"chunks": 2}, {"raw_bytes": 1}):
            self.change_tail(self.take(9).name, **fields)
            self.assertEqual(self.directory.newest(), older)

    def test_damage_with_valid_checksum(self) -> None:
        """A start finds a change that no CRC-32C can see, a multiple of its polynomial."""
        value = random.Random(1).randbytes(100)
        changed = (int.from_bytes(value, "little") ^ 0x105EC76F1).to_bytes(100, "little")
        self.assertEqual(crc32c(value), crc32c(changed))
        older, file = self.take(5), f"snapshots/{self.take(9, [value]).name}"
        self.disk.replace(file, self.disk.read(file).replace(value, changed))
        self.assertEqual(self.directory.newest(), older)

    def test_exchanged_frames(self) -> None:
        """Frames that are intact but out of order are found by the check of a start, and after it by the restore."""
        older, newer = self.take(5), self.take(9, [b"first", b"other", b"third"])
        self.assertEqual(self.directory.newest(), newer)
        reader = self.directory.open(newer)
        first, second, third = (place.offset for place, _ in reader.placed_chunks())
        exchanged = reader.read_raw(second, third - second) + reader.read_raw(first, second - first)
        reader.close()
        file = self.disk.open(f"snapshots/{newer.name}")
        file.write_at(first, exchanged)
        file.close()
        with contextlib.closing(self.directory.open_for_restore(newer)) as reader:
            self.assertIn("has changed", str(self.assertRaises(CorruptData, list, reader.chunks())))
        self.assertEqual(self.directory.newest(), older)

    def test_foreign_cluster(self) -> None:
        """A snapshot of another cluster is not used."""
        self.take(5)
        self.assertEqual(self.directory_on(self.disk, "c2").newest(), None)
        self.assertIn("another cluster", str(self.unreadable[0]))

    def test_wrong_name(self) -> None:
        """A file under the name of another index is not used."""
        info = self.take(5)
        self.disk.rename(f"snapshots/{info.name}", f"snapshots/{info.name.replace('5', '6')}")
        self.assertEqual(self.directory.newest(), None)


class NewestTests(SnapshotTestCase):
    """The snapshot that is sent to another member."""

    def test_opened(self) -> None:
        """The newest one that checks out is opened, and stays readable when it is pruned."""
        self.take(3)
        wanted = self.take(5)
        self.spoil(self.take(7), offset=0)
        reader = self.directory.open_newest()
        assert reader is not None
        self.addCleanup(reader.close)
        self.assertEqual(reader.info, wanted)
        self.disk.remove(f"snapshots/{wanted.name}")
        self.assertEqual(list(reader.chunks()), CHUNKS)

    def test_none(self) -> None:
        """If there is no snapshot, none is opened."""
        self.assertIsNone(self.directory.open_newest())

    def test_rotten(self) -> None:
        """A file with one flipped bit anywhere is passed over: every member would refuse it (B42)."""
        wanted = self.take(5)
        newest = self.take(7)
        name = f"snapshots/{newest.name}"
        for offset in range(0, newest.size_bytes, 7):
            self.disk.flip_bit(name, offset, offset % 8)
            reader = self.directory.open_newest()
            assert reader is not None
            self.assertEqual(reader.info, wanted, f"offset {offset}")
            reader.close()
            self.disk.flip_bit(name, offset, offset % 8)
        reader = self.directory.open_newest()
        assert reader is not None
        self.assertEqual(reader.info.meta.index, 7)
        reader.close()

    def test_disk_fails(self) -> None:
        """A file that is there and cannot be opened is a failure of the disk."""
        self.take(7)
        self.patch(self.disk, "open", self._fail)
        self.assertRaises(StorageError, self.directory.open_newest)

    def _fail(self, name: str) -> None:
        raise OSError(5, "Input/output error")


class PruningTests(SnapshotTestCase):
    """Removing old snapshots."""

    def indexes(self) -> list[int]:
        """Return the indexes of the remaining snapshots."""
        return [int(name.split("-")[0]) for name in self.disk.names("snapshots")]

    def test_prune(self) -> None:
        """The newest ones are kept, and an open one stays readable."""
        oldest = self.take(1)
        reader = self.directory.open(oldest)
        self.addCleanup(reader.close)
        for index in (3, 5, 9):
            self.take(index)
        self.directory.prune(2)
        self.assertEqual(self.indexes(), [5, 9])
        self.assertEqual(list(reader.chunks()), CHUNKS)
        self.assertRaises(InvariantViolation, self.directory.prune, 0)

    def test_unreadable_ones_do_not_count(self) -> None:
        """An unreadable snapshot does not push a readable one out, and goes only once it is older than those kept."""
        infos = [self.take(index) for index in (1, 3, 5)]
        self.disk.replace(f"snapshots/{infos[1].name}", b"rubbish")
        self.directory.prune(2)
        self.assertEqual(self.indexes(), [1, 3, 5])
        self.take(7)
        self.directory.prune(2)
        self.assertEqual(self.indexes(), [5, 7])

    def test_rotten_newest(self) -> None:
        """B42: if the newest snapshot is damaged, it is not used and none is removed."""
        infos = [self.take(index) for index in (1, 3, 5)]
        self.directory.prune(3)
        name = f"snapshots/{infos[2].name}"
        self.disk.flip_bit(name, len(self.disk.read(name)) // 2)
        self.assertEqual(self.directory.prune(1), [])
        self.assertEqual(self.indexes(), [1, 3, 5])
        self.assertEqual([info.name for info in self.directory.list_verified()], [infos[1].name, infos[0].name])
        self.assertEqual(len(self.directory.list()), 3, "its ends check out")

    def test_keep_only(self) -> None:
        """All other snapshots are removed if the chosen one is readable (B42); otherwise all stay."""
        infos = [self.take(index) for index in (1, 3, 5)]
        self.assertRaises(StorageError, self.directory.keep_only, meta_at(4))
        self.assertEqual(self.indexes(), [1, 3, 5])
        self.directory.keep_only(infos[1].meta)
        self.assertEqual(self.indexes(), [3])


class ReceivingTests(SnapshotTestCase):
    """A file that comes from another member."""

    def setUp(self) -> None:
        super().setUp()
        self.info = self.take(7)
        self.bytes = self.disk.read(f"snapshots/{self.info.name}")
        self.target = MemoryDisk("/data/b")
        self.target.make_folder("snapshots")
        self.receiving = self.directory_on(self.target)

    def receiver(self, **changes):  # type: ignore[no-untyped-def]  # arguments of receive() by name
        """Start or continue a transfer."""
        offer = {
            "index": self.info.meta.index,
            "term": self.info.meta.term,
            "size_bytes": self.info.size_bytes,
            "digest": self.info.digest,
        }
        return self.receiving.receive(**{**offer, **changes})

    def test_in_pieces(self) -> None:
        """Pieces make up the same file, which is then the newest."""
        receiver = self.receiver()
        for offset in range(0, len(self.bytes), 100):
            self.assertFalse(receiver.is_complete)
            receiver.write(offset, self.bytes[offset : offset + 100])
        self.assertTrue(receiver.is_complete)
        self.assertEqual(receiver.install(), self.info)
        self.assertEqual(self.receiving.newest(), self.info)
        self.assertEqual(self.target.names("snapshots"), [self.info.name])

    def test_resumes(self) -> None:
        """After a broken connection, the transfer continues at the same offset, also in a new process."""
        receiver = self.receiver()
        receiver.write(0, self.bytes[:333])
        receiver.pause()
        self.target.crash(random.Random(3))
        self.receiving.clean()
        receiver = self.receiver()
        self.assertIn(receiver.offset, (0, 333))
        receiver.write(receiver.offset, self.bytes[receiver.offset :])
        self.assertEqual(receiver.install(), self.info)

    def test_crash_in_between(self) -> None:
        """After a crash, a transfer continues or starts again; a damaged file is never installed."""
        for seed in range(60):
            self.target = MemoryDisk("/data/b")
            self.target.make_folder("snapshots")
            self.receiving = self.directory_on(self.target)
            receiver = self.receiver()
            receiver.write(0, self.bytes[:700])
            self.target.crash(random.Random(seed))
            installed = None
            while installed is None:
                receiver = self.receiver()
                receiver.write(receiver.offset, self.bytes[receiver.offset :])
                with contextlib.suppress(CorruptData):
                    installed = receiver.install()
            self.assertEqual(installed, self.info)
            self.assertEqual(self.unreadable, [])

    def test_power_loss_after_it_was_installed(self) -> None:
        """B44: a file that was installed is whole after any loss of power, for the log is cut from then on."""
        for seed in range(40):
            self.target = MemoryDisk("/data/b")
            self.target.make_folder("snapshots")
            self.target.sync_folder("")
            self.receiving = self.directory_on(self.target)
            receiver = self.receiver()
            receiver.write(0, self.bytes)
            receiver.install()
            self.target.crash(random.Random(seed))
            self.assertEqual(self.receiving.newest(), self.info)
            self.assertEqual(self.unreadable, [])

    def test_misplaced_piece(self) -> None:
        """A piece that does not follow, or runs past the announced size, is refused."""
        receiver = self.receiver()
        self.assertRaises(ValueError, receiver.write, 5, b"x")
        self.assertRaises(ValueError, receiver.write, 0, self.bytes + b"x")
        receiver.abort()
        self.assertEqual(self.target.names("snapshots"), [])

    def test_not_what_was_announced(self) -> None:
        """A file that is not the announced one, or does not check out, is removed and never gets its name."""
        for changes, data in (
            ({"digest": "0" * 32}, self.bytes),
            ({}, self.bytes[:-5] + b"\0" + self.bytes[-4:]),
            ({"index": 8}, self.bytes),
        ):
            receiver = self.receiver(**changes)
            receiver.write(0, data)
            self.assertRaises(CorruptData, receiver.install)
            self.assertEqual(self.target.names("snapshots"), [])

    def test_impossible_offer(self) -> None:
        """An offer that cannot be a file's is refused before a file is made of it."""
        for changes in ({"digest": "../../x"}, {"index": 0}, {"size_bytes": 0}, {"term": -1}):
            self.assertRaises(ValueError, self.receiver, **changes)

    def test_another_transfer(self) -> None:
        """The remains of an earlier transfer of another file are removed."""
        receiver = self.receiver(index=5)
        receiver.write(0, b"x")
        receiver.pause()
        self.receiver().abort()
        self.assertEqual(self.target.names("snapshots"), [])


class NestedArrayTests(SynchronousTestCase):
    """Nested arrays are refused by the length that they claim."""

    def test_archived_entries(self) -> None:
        """Of archived entries only the outermost list may be long."""
        entries = [Entry(index=n, term=1, kind=EntryKind.COMMANDS, payload=b"x") for n in range(1, 10_000)]
        self.assertEqual(decode_entries(encode_entries(entries), "f", 0), entries)
        error = self.assertRaises(CorruptData, decode_entries, NESTED, "f", 0)
        self.assertIn("exceeds max_array_len(4)", str(error))

    def test_chunk(self) -> None:
        """No array in a chunk of the state is longer than the format allows."""
        error = self.assertRaises(SnapshotError, Restorer().feed, NESTED)
        self.assertIn("exceeds max_array_len(4096)", str(error))

    def test_head(self) -> None:
        """The head of a file holds no arrays."""
        head = HeadFormat(magic=b"12345678", version=1, max_body_bytes=2**20, what="a file")
        data = head.encode({"a": 1})
        self.assertEqual(head.decode(data[:FIXED_BYTES], data[FIXED_BYTES:], "f"), {"a": 1})
        data = head.encode({"a": [1, 2]})
        error = self.assertRaises(CorruptData, head.decode, data[:FIXED_BYTES], data[FIXED_BYTES:], "f")
        self.assertIn("exceeds max_array_len(0)", str(error))
