"""A restore to a revision or a time gives exactly the state of that moment, or fails."""

import random
from collections import Counter
from itertools import accumulate, pairwise

from raftkv.errors import ConfigurationError, CorruptData
from raftkv.kvstore import Store
from raftkv.kvstore.commands import delete, pack_batch, put
from raftkv.offline.archive_replay import StoredFile
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.unit.offline.archive_test_case import BackupTestCase

TIER = marks.long

LENGTH = 12


class TargetTests(BackupTestCase):
    """Each seed draws a log, a backup or none, and the files of up to three nodes, some missing, cut or zeroed."""

    def draw_log(self, rng: random.Random) -> None:
        """Draw entries with increasing times, and note the keys and values after each revision."""
        self.times = [0, *accumulate(rng.randint(1, 3) for _ in range(LENGTH))]
        self.entries: list[Entry] = []
        self.states: list[dict[bytes, bytes]] = [{}]  # by revision
        self.revisions = [0]  # by index
        for index in range(1, LENGTH + 1):
            commands = []
            for _ in range(rng.randint(1, 2)):
                key, state = b"k%d" % rng.randrange(4), dict(self.states[-1])
                if key in state and rng.random() < 0.3:
                    del state[key]
                    commands.append(delete(key))
                else:
                    state[key] = b"%d" % len(self.states)
                    commands.append(put(key, state[key]))
                self.states.append(state)
            payload = pack_batch(self.times[index], self.times[index], commands)
            self.entries.append(Entry(index=index, term=1, kind=EntryKind.COMMANDS, payload=payload))
            self.revisions.append(len(self.states) - 1)

    def draw_files(self, rng: random.Random) -> set[int]:
        """Write the archive, and return the indexes of the entries that have a sound copy."""
        self.archive = MemoryDisk("/archive")
        sound: set[int] = set()
        fault_share = rng.choice((0.1, 0.3, 0.6))
        copied = rng.choice((LENGTH, rng.randint(1, LENGTH)))  # an unfinished copy lacks the later files
        for node in range(rng.randint(1, 3)):
            ends = [0, *sorted(rng.sample(range(1, LENGTH), rng.randint(0, 4))), LENGTH]
            for before, last in pairwise(ends):
                name = self.archived(before + 1, last, node=f"n{node}", entries=self.entries[before:last])
                image = self.archive.read(name)
                start = rng.choice((0, rng.randrange(len(image))))
                stop = rng.choice((len(image), rng.randint(start, len(image))))
                fault = rng.choice(("missing", "cut", "zeroed")) if rng.random() < fault_share else ""
                if fault == "missing" or before >= copied:
                    self.archive.remove(name)
                elif fault == "cut":
                    self.archive.replace(name, image[:start])
                elif fault == "zeroed":
                    self.archive.replace(name, image[:start] + bytes(stop - start) + image[stop:])
                if self.archive.exists(name) and self.archive.read(name) == image:
                    sound.update(range(before + 1, last + 1))
        return sound

    def backup_at(self, index: int) -> StoredFile:
        """Write the backup of the state after an entry."""
        store = Store()
        for entry in self.entries[:index]:
            store.apply(entry.index, entry.payload)
        meta = SnapshotMeta(index=index, term=1, configuration=Configuration(), configuration_index=0)
        writer = self.directory(self.old).create(meta, store.revision)
        for chunk in store.capture():
            writer.write(chunk)
        return StoredFile(disk=self.old, file=f"snapshots/{writer.commit().name}")

    def draw_target(self, rng: random.Random) -> tuple[dict[str, int], int, int]:
        """Return a target, its revision, and the last entry that is needed: for a time, the first one after it."""
        if rng.random() < 0.5:
            revision = rng.randint(1, self.revisions[-1])
            return {"revision": revision}, revision, sum(each < revision for each in self.revisions)
        time_ms = rng.randint(1, self.times[-1] + 2)
        later = sum(each <= time_ms for each in self.times)
        return {"time_ms": time_ms}, self.revisions[later - 1], later

    def test_exact_or_refused(self) -> None:
        """The result has the keys and values of the target, and is never refused if its entries have sound copies."""
        outcomes: Counter[str] = Counter()
        for seed in range(120):
            rng = random.Random(seed)
            self.draw_log(rng)
            sound = self.draw_files(rng)
            first = rng.choice((0, rng.randint(1, LENGTH)))
            base = self.backup_at(first) if first else None
            for _ in range(4):
                target, revision, needed = self.draw_target(rng)
                try:
                    store = self.rebuild_state(base, **target).store
                except (ConfigurationError, CorruptData) as error:
                    is_possible = self.revisions[first] <= revision and sound >= {*range(max(first, 1), needed + 1)}
                    self.assertFalse(is_possible, f"seed {seed}, {target}: {error}")
                    outcomes[type(error).__name__] += 1
                else:
                    found = {key: record[0] for key, record in store.scan(b"", None, 100)}
                    self.assertEqual(found, self.states[revision], f"seed {seed}, {target}")
                    self.assertEqual(store.revision, revision)
                    outcomes["restored"] += 1
        self.assertEqual(
            {name for name, count in outcomes.items() if count > 30}, {"restored", "ConfigurationError", "CorruptData"}
        )
