"""CALLs that read the store, and the limits on how many of them run and what they buffer."""

from typing import Any

from raftkv import errors
from raftkv.config import Limits
from raftkv.kvstore import Store
from raftkv.kvstore.command_checks import CommandLimits
from raftkv.kvstore.commands import EQUAL, TARGET_VERSION, compare, get, grant, in_session, put, transaction
from raftkv.kvstore.page_cache import PAGE_BYTES
from raftkv.protocols.connecting import Unreachable
from raftkv.protocols.framing import MIB, FrameLimits
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.protocols.rpc_port.rpc_calls import MAX_RANGE_ANSWER_BYTES
from raftkv.protocols.rpc_port.rpc_limits import RpcSettings
from raftkv.protocols.rpc_port.rpc_messages import CALL, MAX_STALE_MS
from tests.unit.protocols.rpc_test_case import RpcTestCase


class CallTestCase(RpcTestCase):
    """A server with a real store, and a client."""

    settings = RpcSettings(max_group_bytes=10_000, max_reads=2)

    def setUp(self) -> None:
        super().setUp()
        self.key_value.holds = False
        self.asker = self.client()
        self.done: list[Any] = []

    def begin(self, name: str, **arguments: Any) -> None:
        """Send a request; ``done`` gets the responses in their order of arrival."""
        self.asker.call(name, arguments, self.done.append, changes=False)
        self.network.flush()

    def ask(self, name: str, **arguments: Any) -> Any:
        """Return the response to a call."""
        self.done.clear()
        self.begin(name, **arguments)
        (answer,) = self.done
        return answer

    def fill(self, count: int, value: bytes = b"v") -> None:
        """Set this many keys."""
        self.key_value.apply(*[put(b"k%05d" % number, value) for number in range(count)])


class ReadTests(CallTestCase):
    """Responses."""

    def test_range(self) -> None:
        """The response to a range has records, their total number, the revision, and a token for the rest."""
        self.fill(3)
        answer = self.ask("range", prefix=b"k", limit=2)
        token = answer.pop("continue")
        records = tuple((b"k%05d" % number, (b"v", number + 1, number + 1, 1, 0)) for number in range(3))
        self.assertEqual(answer, {"items": records[:2], "folders": (), "count": 3, "revision": 3})
        self.fill(4, b"w")
        rest = self.ask("range", prefix=b"k", **{"continue": token})
        self.assertEqual((rest["items"], rest["count"], rest["continue"]), (records[2:], 3, None))
        self.assertEqual(self.ask("range", start=b"k00001", count_only=True), {"count": 3, "revision": 7})

    def test_end_of_an_answer(self) -> None:
        """A response ends after 1,000 records or a number of bytes, whatever limit was requested."""
        self.fill(1200)
        for limit in (None, 1100, 2**62):
            answer = self.ask("range", limit=limit)
            self.assertEqual((len(answer["items"]), answer["continue"] is None), (1000, False))
        self.fill(20, b"v" * (MAX_RANGE_ANSWER_BYTES // 4))
        self.assertEqual(len(self.ask("range")["items"]), 4)
        self.assertEqual(len(self.ask("range", keys_only=True)["items"]), 1000)

    def test_consistency(self) -> None:
        """Every read waits for the barrier of its consistency, and fails with it."""
        self.fill(1)
        self.key_value.apply(grant(9000))
        self.key_value.holds = True
        calls: dict[str, dict[str, Any]] = {
            "record": {"key": b"k00000", "revision": 1},
            "range": {},
            "lease": {"lease": self.key_value.store.last_number},
            "leases": {},
        }
        for name, arguments in calls.items():
            for number, consistency in enumerate(("linearizable", "lease", "stale")):
                bound = {"max_stale_ms": 1500} if consistency == "stale" else {}
                self.done.clear()
                for error in (None, errors.NoLeader()):
                    self.begin(name, **arguments, consistency=number, **bound)
                    ((asked, _),) = self.key_value.barriers
                    self.assertEqual((asked, self.key_value.bounds[-1]), (consistency, 1.5 if bound else None))
                    self.key_value.confirm(error)
                    self.network.flush()
                good, bad = self.done
                self.assertIsInstance(good, dict)
                self.assertIsInstance(bad, errors.NoLeader)

    def test_bad_arguments(self) -> None:
        """Invalid arguments are refused before the barrier."""
        wrong: list[tuple[str, dict[str, Any]]] = [
            ("record", {}),
            ("record", {"key": ""}),
            ("record", {"key": b""}),
            ("record", {"key": b"\xff"}),
            ("record", {"key": b"k" * 4097}),
            ("record", {"key": b"k", "revision": 0}),
            ("record", {"key": b"k", "revision": True}),
            ("record", {"key": b"k", "revison": 1}),
            ("record", {"key": b"k", "consistency": 3}),
            ("record", {"key": b"k", "max_stale_ms": 1}),
            ("record", {"key": b"k", "consistency": 2, "max_stale_ms": MAX_STALE_MS + 1}),
            ("range", {"prefix": b"a", "end": b"b"}),
            ("range", {"end": b""}),
            ("range", {"delimiter": b""}),
            ("range", {"start": "a"}),
            ("range", {"limit": 0}),
            ("range", {"limit": -1}),
            ("range", {"limit": 1.0}),
            ("range", {"reverse": 1}),
            ("range", {"continue": b"t"}),
            ("range", {"continue": "t" * 20_000}),
            ("lease", {}),
            ("lease", {"lease": 0}),
            ("lease", {"lease": 1, "limit": 2501}),
            ("leases", {"limit": 0}),
            ("leases", {"continue": "t"}),
        ]
        for name, arguments in wrong:
            with self.subTest(f"{name} {str(arguments)[:40]}"):
                self.assertIsInstance(self.ask(name, **arguments), errors.BadRequest | errors.TooLarge)
        self.assertEqual(self.key_value.bounds, [])
        self.fill(2)
        token = self.ask("range", limit=1)["continue"]
        for other in ({"prefix": b"k"}, {"reverse": True}, {"revision": 1}, {"count_only": True}):
            self.assertIsInstance(self.ask("range", **{"continue": token, **other}), errors.BadRequest)

    def test_node_behind(self) -> None:
        """A node that lags behind the revision of a page asks the leader; if the leader lacks the revision too, the
        read fails."""
        self.fill(3)
        token = self.ask("range", limit=1)["continue"]
        self.key_value.store = Store()
        self.key_value.barriers.clear()
        self.key_value.holds = True
        self.begin("range", **{"continue": token, "consistency": 2})
        self.key_value.confirm()
        ((consistency, _),) = self.key_value.barriers
        self.assertEqual(consistency, "lease")
        self.key_value.confirm()
        self.network.flush()
        self.assertIsInstance(self.done[-1], errors.FutureRevision)

    def test_removed_meanwhile(self) -> None:
        """A range fails if its node may no longer be read between two steps."""
        self.fill(3, bytes(PAGE_BYTES // 2))
        self.key_value.holds = True
        self.begin("range")
        self.key_value.confirm()
        self.network.flush()
        self.key_value.confirm(errors.Removed())
        self.network.flush()
        (error,) = self.done
        self.assertIsInstance(error, errors.Removed)

    def test_bug(self) -> None:
        """A bug in a read is logged, and returned without details as not applied."""
        self.patch(self.key_value, "state", lambda: 1 // 0)
        error = self.ask("leases")
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual((error.remote_code, error.outcome), ("internal", "not_applied"))


class RoomTests(CallTestCase):
    """Limits on running and queued reads."""

    def test_under_way(self) -> None:
        """Only some reads of one connection run at the same time, and the next starts when one has ended."""
        self.key_value.holds = True
        for _ in range(5):
            self.begin("leases")
        for left in (5, 3, 1):
            self.assertEqual(len(self.key_value.barriers), min(left, 2))
            self.key_value.confirm()
            self.network.flush()
        self.assertEqual(len(self.done), 5)

    def test_client_that_does_not_read(self) -> None:
        """B70: no read starts while the client does not read earlier responses."""
        self.fill(1)
        server = self.server_connection()
        server.pauseProducing()  # as a full transport does
        for _ in range(3):
            self.asker.call("range", {}, self.done.append)
        server.handle_message((CALL, 100, "range", {}))
        self.assertEqual((self.key_value.bounds, self.done), ([], []))
        server.resumeProducing()
        self.network.flush()
        self.assertEqual(len(self.key_value.bounds), 4)
        self.assertEqual(len(self.done), 3)

    def test_many_that_wait(self) -> None:
        """The server stops reading from a connection with too many queued reads, until half of them have started."""
        server = self.server_connection()
        self.key_value.holds = True
        for _ in range(self.settings.max_reads + self.settings.max_waiting_reads):
            self.asker.call("leases", {}, self.done.append)
        self.network.flush()
        self.assertTrue(server.reading_paused)
        for _ in range(self.settings.max_waiting_reads // self.settings.max_reads // 2 + 1):
            self.key_value.confirm()
        self.assertFalse(server.reading_paused)
        while self.key_value.barriers:
            self.key_value.confirm()
        self.network.flush()
        self.assertEqual(len(self.done), self.settings.max_reads + self.settings.max_waiting_reads)

    def test_heavy_arguments(self) -> None:
        """Arguments that are too large are refused before the read is queued."""
        self.key_value.holds = True
        for _ in range(5):
            self.begin("leases")
        for arguments, kind in (
            ({"junk": bytes(MIB)}, errors.TooLarge),
            ({"prefix": "k" * MIB}, errors.TooLarge),
            ({"prefix": (1, 2)}, errors.BadRequest),
            ({"prefix": {"a": 1}}, errors.BadRequest),
        ):
            self.assertIsInstance(self.ask("range", **arguments), kind)
        while self.key_value.barriers:
            self.key_value.confirm()

    def test_thousands_at_once(self) -> None:
        """Thousands of queued reads start one after the other, without recursion."""
        server = self.server_connection()
        server.pauseProducing()
        for number in range(3000):
            server.handle_message((CALL, number, "leases", {}))
        self.assertEqual((server._outstanding, self.key_value.bounds), (3000, []))
        server.resumeProducing()
        self.assertEqual((server._outstanding, len(self.key_value.bounds)), (0, 3000))
        server.abort()

    def test_client_gone(self) -> None:
        """B65: if the client disconnects, its running reads are cancelled and its queued ones do not start."""
        self.fill(3, bytes(PAGE_BYTES // 2))
        self.key_value.holds = True
        for _ in range(4):
            self.begin("range")
        self.assertEqual(len(self.key_value.barriers), 2)
        self.network.cut("a:rpc")
        self.key_value.confirm()
        self.network.flush()
        self.assertEqual(self.key_value.barriers, [])
        self.assertEqual([type(answer) for answer in self.done], [Unreachable] * 4)

    def test_results_wait(self) -> None:
        """B70: the results of transactions are packed only as the client reads."""
        reading = transaction([], [get(b"k")])
        for number in range(6):
            self.asker.write([in_session(b"c", number, reading)], self.done.append)
        self.network.flush()
        server = self.server_connection()
        server.pauseProducing()
        result = (0, 1, True, ((5, (b"v" * 5000, 1, 1, 1, 0)),))
        for commands, answer, _ in self.key_value.writes:
            answer([result] * len(commands))
        self.network.flush()
        self.assertEqual((self.done, server._outstanding), ([], 6))
        server.resumeProducing()
        self.network.flush()
        self.assertEqual((self.done, server._outstanding), ([(result,)] * 6, 0))

    def test_result_that_no_message_holds(self) -> None:
        """If the result of a transaction is too large for a message, its outcome is unknown, and the connection stays
        open."""
        reading = in_session(b"c", 0, transaction([], [get(b"k")]))
        self.asker.write([reading], self.done.append)
        self.network.flush()
        ((_, answer, _),) = self.key_value.writes
        answer([(0, 1, True, ((5, (b"v" * 9 * MIB, 1, 1, 1, 0)),))])
        self.network.flush()
        (error,) = self.done
        self.assertIsInstance(error, errors.OutcomeUnknown)
        self.assertTrue(self.asker.is_ready)


class LittleMemoryTests(CallTestCase):
    """A port whose memory for responses has room for one unfinished page."""

    settings = RpcSettings(limits=Limits(max_unread_bytes=8 * MIB))

    def test_unfinished_pages(self) -> None:
        """A page that would wait beside another one ends early, and its token leads to the rest."""
        self.fill(2, bytes(MIB * 3 // 4))
        for _ in range(2):  # the first round leaves nothing counted
            self.done.clear()
            self.key_value.holds = True
            for _ in range(3):  # the first one ends before the others begin
                self.begin("range")
            self.key_value.holds = False
            self.key_value.confirm()
            self.network.flush()
            self.assertEqual([len(page["items"]) for page in self.done], [2, 1, 2])
        rest = self.ask("range", **{"continue": self.done[1]["continue"]})
        self.assertEqual([key for key, _ in rest["items"]], [b"k00001"])

    def test_large_response_counts_at_once(self) -> None:
        """Large responses that are created in one turn count as unread before its end."""
        self.fill(1, bytes(MIB))
        server = self.server_connection()
        self.key_value.holds = True
        self.begin("record", key=b"k00000")
        server.pauseProducing()
        self.key_value.confirm()
        self.assertGreater(self.service._totals.unread.total_bytes, MIB)


class SmallMessageTests(CallTestCase):
    """A port with small messages."""

    settings = RpcSettings(frames=FrameLimits(max_message_bytes=2000))

    def test_answer_that_no_message_holds(self) -> None:
        """A read whose response is too large for a message is refused, and the connection stays open."""
        self.fill(1, b"v" * 3000)
        self.assertIsInstance(self.ask("range"), errors.TooLarge)
        self.assertEqual(self.ask("range", keys_only=True)["count"], 1)


class ScanLimitTests(CallTestCase):
    settings = RpcSettings(rules=CommandRules(CommandLimits(max_transaction_scan_keys=3)))

    def test_refused(self) -> None:
        """A transaction that compares too many keys is refused, alone or with other commands."""
        self.fill(4)
        command = transaction([compare(TARGET_VERSION, EQUAL, b"", 1, end=b"")], [])
        for batch in ([command], [put(b"k", b""), command]):
            self.asker.write(batch, self.done.append)
            self.network.flush()
            self.assertIn("smaller ranges", str(self.done.pop()))
