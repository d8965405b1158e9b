"""Bulk work and counters that expire, in every client."""

import gc
import io
import json
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock

from raftkv import errors
from raftkv.client import Counter, Fence, Increment, NativeClient
from tests import marks
from tests.unit.client.flavour_drivers import BlockingDriver, FlavouredTestCase, in_all_flavours
from tests.unit.client.native_cases import AgreementTestCase

ITEMS = {f"k{number:04}": str(number) for number in range(600)}
LINES = [json.dumps({"key": key, "value": value}) for key, value in ITEMS.items()]


@marks.long.only_in("Blocking", "Deferred")
class BulkTests(FlavouredTestCase):
    """The flavours."""

    def test_put_and_get(self) -> None:
        """Results are in the order of the keys, and progress ends with the total."""
        reports: list[tuple[int, int]] = []
        written = self.run_call(lambda: self.client.put_many(ITEMS, progress=lambda *both: reports.append(both)))
        self.assertEqual(reports, [(done, 600) for done in (128, 256, 384, 512, 600)])
        *records, nothing = self.run_call(lambda: self.client.get_many([*ITEMS, "nothing"]))
        self.assertEqual([(record.key, record.text) for record in records], list(ITEMS.items()))
        self.assertEqual([record.mod_revision for record in records], [one.revision for one in written])
        self.assertIsNone(nothing)

    def test_export_and_import(self) -> None:
        """An import restores any keys and values of an export, which shows one revision."""
        items = {**{key: value.encode() for key, value in ITEMS.items()}, 'ä\n"': b"\xff\x00", "empty": b""}
        self.run_call(lambda: self.client.put_many(items))
        reports: list[tuple[int, int]] = []
        export = self.client.export_lines(progress=lambda *both: reports.append(both))
        first = self.next_of(export)
        self.run_call(lambda: self.client.delete_range(all_keys=True))
        file = io.StringIO("".join([first, *self.all_of(export)]))
        self.assertEqual(reports[-1], (602, 602))
        self.assertEqual(self.run_call(lambda: self.client.import_lines(file)), 602)
        self.assertEqual({record.key: record.value for record in self.run_call(self.client.page).records}, items)


class BulkTroubleTests(FlavouredTestCase):
    """Requests that are lost."""

    def test_order_of_one_key(self) -> None:
        """The last value of a key wins and each is written once, although the first request is repeated."""
        self.cluster.plan("lose request")
        self.cluster.plan("lose answer")
        self.run_call(lambda: self.client.put_many([("k", "first"), ("k", "second"), *ITEMS.items(), ("k", "last")]))
        record = self.run_call(lambda: self.client.get_record("k"))
        self.assertEqual((record.text, record.version), ("last", 3))

    def test_page_too_large(self) -> None:
        """If a large page of an export cannot be read, a small one is tried, and no record is skipped."""
        self.run_call(lambda: self.client.put_many({str(number): "" for number in range(20)}))

        def small_pages(request: Any) -> None:
            if int(request.query["limit"]) > 8:
                raise errors.Overloaded

        self.cluster.before["GET /v1/kv"] = small_pages
        self.assertEqual(len(set(self.all_of(self.client.export_lines(timeout=0.9)))), 20)

    def test_closed(self) -> None:
        """Closing the client ends a bulk call."""
        self.cluster.plan("hang")
        call = self.driver.start(lambda: self.client.put_many(ITEMS))
        self.cluster.wait_for(lambda: len(self.cluster.seen) == 5)
        self.run_call(self.client.close)
        self.assertIsInstance(call.exception(10), errors.OutcomeUnknown)


@marks.long
class CallerThreadTests(FlavouredTestCase):
    """The blocking client."""

    driver_class = BlockingDriver

    def test_input_uses_client(self) -> None:
        """The input and the progress function run in the caller's thread, and can use the client."""
        self.client.put_many(ITEMS)
        threads = set()
        copies = (line.replace('"k0', '"copy') for line in self.client.export_lines())
        self.client.import_lines(copies, progress=lambda *_: threads.add(threading.get_ident()))
        self.assertEqual((self.client.count(prefix="copy"), threads), (600, {threading.get_ident()}))


class BothPortsTests(AgreementTestCase):
    """``KVClient`` and ``NativeClient`` against the real servers."""

    def test_export(self) -> None:
        """A line is the record that the HTTP API returns."""

        async def export(client: Any) -> list[str]:
            await client.put_many({"a": b"\xff"}, lease=await client.grant_lease(60))
            return [line async for line in client.export_lines(progress=lambda *_: None)]

        line = '{"key":"a","value_base64":"/w==","create_revision":1,"mod_revision":1,"version":1,"lease":1}\n'
        self.assertEqual(self.both(lambda client: Deferred.fromCoroutine(export(client))), [line])

    def test_progress(self) -> None:
        """Each bulk call reports its progress."""
        reports: list[tuple[int, int | None]] = []
        for client in (self.client, self.http):
            for call, given in ((client.put_many, ITEMS), (client.get_many, ITEMS), (client.import_lines, LINES)):
                reports.clear()
                self.outcome_of(call(given, progress=lambda *both: reports.append(both)))
                self.assertEqual(reports[-1], (600, None if given is LINES else 600))

    def test_fenced_import(self) -> None:
        """An import with a lock writes only while that lock is held."""
        for client in (self.client, self.http):
            self.error_of(client.import_lines(LINES, lock=Fence(name="l", token=1)), errors.LockNotHeld)
        self.assertEqual(self.both(lambda client: client.count()), 0)
        held = self.outcome_of(self.http.request("POST", "/v1/locks/l", {"ttl": 60}))
        self.assertEqual(self.outcome_of(self.http.import_lines(LINES, lock=Fence(name="l", token=held["token"]))), 600)

    def test_edited_file(self) -> None:
        """A byte order mark, empty lines and the line ends of Windows are accepted."""
        text = '\ufeff{"key": "a", "value": "1"}\r\n\r\n {"value":"2","key":"b"}'
        self.assertEqual(self.both(lambda client: client.import_lines(io.BytesIO(text.encode()))), 2)
        self.assertEqual(self.both(lambda client: client.import_lines(text.split("\n"))), 2)

    def test_malformed_line(self) -> None:
        """The error names the line; exactly the lines before it are imported."""
        for line in (
            *("{", "[]", b"\xff", '{"key":"a"}', '{"key":"","value":""}', '{"key":"a","value":1}'),
            *('{"key":"a","value":"","ttl":1}', '{"key":"a","value_base64":"!"}', '{"key":"a","value_base64":1}'),
        ):
            for client in (self.client, self.http):
                error = self.error_of(client.import_lines([*LINES[:130], line, *LINES[130:]]), errors.BadRequest)
                self.assertRegex(str(error), "^line 131[:,]")
        self.assertEqual(self.both(lambda client: client.count()), 130)

    def test_refused_key(self) -> None:
        """If the nodes refuse a key, the error names it."""
        for client in (self.client, self.http):
            call = client.import_lines([LINES[0], json.dumps({"key": "x" * 5000, "value": ""})])
            self.assertIn("key 'xxx", str(self.error_of(call, errors.TooLarge)))

    def test_large_values(self) -> None:
        """Values that exceed one request or response are written and read in several."""
        items = {str(number): str(number) * 900_000 for number in range(5)}
        self.outcome_of(self.http.put_many(items))
        self.assertTrue({record.key: record.text for record in self.outcome_of(self.http.get_many(items))} == items)

    def test_endless_input(self) -> None:
        """An import reads only as far as it can send, and stops when it is cancelled."""
        taken = 0

        def lines() -> Iterator[str]:
            nonlocal taken
            while True:
                taken += 1
                yield f'{{"key":"{taken}","value":""}}'

        self.node.hold = True
        call = self.client.import_lines(lines())
        self.turns()
        call.cancel()
        self.failureResultOf(call, CancelledError)
        self.node.release()
        self.turns()
        self.assertEqual((taken < 3000, self.node.held_commands), (True, 0))

    @marks.long
    def test_abandoned_import(self) -> None:
        """Nothing is logged if the garbage collector ends an import, as at the end of a process."""
        silent: Any = SimpleNamespace(connect=lambda factory: Deferred())
        self.assertNoResult(NativeClient("a:1", reactor=Clock(), connect=lambda address: silent).import_lines(LINES))
        gc.collect()
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_counters(self) -> None:
        """An increment can give a new key a time to live, and can be part of a transaction."""
        self.assertEqual(self.both(lambda client: client.increment("a", ttl=60)), Counter(value=1, revision=1))
        result = self.both(lambda client: client.transaction(success=[Increment("a", 4), Increment("b", ttl=5)]))
        self.assertEqual(result.results, (Counter(value=5, revision=2), Counter(value=1, revision=2)))
        self.assertEqual([record.lease for record in self.both(lambda client: client.get_many(["a", "b"]))], [1, 2])


in_all_flavours(globals(), BulkTests, BulkTroubleTests)
