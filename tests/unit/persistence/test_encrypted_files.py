"""Key files, and encrypted logs, snapshots and archives under crashes, damage and wrong keys (B99)."""

import random
from dataclasses import replace
from itertools import count, product
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import ConfigurationError, CorruptData, DamagedLog, KeyUnavailable
from raftkv.persistence.data_directory import load_existing_meta, open_directory
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.persistence.key_file import MasterKeys, key_line, load_keys, parse_keys
from raftkv.persistence.log_record import RecordType, decode_header, encode_record
from raftkv.persistence.log_repair import LogRepair
from raftkv.persistence.log_segment import HEADER_BYTES, log_identity, log_salt, segment_name
from raftkv.persistence.node_keyring import NodeKeyring
from raftkv.raft.messages import Entry, EntryKind
from raftkv.snapshot.log_archive import ArchiveFolder
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import verify_file
from raftkv.testing.disk import MemoryDisk, PowerLoss
from tests import marks
from tests.unit.persistence.sample_keys import CANARY, WRONG, has_canary, keys
from tests.unit.persistence.sample_logs import REPAIR_SETTINGS as SETTINGS
from tests.unit.persistence.sample_logs import make_log, snapshot

IDENTITY = log_identity("c", "i")
FIRST = f"log/{segment_name(1)}"


def entries(first: int, stop: int) -> list[Entry]:
    return [Entry(index=n, term=1, kind=EntryKind.COMMANDS, payload=CANARY + bytes(13 * n)) for n in range(first, stop)]


class Directory:
    """A data directory, opened as a node does."""

    def __init__(self, disk: MemoryDisk, master_keys: MasterKeys) -> None:
        self.keyring = NodeKeyring(master_keys, random.Random(1).randbytes)
        self.settings = settings = replace(SETTINGS, keyring=self.keyring)
        meta = open_directory(disk, node_id="a", cluster_id=None, make_identity=lambda: ("c", "i"), settings=settings)
        self.keyring.attach(disk, meta)
        self.unreadable: list[CorruptData] = []
        self.snapshots = SnapshotDirectory(
            disk, cluster_id="c", unreadable=self.unreadable.append, keyring=self.keyring
        )
        self.snapshots.clean()
        self.log = make_log(disk, IDENTITY, settings)
        self.recovered = self.log.recover(lambda done, total: None).entries

    def append(self, first: int, stop: int) -> None:
        for entry in entries(first, stop):
            self.log.append([entry])
            self.log.commit()

    def take_snapshot(self) -> str:
        writer = self.snapshots.create(snapshot(1, 1), 1)
        writer.write(CANARY)
        writer.write(CANARY[::-1])
        return f"snapshots/{writer.commit().name}"


class KeyFileTests(SynchronousTestCase):
    KEY = bytes(range(224, 256))

    def test_spellings(self) -> None:
        """Comments, blank lines, tabs, any line ends, byte order marks, and keys in hex are accepted."""
        line, path = key_line("a", self.KEY), Path(self.mktemp())
        spellings = (line, line.replace("+", "-").replace("/", "_").rstrip("="), f" a\t{self.KEY.hex()}  # new")
        for text, end, encoding in product(spellings, ("\n", "\r\n"), ("utf-8", "utf-8-sig")):
            path.write_bytes(f"# clé{end}{end}{text}".encode(encoding))
            self.assertEqual(MasterKeys(active="a", by_id={"a": self.KEY}, path=str(path)), load_keys(str(path)))

    def test_mistakes(self) -> None:
        """An error names the line, and never the key."""
        line = key_line("a", self.KEY)
        key = line[2:]
        for second in (line, key, f"{key} b", f"b {key[:-4]}", f"b {key} c", "none", f"none {key}", f"é {key}"):
            error = str(self.assertRaises(ConfigurationError, parse_keys, [line, second], "keys"))
            self.assertIn("keys, line 2: ", error)
            self.assertNotIn(key[:8], error)
        self.assertRaises(ConfigurationError, parse_keys, ["# empty"], "keys")
        self.assertRaises(ConfigurationError, load_keys, self.mktemp())


class EncryptedLogTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = MemoryDisk()
        self.node = Directory(self.disk, keys("k1"))
        self.node.append(1, 15)

    def repaired(self, disk: MemoryDisk) -> list[int]:
        """Check that a log is reported as damaged, and repair it from the intact one; return the fetched indexes."""
        self.assertRaises(DamagedLog, Directory, disk, keys("k1"))
        repair, peer = (LogRepair(d, IDENTITY, snapshot=None, settings=self.node.settings) for d in (disk, self.disk))
        missing = repair.missing()
        while (request := repair.request()) is not None:
            self.assertTrue(repair.take(request, peer.answer(request, max_bytes=300)))
        repair.write()
        self.assertEqual(entries(1, 15), Directory(disk, keys("k1")).recovered)
        self.assertFalse(has_canary(disk))
        return missing

    def test_nonces(self) -> None:
        """Equal entries at the same place are encrypted differently, also after a restart."""
        keyring = self.node.keyring
        cipher = keyring.new_cipher()
        ciphers = (cipher, cipher, keyring.cipher_of(cipher.label, ""))
        self.assertEqual(3, len({each.seal(CANARY, b"") for each in ciphers}))

    def test_rotation(self) -> None:
        """B99: entries of all keys are read back, and a key cannot be removed before its last segment."""
        keyring = self.node.keyring
        keyring.prepare(keys("k2", "k1"))()
        self.node.append(15, 17)
        self.assertEqual(entries(1, 17), list(self.node.log.reader.read(1, 17, 1 << 20)))
        for lacking in (keys("k2"), keys(), WRONG):
            self.assertIn("key k1", str(self.assertRaises(ConfigurationError, keyring.prepare, lacking)))
        self.node.log.compact(14)
        self.assertEqual({"active": "k2", "known": ["k2", "k1"], "in_use": ["k2"]}, keyring.status())
        self.assertEqual(entries(15, 17), Directory(self.disk, keys("k2")).recovered)
        self.assertFalse(has_canary(self.disk))

    def test_rotation_on_full_disk(self) -> None:
        """The log keeps its key while there is no space for another segment."""
        self.disk.capacity_bytes = self.disk.used_bytes()
        self.node.keyring.prepare(keys("k2", "k1"))()
        self.node.log.commit()
        self.assertEqual({"k1"}, self.node.keyring.in_use)
        self.disk.mend()
        self.node.log.commit()
        self.assertEqual({"k1", "k2"}, self.node.keyring.in_use)

    def test_missing_key(self) -> None:
        """B99: with a missing or wrong key, neither a start nor a repair changes a byte, even if there is damage."""
        for offset, lacking in product((None, HEADER_BYTES + 50), (keys(), keys("none"), keys("k2"), WRONG)):
            disk = self.disk.copy()
            if offset:
                disk.flip_bit(FIRST, offset)
            before = disk.on_medium()
            self.assertIn("key k1", str(self.assertRaises(KeyUnavailable, Directory, disk, lacking)))
            settings = replace(SETTINGS, keyring=Keyring(lacking))
            self.assertRaises(KeyUnavailable, LogRepair, disk, IDENTITY, snapshot=None, settings=settings)
            self.assertEqual(before, disk.on_medium())

    @marks.long
    def test_flipped_bits(self) -> None:
        """B99: a flipped bit in the label, a header or a payload is damage, and a peer repairs it."""
        for offset in (*range(8, 150, 7), *range(HEADER_BYTES, HEADER_BYTES + 100, 2)):
            disk = self.disk.copy()
            disk.flip_bit(FIRST, offset, offset % 8)
            self.assertEqual([1] if offset >= HEADER_BYTES + 48 else [], self.repaired(disk))

    def test_lost_header(self) -> None:
        """The entries of a segment without a header are found with their key, and are not given up without it."""
        disk = self.disk.copy()
        disk.replace(FIRST, b"\xee" * HEADER_BYTES + disk.read(FIRST)[HEADER_BYTES:])
        self.assertEqual([], self.repaired(disk.copy()))
        disk.remove(f"log/{segment_name(2)}")
        error = self.assertRaises(KeyUnavailable, LogRepair, disk, IDENTITY, snapshot=None, settings=SETTINGS)
        self.assertIn(FIRST, str(error))

    def test_changed_entry(self) -> None:
        """An entry whose term was changed is damaged, although its checksums are right."""
        disk, salt = MemoryDisk(), log_salt(IDENTITY)
        Directory(disk, keys("k1")).append(1, 2)
        data = disk.read(FIRST)
        old = decode_header(data, HEADER_BYTES, salt)
        assert old is not None
        pieces, _, _ = encode_record(
            position=old.start,
            salt=salt,
            previous=0,
            batch=1,
            record_type=RecordType.ENTRY,
            index=1,
            term=2,
            kind=old.kind,
            payload=data[old.payload_start : old.payload_end],
            last=True,
        )
        disk.replace(FIRST, data[: old.start] + b"".join(pieces) + data[old.end :])
        self.assertIn("was changed", str(self.assertRaises(DamagedLog, Directory, disk, keys("k1"))))

    @marks.long
    def test_torn_writes(self) -> None:
        """B99: a power loss at any step of enabling, rotating and disabling keeps all synced entries, and older
        programs are locked out while a key is needed.
        """
        for step in count():
            disk, durable = MemoryDisk(), 0
            node = Directory(disk, keys())
            disk.lose_power_after(step // 4)
            try:
                for ids in (("k1",), ("k2", "k1"), ("none", "k2", "k1")):
                    node.keyring.prepare(keys(*ids))()
                    node.log.append(entries(durable + 1, durable + 6))
                    node.log.commit()
                    durable += 5
                    node.log.compact(durable - 5)
            except PowerLoss:
                disk.crash(random.Random(step))
            else:
                break
            is_marked = load_existing_meta(disk).format_version == 2
            again = Directory(disk, keys("none", "k2", "k1") if is_marked else keys())
            self.assertEqual(entries(again.log.base_index + 1, max(durable, again.log.last_index) + 1), again.recovered)
        disk.lose_power_after(None)
        self.assertEqual((1, True), (load_existing_meta(disk).format_version, has_canary(disk)))


class EncryptedSnapshotTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = MemoryDisk()
        self.node = Directory(self.disk, keys("k1"))
        self.file = self.node.take_snapshot()

    def test_flipped_bits(self) -> None:
        """B99: any flipped bit is damage, and no problem of keys."""
        self.assertFalse(has_canary(self.disk))
        for offset, bit in product(range(len(self.disk.read(self.file))), (0, 1)):
            self.disk.flip_bit(self.file, offset, bit)
            self.assertRaises(CorruptData, verify_file, self.disk, self.file, "", self.node.keyring)
            self.disk.flip_bit(self.file, offset, bit)

    def test_missing_key(self) -> None:
        """B99: a snapshot without its key prevents the start, and is not skipped like a damaged one."""
        self.node.keyring.prepare(keys("none", "k1"))()
        self.node.log.commit()
        self.node.log.compact(0)
        for lacking in (keys(), WRONG):
            self.assertIn(self.file, str(self.assertRaises(KeyUnavailable, Directory, self.disk, lacking)))

    def test_interrupted_transfer(self) -> None:
        """The plain text that an interrupted transfer leaves is reported, so that the next snapshot removes it."""
        sender = MemoryDisk()
        name = Directory(sender, keys()).take_snapshot()
        data = sender.on_medium()[name]
        receiver = self.node.snapshots.receive(index=1, term=1, size_bytes=len(data), digest="0" * 32)
        receiver.write(0, data[:-1])
        receiver.pause()
        self.disk.sync_folder("snapshots")
        self.assertEqual((True, {"k1", "none"}), (has_canary(self.disk), self.node.keyring.in_use))
        self.node.snapshots.finish_rotation()
        self.assertEqual((False, {"k1"}), (has_canary(self.disk), self.node.keyring.in_use))

    def test_exchanged_frames(self) -> None:
        """A frame cannot be read at another place."""
        body, tail = self.disk.read(self.file).split(b"TAIL")
        head, first, second = body.split(b"CHNK")
        self.disk.replace(self.file, b"CHNK".join((head, second, first)) + b"TAIL" + tail)
        self.assertRaises(CorruptData, next, self.node.snapshots.open_at(snapshot(1, 1)).chunks())

    def test_archive(self) -> None:
        """Entries and unencrypted snapshots enter the archive with the active key; it continues without an old key."""
        plain, archive = Directory(MemoryDisk(), keys()), MemoryDisk()
        plain.take_snapshot()
        folder = ArchiveFolder(archive, cluster_id="c", node_id="a", keyring=self.node.keyring)
        self.assertEqual("k1", folder.copy_base(plain.snapshots.open_at(snapshot(1, 1))).key_id)
        writer = folder.begin(first_index=2, previous_term=1)
        writer.write(entries(2, 5))
        info = writer.commit()
        self.assertEqual(entries(2, 5), [entry for _, entry in folder.open(info.name).entries()])
        self.assertFalse(has_canary(archive))
        folder.keyring = NO_KEYS
        self.assertEqual(info, folder.last())
        self.assertRaises(KeyUnavailable, next, folder.open(info.name).entries())
