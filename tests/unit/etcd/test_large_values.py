"""etcd's calls hold no more of a range's values than ``limits.maxUnreadBytes``, since they may exceed the memory."""

from dataclasses import replace

from raftkv.etcd import sorted_ranges, watch_service
from raftkv.kvstore import commands
from tests import marks
from tests.unit.etcd.simulated_etcd import EtcdTestCase

TIER = marks.long

ALL = {"key": b"k", "range_end": b"l"}


class LargeValuesTests(EtcdTestCase):
    limits = replace(EtcdTestCase.limits, max_unread_bytes=200_000)

    def setUp(self) -> None:
        super().setUp()
        self.native(*(commands.put(b"k%02d" % number, bytes(70_000)) for number in range(30)))

    def test_range(self) -> None:
        """A range ends as soon as its values exceed the limit, and collects none if only keys are wanted."""
        held, add = [], sorted_ranges.SortedRange.add

        def spy(found: sorted_ranges.SortedRange, items: list[sorted_ranges.Item]) -> bool:
            goes_on = add(found, items)
            held.append(sum(len(record[0]) for _, record in found._items))
            return goes_on

        self.patch(sorted_ranges.SortedRange, "add", spy)
        self.assert_fails(8, "read the range with a limit", "Range", **ALL)
        self.assertEqual(len(self.call("Range", keys_only=True, **ALL).kvs), 30)
        self.assertEqual(len(self.call("Range", limit=2, **ALL).kvs), 2)
        self.assertLess(max(held), 300_000)

    def test_short_pages(self) -> None:
        """A page that would be refused is shorter instead, with ``more`` and the whole count, in both directions."""
        for order in (1, 2):
            request, keys = {**ALL, "limit": 10_000, "sort_order": order}, []
            while True:
                page = self.call("Range", **request)
                self.assertEqual((page.count, len(page.kvs)), (30 - len(keys), 2))
                keys += [each.key for each in page.kvs]
                if not page.more:
                    break
                request |= {"key": keys[-1] + b"\0"} if order == 1 else {"range_end": keys[-1]}
            self.assertEqual(keys, sorted((b"k%02d" % number for number in range(30)), reverse=order == 2))
        self.assert_fails(8, "read the range with a limit", "Range", **ALL, limit=10, sort_target=3)

    def test_watch(self) -> None:
        """A watch gets all events of a large delete, and previous records up to the limit."""
        self.patch(watch_service, "_ENCODED_BYTES", 100_000)
        self.native(commands.delete_range(b"k", b"l"))
        stream = self.open("Watch", {"create_request": {**ALL, "prev_kv": True, "start_revision": 31}})
        self.assertEqual(len(stream.events), 30)
        self.assertEqual([len(stream.events[at].prev_kv.value) for at in (0, -1)], [70_000, 0])
