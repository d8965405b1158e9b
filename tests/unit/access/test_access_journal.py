"""Tests of the audit file, the list of callers, and the log."""

import json
from pathlib import Path

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from raftkv.access import access_journal
from raftkv.access.access_journal import AccessJournal, append_to_file
from raftkv.errors import Forbidden, Unauthenticated
from tests import marks
from tests.support.served_cluster import PASSWORD, ServedClusterTestCase, basic


class JournalTests(ServedClusterTestCase):
    size = 1

    @marks.long
    def test_levels(self) -> None:
        """Each level of the audit file includes the previous one."""
        ann = self.user("ann")
        expected = [("write", "forbidden"), ("read", "forbidden"), ("write", "allowed"), ("read", "allowed")]
        for level, count in (("refusals", 2), ("writes", 3), ("all", 4)):
            self.node.audit.clear()
            self.node.configure(audit_file="audit", audit_level=level)
            for line in ("PUT /v1/kv/b", "GET /v1/kv/b", "PUT /v1/kv/app/a", "GET /v1/kv/app/a"):
                self.ask(line, ann)
            self.advance(2)
            records = [json.loads(line) for line in self.node.audit.splitlines()]
            self.assertEqual([(each["action"], each["result"]) for each in records], expected[:count])
            self.assertEqual((records[0]["user"], records[0]["needs"]), ("ann", [{"right": "write", "key": "b"}]))

    def test_encrypted(self) -> None:
        """An encrypted node logs a refusal without its key, for any observer of the log."""
        ann = self.user("ann")
        self.node.configure(encryption_key_file="keys")
        with capturedLogs() as events:
            self.expect(403, "PUT /v1/kv/planted", ann, body=b"")
        self.assertIn("needs the right write in the namespace default", formatEvent(events[0]))

    @marks.long
    def test_compacted_history(self) -> None:
        """Authors of keys that leave the history stay in the audit file, and changes of the accounts in the trail."""
        ann, bob = self.user("ann"), self.user("bob")
        self.node.configure(audit_file="audit", audit_level="writes")
        self.expect(200, "DELETE /v1/kv/app/none", ann)
        self.expect(200, "PUT /v1/kv/app/a", ann, body=b"")
        for _ in range(20):
            revision = self.expect(200, "PUT /v1/kv/app/b", bob, body=b"")["revision"]
        self.expect(403, "POST /v1/compact", bob, body={"revision": revision})
        self.control("POST /v1/compact", {"revision": revision})
        self.advance(2)
        trail = self.control("GET /v1/audit")
        self.assertEqual(trail["since_revision"], revision)
        self.assertIn(("set_user", "ann"), [(each["action"], each.get("name")) for each in trail["entries"]])
        lines = [json.loads(line) for line in self.node.audit.splitlines()]
        allowed = [(each["user"], each["needs"][0]["key"]) for each in lines[:22]]
        self.assertEqual(allowed, [("ann", "app/none"), ("ann", "app/a"), *[("bob", "app/b")] * 20])

    @marks.long
    def test_size_of_a_line(self) -> None:
        """The line for a large request is shortened, says so, and still has the caller and the first keys."""
        self.node.configure(audit_file="audit")
        puts = [{"op": "put", "key": f"{number}" + "\x01" * 1000, "value": ""} for number in range(100)]
        self.expect(403, "POST /v1/txn", self.user("ann"), body={"success": puts})
        self.advance(2)
        self.assertLessEqual(len(self.node.audit), 16 * 1024)
        line = json.loads(self.node.audit)
        self.assertEqual((line["user"], line["result"], line["truncated"]), ("ann", "forbidden", True))
        self.assertEqual([each["key"][:2] for each in line["needs"][:2]], ["0\x01", "1\x01"])

    @marks.long
    def test_repeated_refusals(self) -> None:
        """The refusals of a caller are counted, and logged once and then as a sum."""
        with capturedLogs() as events:
            for _ in range(20):
                self.expect(401, "GET /v1/kv")
            self.advance(130)
        first, total = (line for line in map(formatEvent, events) if line.startswith("refused"))
        self.assertIn("credentials are missing", first)
        self.assertEqual(total, "refused anonymous at 192.0.2.1 19 more times")
        (caller,) = self.control("GET /v1/auth/callers?user=anonymous")["callers"]
        self.assertEqual((caller["address"], caller["requests"], caller["refused"]), ("192.0.2.1", 20, 20))

    @marks.long
    def test_no_secrets(self) -> None:
        """B71: changes are logged with their author; secrets are not recorded or echoed, even in the wrong place."""
        self.node.configure(audit_file="audit", audit_level="all")
        with capturedLogs() as events:
            header = self.user("ann")
            token = header.split()[-1]
            responses = [
                self.ask("PUT /v1/kv/app/a", header, body=PASSWORD.encode()),
                self.ask("GET /v1/status", basic(PASSWORD, "ann")),
                self.ask(f"GET /v1/status?access_token={token}&password=horse", basic("root")),
                self.ask(f"DELETE /v1/auth/tokens/{token}", basic("root")),
                self.ask("POST /v1/auth/login", body=b"user=ann&password=horse"),
                self.ask("GET /v1/status", header.replace(":", " :")),
                self.ask("GET /v1/status", header.replace(":", "")),
                self.ask("GET /v1/status", header + "\r"),
                *(self.ask(f"GET /v1/auth/{path}", basic("root")) for path in ("callers", "users", "tokens")),
            ]
            self.advance(2)
        self.assertIn("(control socket) at unix set the user ann", map(formatEvent, events))
        for each in (*events, *responses, *self.node.audit.splitlines()):
            for secret in ("horse", token[:20], "argon2"):
                self.assertNotIn(secret, str(each))


class AuditFileTests(SynchronousTestCase):
    @marks.long
    def test_failure_and_rotation(self) -> None:
        """An unwritable file is reported until it can be written; a rotated one is created again, for its owner."""
        path = Path(self.mktemp()) / "audit"
        journal = AccessJournal(append_to_file, lambda: 1.0)
        journal.configure(str(path), "all")
        journal.tick()
        self.assertTrue(journal.has_failed)
        path.parent.mkdir()
        journal.tick()
        self.assertFalse(journal.has_failed)
        path.unlink()
        journal.record(journal.tally("ann", "token", "::1"), "allowed", {"key": "a\nb"})
        journal.tick()
        self.assertEqual((json.loads(path.read_text())["key"], path.stat().st_mode & 0o777), ("a\nb", 0o600))

    def test_stop(self) -> None:
        """A stop waits for the write in progress and for the last records, but only for five seconds in all."""
        for completed in range(3):
            clock, writes = Clock(), [Deferred(), Deferred()]
            journal = AccessJournal(lambda path, data, pending=[*writes]: pending.pop(0), lambda: 1.0)
            journal.configure("audit", "all")
            journal.tick()
            journal.record(journal.tally("ann", "token", "::1"), "allowed", {})
            finished = journal.finish(clock)
            clock.advance(4)
            for write in writes[:completed]:
                self.assertNoResult(finished)
                write.callback(None)
            clock.advance(1)
            self.successResultOf(finished)
            self.assertEqual((journal.has_failed, clock.getDelayedCalls()), (completed < 2, []))


@marks.long
class FloodTests(SynchronousTestCase):
    """What one caller does never removes the records of another."""

    def setUp(self) -> None:
        self.file = bytearray()
        self.journal = AccessJournal(lambda path, data: self.file.extend(data), lambda: 1.0)
        self.journal.configure("audit", "all")

    def test_dropped_lines(self) -> None:
        """If the file does not keep up, only the flood loses lines, even in the name of a user; they are counted."""
        self.patch(access_journal, "_MAX_UNWRITTEN_BYTES", 10_000)
        self.setUp()
        journal = self.journal
        for _ in range(100):
            journal.refused(journal.tally("ann", "password", "::2"), Unauthenticated(), {"key": "k" * 1000})
        self.assertTrue(journal.has_failed)
        for user in ("ann", "bob"):
            journal.record(journal.tally(user, "token", "::1"), "allowed", {"key": user})
        journal.tick()
        *flood, ann, bob, lost = map(json.loads, self.file.splitlines())
        self.assertEqual((ann["key"], bob["key"]), ("ann", "bob"))
        self.assertEqual((lost["user"], lost["result"], lost["dropped"]), ("ann", "unauthenticated", 100 - len(flood)))

    def test_many_addresses(self) -> None:
        """A caller with many addresses hides another user neither in the list of callers nor in the log."""
        self.patch(access_journal, "_MAX_TALLIES", 100)
        journal = self.journal
        journal.tally("ann", "token", "::1").requests += 1
        with capturedLogs() as events:
            for number in range(200):
                tally = journal.tally("anonymous", "anonymous", f"::{number}")
                tally.requests += 1
                journal.refused(tally, Unauthenticated(), {})
            journal.refused(journal.tally("bob", "token", "::1"), Forbidden("no"), {})
        self.assertEqual((len(journal.callers("ann")), len(journal.callers(""))), (1, 99))
        self.assertEqual((len(events), formatEvent(events[-1])), (51, "refused bob at ::1: no"))
