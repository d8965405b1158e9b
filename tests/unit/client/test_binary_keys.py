"""Keys that are not UTF-8, in the clients for HTTP and RPC."""

from raftkv.client import Compare, Delete, Get, Increment, Put, Range
from raftkv.client.recipes.bulk_program import parts_of_lines
from raftkv.errors import BadRequest
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.native_cases import AgreementTestCase

KEYS = (b"a/\x80", "a/é".encode(), b"a/\xfd/1")  # in the order of the store
NAMES = ("a/\udc80", "a/é", "a/\udcfd/1")


class AgreementTests(AgreementTestCase):
    """Both clients give the same results."""

    def test_calls(self):
        """A returned key addresses the same bytes in each kind of call."""
        lease = self.both(lambda client: client.grant_lease(60)).id
        for key in KEYS:
            self.both(lambda client, key=key: client.set(key, "1", lease=lease))
        self.assertEqual(self.both(lambda client: client.lease_info(lease)).keys, NAMES)
        page = self.both(lambda client: client.page(prefix="a/", delimiter="/"))
        self.assertEqual((page.keys, page.folders), (NAMES[:2], ("a/\udcfd/",)))
        self.assertEqual([record.key_bytes for record in page.records], [*KEYS[:2]])
        self.assertEqual(self.both(lambda client: client.page(prefix="a/\udcfd/")).keys, NAMES[2:])
        self.assertEqual(self.both(lambda client: client.increment(NAMES[0])).value, 2)
        steps = [Get(NAMES[0]), Range(start=KEYS[2]), Put(b"\xfe", ""), Increment(b"\xfd"), Delete(KEYS[0])]
        done = self.both(
            lambda client: client.transaction(compare=[Compare(NAMES[0], "value", "=", "2")], success=steps)
        )
        self.assertEqual((done.results[0].key, done.results[1].keys), (NAMES[0], NAMES[2:]))
        self.assertTrue(done.results[4].deleted)


class ProgramTests(FlavouredTestCase):
    """Calls that consist of several requests."""

    def test_bulk_and_cache(self):
        """Bulk calls, exports and caches keep the bytes and the order of keys."""
        client = self.client
        self.run_call(lambda: client.put_many(dict.fromkeys(KEYS, b"1")))
        self.assertEqual([record.key for record in self.run_call(lambda: client.get_many(NAMES))], [*NAMES])
        lines = self.all_of(client.export_lines(prefix="a/"))
        self.assertEqual([key for part in parts_of_lines(lines) for key, _ in part], [*KEYS])
        cache = client.cache("a/")
        self.enter(cache)
        self.assertEqual([record.key for record in cache.snapshot().records()], [*NAMES])
        self.assertEqual(cache[b"\x80"], "1")
        revision = self.run_call(lambda: client.delete(NAMES[0])).revision
        self.run_call(lambda: cache.wait_for(revision))
        self.assertEqual([*cache], ["é", "\udcfd/1"])
        self.leave(cache)
        self.assertRaises(BadRequest, client.cache, b"a/\xc3")


in_all_flavours(globals(), ProgramTests)
