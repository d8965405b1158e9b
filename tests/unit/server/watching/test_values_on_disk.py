"""Watches of large values that a storage engine has left on disk."""

from raftkv.interfaces.watches import WatchRequest
from raftkv.kvstore import Store
from raftkv.kvstore.commands import delete_range, put
from raftkv.kvstore.commit_chunks import OverlayRecords, overlay_of
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.server.watching import event_delivery, watch_hub
from raftkv.testing.disk import MemoryDisk
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.unit.engine.engine_stores import Commits
from tests.unit.server.watching.watch_test_case import WatchTestCase

KEYS = [b"%02d" % number for number in range(40)]


class ValuesOnDiskTests(WatchTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(event_delivery, "TURN_BYTES", 2000)
        self.patch(watch_hub, "_READ_BYTES", 4000)
        self.disk = MemoryDisk()
        self.world.store = Store(OverlayRecords)
        self.world.write(*[put(key, key * 500) for key in KEYS])
        Commits(SimulatedEngine(self.disk)).commit(self.world.store)

    def test_in_portions(self) -> None:
        """The previous values of a delete are read as fast as the receiver takes them."""
        reader = self.world.watch(WatchRequest(), room=1)
        self.world.write(delete_range(b"", b""))
        self.world.run_due_calls()
        assert reader.part is not None
        self.assertLess(len(reader.part[1]), 3)
        reader.give_room()
        self.assertEqual(self.received(reader), [(41, KEYS)])

    def test_not_needed(self) -> None:
        """They are not read for a watch that does not want them."""
        reader, base = self.world.watch(WatchRequest(with_previous=False)), overlay_of(self.world.store).base
        self.world.write(delete_range(b"", b""))
        read_bytes = base.read_bytes
        late = self.world.watch(WatchRequest(with_previous=False, from_revision=41))
        self.assertEqual([self.received(reader), self.received(late)], [[(41, KEYS)]] * 2)
        self.assertEqual(base.read_bytes, read_bytes)
        for each in (reader, late):
            each.watch.cancel()
        self.world.readers.clear()

    def test_damage(self) -> None:
        """If they cannot be read, the watch ends, so that its client resumes on another node."""
        self.world.write(delete_range(b"", b""))
        self.patch(overlay_of(self.world.store).base, "failed", lambda error: BaseUnreadable())
        (name,) = self.disk.names("commits")
        self.disk.open(f"commits/{name}").truncate(100)
        reader = self.world.watch(WatchRequest(from_revision=41))
        self.assertEqual(self.received(reader), [])
        self.assertIsInstance(reader.error, BaseUnreadable)

    def test_discarded_state(self) -> None:
        """So does a lagging watch if the node frees its state to load a snapshot."""
        reader = self.world.watch(WatchRequest(from_revision=1))
        while self.world.store.discard_records(1000):
            pass
        self.assertEqual(self.received(reader), [])
        self.assertIsInstance(reader.error, BaseUnreadable)
        self.world.readers.clear()
