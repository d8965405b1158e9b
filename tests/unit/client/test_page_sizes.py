"""The sizes of pages that the user has left open, and the decoding of their records."""

import json
from collections.abc import Callable
from dataclasses import FrozenInstanceError
from itertools import pairwise
from typing import Any
from urllib.parse import parse_qsl

from twisted.internet.defer import Deferred

from raftkv import errors
from raftkv.client import Get, Put, Record, UnexpectedAnswer
from raftkv.client.deferred.http_transport import HTTPTransport
from raftkv.client.operations.wire_types import WireRecord
from raftkv.client.sending.http_connections import Connections
from raftkv.kvstore import commands
from raftkv.kvstore.ranges import NEXT_PAGE_SECONDS
from tests import marks
from tests.unit.client.fakes import Sent
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.http_case import ClientTestCase
from tests.unit.client.native_cases import NativeTestCase

NUMBERS = {"create_revision": 1, "mod_revision": 2, "version": 3}
LARGEST = b"x" * 1536 * 1024


async def listed(items: Any) -> list[Any]:
    return [item async for item in items]


class LinkTests(ClientTestCase):
    """A node with a range of values, at the end of a link with a delay and a rate.

    :ivar asked: the time and the limit of each request for a page.
    """

    def setUp(self) -> None:
        super().setUp()
        self.sizes = [0] * 16_000
        self.delay_seconds, self.bytes_per_second = 0.0, float("inf")
        self.asked: list[tuple[float, int]] = []

    @property
    def limits(self) -> list[int]:
        return [limit for _, limit in self.asked]

    def serve(self, sent: Sent) -> None:
        query = dict(parse_qsl(sent.url.partition("?")[2]))
        first, limit = int(query.get("continue", 0)), int(query["limit"])
        sizes = self.sizes[first : first + limit]
        self.asked.append((self.clock.seconds(), limit))
        self.clock.advance(min(self.delay_seconds + sum(sizes) / self.bytes_per_second, 4))
        if not sent.cancelled:
            kvs = [{"key": str(number), "value": "x" * size, **NUMBERS} for number, size in enumerate(sizes, first)]
            token = str(first + limit) if first + limit < len(self.sizes) else None
            sent.answer(200, {"kvs": kvs, "count": len(self.sizes), "continue": token, "revision": 2}, X_Raft_Leader="")

    def result(self, call: Deferred[Any]) -> Any:
        while not call.called:
            self.assertLess(len(self.asked), len(self.treq.sent), "the call waits, but not for a response")
            self.serve(self.treq.sent[len(self.asked)])
        return self.successResultOf(call)

    def read(self, items: Any, seconds_for: Callable[[int], float] = lambda _: 0) -> None:
        """Take all items, and spend some time on each; check that each key comes once and in order."""

        async def loop() -> list[str]:
            keys: list[str] = []
            async for item in items:
                if seconds := seconds_for(len(keys)):
                    self.clock.advance(seconds)
                keys.append(item.key if isinstance(item, Record) else item.split('"')[3] if "{" in item else item)
            return keys

        self.assertEqual(self.result(Deferred.fromCoroutine(loop())), list(map(str, range(len(self.sizes)))))

    def test_range_grows(self) -> None:
        """Pages of small records double, up to 4,000."""
        self.read(self.client.range())
        self.assertEqual(self.limits, [500, 1000, 2000, 4000, 4000, 4000, 4000])

    def test_keys_grow(self) -> None:
        """So do pages of keys."""
        self.sizes = [0] * 7000
        self.read(self.client.keys())
        self.assertEqual(self.limits, [1000, 2000, 4000])

    def test_cache_grows(self) -> None:
        """So do the pages of a cache."""
        self.sizes = [0] * 7000
        cache = self.client.cache("")
        starting = cache.start()
        for _ in range(3):
            self.serve(self.treq.last)
        self.treq.last.refuse(403, "forbidden")  # the ID of the cluster
        self.successResultOf(starting)
        self.assertEqual(self.limits, [1000, 2000, 4000])
        self.assertEqual(len(cache), 7000)

    def test_export_grows(self) -> None:
        """An export begins with a few records."""
        self.sizes = [0] * 100
        self.read(self.client.export_lines())
        self.assertEqual(self.limits, [8, 16, 32, 64])

    def test_bytes(self) -> None:
        """Pages follow the size of the values, down to one record, and grow again by doubling."""
        self.sizes = [1024**2] * 9 + [0] * 15
        self.read(self.client.export_lines())
        self.assertEqual(self.limits, [8, 1, 1, 2, 4, 8])

    def test_bytes_of_keys(self) -> None:
        """Keys count too, which are all that a page of ``keys`` has."""
        call = Deferred.fromCoroutine(listed(self.client.keys()))
        kvs = [{"key": f"{number:02000}", **NUMBERS} for number in range(1000)]
        self.treq.last.answer(200, {"kvs": kvs, "count": 1001, "continue": "next", "revision": 2})
        self.assertIn("limit=1048&", self.treq.last.url)
        self.treq.last.answer(200, {"kvs": kvs[:1], "count": 1001, "continue": None, "revision": 2})
        self.successResultOf(call)

    def test_error_of_proxy(self) -> None:
        """If a proxy refuses a large response, the same call asks for one record."""
        self.sizes = [0] * 3
        for statuses in ([500], [502] * 4 * len(self.addresses), [504] * 4 * len(self.addresses)):
            call = Deferred.fromCoroutine(listed(self.make().range()))
            for status in statuses:
                self.treq.last.answer(status, b"<h1>The response is too large</h1>")
                self.clock.advance(0.5)
            self.assertNoResult(call)
            for _ in range(2):
                self.serve(self.treq.last)
            self.assertEqual(self.limits[-2:], [1, 2])
            self.assertEqual(len(self.successResultOf(call)), 3)

    def test_proxy_with_failed_nodes(self) -> None:
        """No page shrinks before each proxy has failed four times, and none for the 503 of nginx's rate limit."""
        self.sizes = [0] * 3
        for status, times in ((502, 11), (504, 11), (503, 15)):
            call = Deferred.fromCoroutine(listed(self.make().range()))
            for _ in range(times):
                self.treq.last.answer(status, b"<h1>The node is down</h1>")
                self.clock.advance(0.5)
            self.serve(self.treq.last)
            self.assertEqual(self.limits[-1], 500)
            self.successResultOf(call)

    def test_lasting_error_of_proxy(self) -> None:
        """If it refuses one record too, or a page of a given size, the caller gets its error."""
        for page_size, limits in ((None, ["limit=500", "limit=1"]), (700, ["limit=700"])):
            self.treq.sent.clear()
            call = self.client.range(page_size=page_size).__anext__()
            while not call.called:
                self.treq.last.answer(500, b"<h1>Internal error</h1>")
                self.clock.advance(0)
            self.error_of(call, UnexpectedAnswer)
            self.assertEqual([url.partition("?")[2] for url in self.treq.urls], limits)

    def test_failed_proxy_beside_rate_limit(self) -> None:
        """The errors of a failed proxy shrink no page while the call waits for the rate limit of the others."""
        self.sizes = [0] * 3
        call = Deferred.fromCoroutine(listed(self.client.range()))
        for status in (502, 503, 503) * 5:
            self.treq.last.answer(status, b"<h1>Not now</h1>")
            self.clock.advance(0.5)
        self.serve(self.treq.last)
        self.assertEqual(self.limits, [500])
        self.successResultOf(call)

    def test_rate_limit_of_proxy(self) -> None:
        """A proxy that refuses the number of requests gets no further one."""
        call = self.client.range().__anext__()
        self.treq.last.answer(429, b"<h1>Too many requests</h1>")
        self.error_of(call, UnexpectedAnswer)

    def test_refusal_of_node(self) -> None:
        """A node's own error shrinks no page."""
        self.sizes = [0] * 3
        call = Deferred.fromCoroutine(listed(self.client.range()))
        self.treq.last.refuse(503, "no_leader")
        self.clock.advance(0)
        self.serve(self.treq.last)
        self.assertEqual(self.limits, [500])
        self.successResultOf(call)

    def test_given_size(self) -> None:
        """A size that the user gives stays, and so does the default of ``pages``."""
        self.sizes = [0] * 1200
        self.read(self.client.range(page_size=600))
        self.read(self.client.keys(page_size=400))
        self.result(Deferred.fromCoroutine(listed(self.client.pages())))
        self.assertEqual(self.limits, [600] * 2 + [400] * 3 + [500] * 3)

    def test_thin_link(self) -> None:
        """A page grows only if the previous one took at most a tenth of an attempt's limit."""
        self.sizes = [0] * 1500
        for self.delay_seconds, timeout, limits in (
            (0.39, None, [500, 1000]),
            (0.41, None, [500] * 3),
            (0.09, 3, [500, 1000]),
            (0.11, 3, [500] * 3),
        ):
            before = len(self.asked)
            self.read(self.client.range(timeout=timeout))
            self.assertEqual(self.limits[before:], limits)

    def test_no_second_attempt(self) -> None:
        """If the client's limit ends with the first attempt, a late page could not shrink, so no page grows."""
        self.sizes, self.bytes_per_second = [0] * 500 + [1000] * 1000, 200_000
        self.read(self.make(timeout=3).range())
        self.assertEqual(self.limits, [500] * 3)

    def test_short_second_attempt(self) -> None:
        """If less time is left for a second attempt than the first has, a tenth of that counts."""
        self.sizes = [0] * 1500
        for self.delay_seconds, limits in ((0.09, [500, 1000]), (0.11, [500] * 3)):
            before = len(self.asked)
            self.read(self.make(timeout=5).range())
            self.assertEqual(self.limits[before:], limits)

    def test_long_delay(self) -> None:
        """Short pages return to the usual size on any link, since its delay would otherwise count for each few keys."""
        self.sizes, self.delay_seconds = [0] * 6000, 0.5
        self.read(self.client.export_lines())
        self.assertEqual(self.limits[-4:], [512, 1024, 2000, 2000])

    def test_late_page(self) -> None:
        """If large values make a page miss its attempt's limit, the same call asks for one record."""
        self.sizes, self.bytes_per_second = [0] * 500 + [1000] * 1000, 200_000
        self.read(self.client.range())
        self.assertEqual(self.asked[1:3], [(0, 1000), (4, 1)])

    def test_late_page_of_given_size(self) -> None:
        """A given size is repeated after a time-out."""
        self.client.range(page_size=700).__anext__().addErrback(lambda failure: failure.trap(errors.RaftKVError))
        self.clock.advance(4)
        self.assertEqual([url.partition("?")[2] for url in self.treq.urls], ["limit=700"] * 2)

    def stale_limits(self) -> list[str]:
        return [dict(parse_qsl(url.partition("?")[2]))["limit"] for url in self.treq.urls if "stale" in url]

    def test_stale_copy_after_silent_node(self) -> None:
        """A cache asks the next node for a whole page, since ``start_within`` leaves no time for many short ones."""
        self.sizes = [0] * 600
        cache = self.client.cache("", start_within=2)
        starting = cache.start()
        self.clock.pump([1, 0.34])
        self.assertEqual(self.stale_limits(), ["1000"] * 2)
        self.serve(self.treq.last)
        self.successResultOf(starting)
        self.assertEqual(len(cache), 600)

    def test_cache_reads_ahead(self) -> None:
        """A cache asks for one further page before it makes the records of a page, and makes them while it waits."""
        made: list[WireRecord] = []
        to_record = WireRecord.to_record
        self.patch(WireRecord, "to_record", lambda record: made.append(record) or to_record(record))
        starting = self.client.cache("").start()
        self.serve(self.treq.last)
        self.assertIn("continue=1000", second_url := self.treq.last.url)
        self.assertEqual(len(made), 0)
        self.clock.advance(0.001)
        self.assertEqual(len(made), 1000)
        self.assertEqual(self.treq.last.url, second_url)
        self.serve(self.treq.last)
        starting.cancel()
        self.failureResultOf(starting)
        self.assertTrue(self.treq.last.cancelled)
        self.clock.advance(0.001)
        self.assertEqual(len(made), 1000)

    def test_cache_with_a_malformed_page(self) -> None:
        """The start fails for a record without a value, also if that is found during the next request."""
        self.sizes = [0] * 2
        starting = self.client.cache("").start()
        self.treq.last.answer(200, {"kvs": [{"key": "0", **NUMBERS}], "count": 2, "continue": "1", "revision": 2})
        self.clock.advance(0.001)
        self.serve(self.treq.last)
        self.error_of(starting, UnexpectedAnswer)

    def test_stale_copy_does_not_grow(self) -> None:
        """Nor does it leave time to recover from a page that is too long."""
        self.sizes = [0] * 3000
        starting = self.client.cache("", start_within=2).start()
        self.clock.advance(1)
        while not starting.called:
            self.serve(self.treq.last)
        self.assertEqual(self.stale_limits(), ["1000"] * 3)

    def test_stale_copy_has_budget(self) -> None:
        """Its pages are bounded in bytes like any other."""
        self.sizes = [0] * 3
        self.client.cache("", start_within=2).start()
        self.clock.advance(1)
        self.assertIn("stale", self.treq.last.url)
        self.assertEqual(self.treq.last.headers.get("X-Raft-Page-Bytes"), str(2 * 1024**2))
        self.serve(self.treq.last)

    def test_outage(self) -> None:
        """A shorter page does not extend the caller's limit."""
        call = self.client.range().__anext__()
        self.clock.pump([1] * 10)
        self.error_of(call, errors.RequestTimeout)

    def test_slow_reader(self) -> None:
        """A loop that becomes slow within a long page sends its next request while the nodes keep the revision."""
        self.read(self.client.range(), lambda number: 0.1 if 8000 <= number < 10_600 else 0)
        self.assertEqual(self.limits[3], 4000)
        self.assertLess(max(after - before for (before, _), (after, _) in pairwise(self.asked)), NEXT_PAGE_SECONDS)

    def test_slow_reader_fetches_no_more_than_it_takes(self) -> None:
        """Those requests do not fill the memory with the rest of the range."""
        self.sizes = [0] * 11_000
        self.read(self.client.range(), lambda number: 0.001 if number >= 3500 else 0)
        self.assertEqual(self.limits, [500, 1000, 2000, 4000] + [500] * 7)


class DecodingTests(ClientTestCase):
    """A long page has the same results and errors as a short one."""

    plain = ({"key": "a", "value": "ä", **NUMBERS},) * 9

    def page(self, *kvs: object, **options: Any) -> Deferred[Any]:
        call = self.client.page(**options)
        self.treq.last.answer(200, {"kvs": kvs, "count": len(kvs), "continue": None, "revision": 2})
        return call

    def test_records(self) -> None:
        """That includes leases, and binary keys and values."""
        for fields in (
            {"key": "b", "value": "", "lease": 7},
            {"key": "b", "value": "", "lease": None},
            {"key": "b", "value_base64": "/w=="},
            {"key": "\\xff", "key_base64": "/w==", "value": "v"},
        ):
            for keys_only in (False, True):
                special = {**fields, **NUMBERS}
                short = self.successResultOf(self.page(self.plain[0], special, keys_only=keys_only)).records
                long = self.successResultOf(self.page(*self.plain, special, keys_only=keys_only)).records
                self.assertEqual(repr(long[-2:]), repr(short))
                self.assertRaises(FrozenInstanceError, setattr, long[0], "key", "b")

    def test_malformed(self) -> None:
        """The error names the record."""
        changes: Any = {"key": 1}, {"value": []}, {"version": True}, {"lease": "1"}
        changes += {"mod_revision": 1.5}, {"value_base64": "!"}, {"value_base64": []}, {"key_base64": {}}
        for wrong in (None, [], "a", {}, *({**self.plain[0], **change} for change in changes)):
            self.assertIn("kvs[9]", str(self.error_of(self.page(*self.plain, wrong), UnexpectedAnswer)))
        without_value = self.page({"key": "b", **NUMBERS})
        self.assertIn("'b' has no value", str(self.error_of(without_value, UnexpectedAnswer)))


@marks.long
class LargeValueTests(FlavouredTestCase):
    """Values of which two exceed the limit of a response, which is lowered here, after small ones."""

    def setUp(self) -> None:
        super().setUp()
        for transport in (Connections, HTTPTransport):
            defaults = transport.__init__.__kwdefaults__
            self.patch(transport.__init__, "__kwdefaults__", {**defaults, "max_answer_bytes": 3 * 1024**2})
        self.items = {f"a{number}": b"" for number in range(7)} | {f"z{number}": LARGEST for number in range(3)}
        for key, value in self.items.items():
            self.cluster.apply(commands.put(key.encode(), value))
        self.client = self.make()

    def limits(self) -> list[str]:
        return [seen.request.query["limit"] for seen in self.cluster.seen if seen.line == "GET /v1/kv"]

    def test_range(self) -> None:
        """The page that is too large is not repeated."""
        self.assertTrue({record.key: record.value for record in self.all_of(self.client.range())} == self.items)
        self.assertEqual(self.limits(), ["500", "1", "2", "4", "8", "1", "1", "1"])

    def test_cache(self) -> None:
        """A cache starts."""
        cache = self.enter(self.client.cache(""))
        self.assertTrue({key: cache.get_record(key).value for key in cache} == self.items)

    def test_export(self) -> None:
        """An export has all keys."""
        self.assertEqual([json.loads(line)["key"] for line in self.all_of(self.client.export_lines())], [*self.items])

    def test_given_size(self) -> None:
        """A given size fails after one attempt, with the remedy."""
        error = self.fails(errors.RequestTimeout, self.step(self.client.range(page_size=16)))
        self.assertRegex(str(error), "the response is too large.*page_size")
        self.assertEqual(self.limits(), ["16"])

    def test_write(self) -> None:
        """A write whose response is too large is repeated, so that its error says that it was applied."""
        operations = [Put("w", ""), Get("z0"), Get("z1")]
        self.fails(errors.AnswerNotKept, lambda: self.client.transaction(success=operations))


@marks.long
class BudgetTests(FlavouredTestCase):
    """Large values after small ones, which the client cannot foresee."""

    def setUp(self) -> None:
        super().setUp()
        for number, size in enumerate([0] * 8 + [600_000] * 6):
            self.cluster.apply(commands.put(b"%02d" % number, b"x" * size))

    def requests(self) -> int:
        return sum(seen.line == "GET /v1/kv" for seen in self.cluster.seen)

    def test_export(self) -> None:
        """A page ends with the record that reaches 2 MiB."""
        totals: list[int] = []
        self.all_of(self.client.export_lines(progress=lambda done, _: totals.append(done)))
        self.assertEqual(totals, [8, 12, 14])

    def test_range(self) -> None:
        """So does the first page of a range."""
        self.assertEqual([int(record.key) for record in self.all_of(self.client.range())], list(range(14)))
        self.assertEqual(self.requests(), 2)

    def test_cache(self) -> None:
        """So does that of a cache."""
        self.assertEqual(len(self.enter(self.client.cache(""))), 14)
        self.assertEqual(self.requests(), 2)

    def test_given_size(self) -> None:
        """A page whose size the user gives is complete."""
        self.assertEqual(len(self.all_of(self.client.range(page_size=14))), 14)
        self.assertEqual(self.requests(), 1)


class NativeTests(NativeTestCase):
    """The RPC port limits its responses itself."""

    def test_large_values(self) -> None:
        """A range holds one response at a time, so large values cannot fill the memory. A given size stays exact."""
        for number in range(5):
            self.node.write([commands.put(b"%d" % number, LARGEST)], lambda _: None)
        records = self.client.range()
        self.assertEqual(self.run_call(records.__anext__()).key, "0")
        self.node.write([commands.put(b"5", b""), commands.compact(6)], lambda _: None)
        self.error_of(records.__anext__(), errors.Compacted)  # so it had not read on
        self.assertEqual(len(self.run_call(self.client.pages(page_size=4).__anext__()).records), 4)
        self.assertEqual(len(self.run_call(Deferred.fromCoroutine(listed(self.client.range())))), 6)


in_all_flavours(globals(), LargeValueTests, BudgetTests)
