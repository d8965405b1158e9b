"""Reading etcd's database, also damaged and malicious ones."""

import struct
import tracemalloc
from pathlib import Path
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits
from raftkv.errors import ConfigurationError, CorruptData
from raftkv.kvstore import Restorer
from raftkv.kvstore.callers import ANONYMOUS_USER
from raftkv.offline.archive_replay import StoredFile
from raftkv.offline.etcd_import import import_state
from raftkv.offline.etcd_snapshot import REVISION, open_etcd_snapshot
from raftkv.persistence.disk import LocalDisk
from tests import marks
from tests.unit.offline.etcd_files import PAGE_BYTES, EtcdDatabase, meta_page, with_checksum


class EtcdSnapshotTests(SynchronousTestCase):
    """A closed database with branches, inline buckets and values of several pages."""

    def setUp(self):
        self.path = Path(self.mktemp())
        self.database = database = EtcdDatabase()
        database.grant(7, 60)
        database.grant(2**62, 5)
        for number in range(24):
            database.put(b"k%d" % (number % 9), bytes([number]) * (700 if number == 20 else 3), 7 * (number % 2))
        database.delete(b"k3")
        database.add_role(b"app", (2, b"k", b"l"))
        database.add_user(b"app", b"app")
        database.enable_authentication()
        self.image = database.image()

    def opened(self, image, progress=lambda *_: None):
        self.path.write_bytes(image)
        place = StoredFile(disk=LocalDisk(self.path.parent, read_only=True), file=self.path.name)
        return open_etcd_snapshot(place, progress)

    def read(self, image):
        """Return the store that a node would load after an import."""
        with self.opened(image) as source:
            store = import_state(source, limits=Limits(), unsupported=lambda _: None).store
            store.begin_anew(1)
            restorer = Restorer()
            for chunk in store.capture():
                restorer.feed(chunk)
        return restorer.finish()

    def assert_damaged(self, image, text):
        self.assertIn(text, str(self.assertRaises(CorruptData, self.read, bytes(image))))

    def branches(self):
        return [at for at in range(0, len(self.image), PAGE_BYTES) if self.image[at + 8 : at + 10] == b"\1\0"]

    def test_records(self):
        """Each key has its last record, with or without a checksum at the end of the file."""
        for image in (self.image, with_checksum(self.image)):
            with self.opened(image) as source:
                self.assertEqual(list(source.records("")), sorted(self.database.records.items()))
                self.assertEqual((source.revision, source.leases, source.is_closed), (26, {7: 60, 2**62: 5}, True))

    def test_compacted_deletion(self):
        """The revision does not go back if a compaction has removed the last change."""
        self.database.compact()
        with self.opened(self.database.image()) as source:
            self.assertEqual(source.revision, 26)

    def test_bumped_revision(self):
        """``etcdutl snapshot restore --bump-revision`` leaves an empty record, and marks its revision as compacted."""
        self.database.buckets[b"key"][REVISION.pack(1026, b"_", 0)] = b""
        self.assert_damaged(self.database.image(), "revision 1026 is malformed")
        self.database.buckets[b"meta"][b"scheduledCompactRev"] = REVISION.pack(1026, b"_", 0)
        with self.opened(self.database.image()) as source:
            self.assertEqual((source.revision, dict(source.records(""))), (1026, self.database.records))

    @marks.long
    def test_large_file(self):
        """Each stage of an import reports its progress, and none holds the values in memory."""
        for number in range(400):
            self.database.put(b"large/%d" % number, bytes(50_000))
        stages = []
        opening = self.opened(self.database.image(), lambda stage, *_: stages.append(stage))
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        with opening as source:
            store = import_state(source, limits=Limits(), unsupported=self.fail).store
            self.assertGreater(sum(map(len, store.capture())), 20_000_000)
        self.assertLess(tracemalloc.get_traced_memory()[1], 10_000_000)
        for stage in ("verifying the checksum", "reading the revisions", "checking the keys", "writing the keys"):
            self.assertGreater(stages.count(stage), 10, stage)

    def test_empty(self):
        """An etcd that was never used gives an open store without keys."""
        store = self.read(EtcdDatabase().image())
        self.assertEqual((store.key_count, store.accounts.is_open), (0, True))

    def test_many_leases(self):
        """All leases belong to anonymous, also those after the first entry, so that their clients can renew them."""
        database = EtcdDatabase()
        for lease in range(1, 1502):
            database.grant(lease, 60)
        self.assertEqual(self.read(database.image()).lease_owner(1501), (ANONYMOUS_USER, 0))

    def test_cut(self):
        """A file that ends early is refused, also at the end of a page, or with the size of a file with a checksum."""
        for length in range(32, len(self.image), PAGE_BYTES):
            for cut in (length, length + 100, length - 32 or 20):
                self.assert_damaged(self.image[:cut], "cut off")

    def test_checksum(self):
        """With a checksum, each flipped bit is noticed."""
        image = with_checksum(self.image)
        for offset in range(0, len(image), 211):
            self.assert_damaged(image[:offset] + bytes([image[offset] ^ 4]) + image[offset + 1 :], "checksum")

    def test_damaged_meta_page(self):
        """The older meta page is not used in place of a damaged one."""
        image = bytearray(self.image)
        image[PAGE_BYTES + 64] ^= 1
        self.assert_damaged(image, "meta page")

    def test_cycles(self):
        """A branch that refers to itself is refused, even if the file is large enough for a long walk."""
        for offset in self.branches():
            image = bytearray(self.image)
            struct.pack_into("<Q", image, offset + 24, offset // PAGE_BYTES)
            self.assert_damaged(image, "more than once")
            root = struct.unpack_from("<Q", image, PAGE_BYTES + 32)[0]
            image[PAGE_BYTES : 2 * PAGE_BYTES] = meta_page(1, root=root, pages=2000)
            self.assert_damaged(image.ljust(2000 * PAGE_BYTES, b"\0"), "cycle")

    def test_repeated_page(self):
        """A page that replaces its neighbor is refused."""
        for offset in self.branches():
            image = bytearray(self.image)
            image[offset + 40 : offset + 48] = image[offset + 24 : offset + 32]
            self.assertRaises(CorruptData, self.read, bytes(image))

    def test_fewer_keys(self):
        """A page does not lose its last key if its count is damaged."""
        for offset in self.branches():
            image = bytearray(self.image)
            image[offset + 10] -= 1
            self.assertRaises(CorruptData, self.read, bytes(image))

    def test_damaged_authentication(self):
        """No damaged name or value of the buckets of accounts makes the cluster open."""
        for old, new in ((b"authEnabled", b"authEnablec"), (b"Enabled\1", b"Enabled\3"), (b"authUsers", b"authUsert")):
            self.assertRaises(CorruptData, self.read, self.image.replace(old, new))
        image = bytearray(self.image)
        image[image.index(b"authEnabled") - 38] = 0  # the count of its page
        self.assertRaises(CorruptData, self.read, bytes(image))
        self.database.add_user(b"root")
        self.assertIn("administrator", str(self.assertRaises(ConfigurationError, self.read, self.database.image())))

    def test_file_in_use(self):
        """A file to which etcd commits while it is read is refused."""
        with self.opened(self.image) as source:
            self.path.write_bytes(meta_page(0, root=2, pages=3, transaction=2) + self.image[PAGE_BYTES:])
            self.assertIn("has changed", str(self.assertRaises(CorruptData, list, source.records(""))))

    @marks.long
    def test_fuzz(self):
        """A file with random numbers in it is refused, or gives a closed state that a node can load."""
        random, refused = Random(1), 0
        pages = len(self.image) // PAGE_BYTES
        used = [offset for offset in range(2 * PAGE_BYTES, len(self.image) - 8) if any(self.image[offset : offset + 4])]
        for _ in range(400):
            image = bytearray(self.image)
            for _ in range(random.randint(1, 2)):
                in_table = random.randrange(2, pages) * PAGE_BYTES + 2 * random.randrange(40)
                offset, width = random.choice((in_table, random.choice(used))), random.choice((1, 2, 4, 8))
                number = random.choice(
                    (0, 1, -1, 2 ** (8 * width - 1), random.randrange(pages), random.getrandbits(64))
                )
                image[offset : offset + width] = (number % 256**width).to_bytes(width, "little")
            try:
                self.assertFalse(self.read(bytes(image)).accounts.is_open)
            except CorruptData, ConfigurationError:
                refused += 1
        self.assertIn(refused, range(100, 380))
