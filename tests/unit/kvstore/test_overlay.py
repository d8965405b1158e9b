"""The overlay compared with a dictionary, over a base in memory."""

import random
from itertools import chain

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import overlay as overlay_module
from raftkv.kvstore.digest import Record
from raftkv.kvstore.overlay import Overlay
from tests import marks


class DictionaryBase(dict[bytes, Record]):
    runs = read_bytes = 0
    has_large_values = False

    @property
    def edges(self) -> list[bytes]:
        return [b"", *sorted(self)[3::3]]

    def between(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> list[bytes]:
        return sorted((key for key in self if start <= key and (end is None or key < end)), reverse=reverse)

    def run(self, start: bytes, end: bytes | None, limit: int, *, reverse: bool) -> tuple[list[bytes], bool]:
        self.runs += 1
        keys = self.between(start, end, reverse=reverse)
        return keys[:limit], len(keys) >= limit

    def count(self, start: bytes, end: bytes | None) -> int:
        return len(self.between(start, end))


class OverlayTests(SynchronousTestCase):
    @marks.long
    def test_like_a_dictionary(self) -> None:
        """B110: records, ranges and counts do not depend on commits, whether they succeed, fail or still run."""
        self.patch(overlay_module, "_FIRST_RUN_KEYS", 1)
        rng, overlay, model, frozen = random.Random(1), Overlay(), DictionaryBase(), DictionaryBase()
        keys = [b"%d" % number + b"\x00" * zeros for number in range(60) for zeros in (0, 1)]
        for step in range(4000):
            key = rng.choice(keys)
            if rng.random() < (0.2, 0.8)[step // 500 % 2]:
                if overlay.pop(key, None):
                    overlay.remove(key)
                    del model[key]
            else:
                if overlay.get(key) is None:
                    overlay.add(key)
                overlay[key] = model[key] = (b"v", step, step, 1, 0)
            if rng.random() < 0.03:
                overlay.freeze()
                frozen = DictionaryBase(model)
                frozen.has_large_values = step % 2 == 0
            if not overlay.merge_frozen(1) and len(overlay.layers) == 2 and rng.random() < 0.05:
                overlay.renew(frozen)
            start, end, reverse = rng.choice(keys), rng.choice((rng.choice(keys), None)), rng.random() < 0.5
            expected = model.between(start, end, reverse=reverse)
            self.assertEqual(list(chain.from_iterable(overlay.runs(start, end, reverse=reverse))), expected)
            self.assertEqual((overlay.count(start, end), len(overlay)), (len(expected), len(model)))
            self.assertEqual(overlay.get(start), model.get(start))

    def test_queue(self) -> None:
        """Reading the first key does not get slower with each first key that was deleted."""
        overlay = Overlay()
        overlay.base = base = DictionaryBase({b"%03d" % number: (b"", 1, 1, 1, 0) for number in range(300)})
        for key in base:
            self.assertEqual(next(overlay.runs(b"", None))[0], key)
            del overlay[key]
            overlay.remove(key)
        self.assertLess(base.runs, 310)

    def test_size(self) -> None:
        """An overwritten value does not count, and a commit frees all that was frozen."""
        overlay = Overlay()
        for size in (5000, 9000, 1000):
            overlay[b"k"] = (bytes(size), 1, 1, 1, 0)
        overlay.freeze()
        self.assertApproximates(overlay.size_bytes, 1250, 250)
        overlay.renew(DictionaryBase())
        self.assertEqual(overlay.size_bytes, 0)
