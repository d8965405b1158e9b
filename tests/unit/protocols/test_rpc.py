"""The RPC port: requests and responses, validation, errors, forwarding and limits."""

import random
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from raftkv import errors
from raftkv.errors import RaftKVError
from raftkv.interfaces import IForwarder, IKeyValue
from raftkv.kvstore.command_checks import CommandLimits
from raftkv.kvstore.commands import (
    compare,
    delete,
    expire,
    expire_sessions,
    get,
    in_session,
    keepalive,
    lock,
    put,
    transaction,
)
from raftkv.protocols.connecting import Unreachable
from raftkv.protocols.framing import MIB, FrameLimits, make_unpacker, pack
from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.protocols.rpc_port.rpc_calls import MAX_ARGUMENT_BYTES
from raftkv.protocols.rpc_port.rpc_client import StaleRecords
from raftkv.protocols.rpc_port.rpc_errors import RemoteError, decode_error, encode_error
from raftkv.protocols.rpc_port.rpc_forwarder import RpcForwarder
from raftkv.protocols.rpc_port.rpc_limits import RpcSettings, frame_limits
from raftkv.protocols.rpc_port.rpc_messages import (
    CALL,
    ERROR,
    GET,
    MAX_ITEMS,
    PING,
    RESULT,
    RPC_LIMITS,
    WRITE,
    pack_results,
)
from raftkv.transport.descriptors import ConnectionQuota
from tests.unit.protocols.peer_test_case import RawDialer
from tests.unit.protocols.rpc_test_case import SETTINGS, TIMEOUT, RpcTestCase

from .support import Lines, identity


class RequestTests(RpcTestCase):
    """Requests and their responses."""

    def test_interfaces(self) -> None:
        """The fake store and the forwarder provide their interfaces."""
        verifyObject(IKeyValue, self.key_value)
        verifyObject(IForwarder, self.forwarder)

    def test_write(self) -> None:
        """A write reaches the store unchanged, and its results are returned."""
        done: list[Any] = []
        commands = [put(b"a", b"1"), delete(b"b", 7), in_session(b"c", 5, put(b"d", b"2"))]
        self.client().write(commands, done.append)
        self.network.flush()
        self.assertEqual([(c, f) for c, _, f in self.key_value.writes], [(commands, False)])
        self.key_value.commit()
        self.network.flush()
        self.assertEqual(done, [((0, b"a"), (0, b"b"), (0, b"d"))])

    def test_writes_of_one_read_are_one_call(self) -> None:
        """Separate writes that arrive together become one call of the store, and each gets its own results."""
        done: list[Any] = []
        client = self.client()
        for number in range(5):
            commands = [put(b"%d-%d" % (number, i), b"") for i in range(1 + number % 2)]
            client.write(commands, lambda outcome, number=number: done.append((number, outcome)))
        self.network.flush()
        self.assertEqual([len(commands) for commands, _, _ in self.key_value.writes], [7])
        self.key_value.commit()
        self.network.flush()
        expected = [(n, tuple((0, b"%d-%d" % (n, i)) for i in range(1 + n % 2))) for n in range(5)]
        self.assertEqual(done, expected)

    def test_no_room_for_all_of_them(self) -> None:
        """Writes that were combined and refused because of a full disk are repeated separately, since some may need no
        space."""
        done: list[Any] = []
        client = self.client()
        for key in (b"a", b"b"):
            client.write([put(key, b""), put(key, b"")], lambda outcome: done.append(outcome))
        self.network.flush()
        self.key_value.commit(errors.DiskFull())
        ((first, refuse, _), (second, answer, _)) = self.key_value.writes
        self.assertEqual([[command[2] for command in each] for each in (first, second)], [[b"a", b"a"], [b"b", b"b"]])
        refuse(errors.DiskFull())
        answer([(0, b"b"), (0, b"b")])
        self.network.flush()
        self.assertIsInstance(done[0], errors.DiskFull)
        self.assertEqual(done[1], ((0, b"b"), (0, b"b")))
        self.assertEqual(self.server_connection()._outstanding, 0)

    def test_last_requests(self) -> None:
        """Requests that are added just before sending are in the same write as the earlier ones."""
        client = self.client()
        done: list[Any] = []
        made: list[str] = []

        def make() -> None:
            made.append("once")
            client.write([put(b"b", b"")], done.append)

        client.before_flush(make)
        client.write([put(b"a", b"")], done.append)
        self.assertEqual(made, [])
        self.network.flush()
        self.assertEqual(
            [[command[2] for command in commands] for commands, _, _ in self.key_value.writes], [[b"a", b"b"]]
        )
        self.key_value.commit()
        self.network.flush()
        self.assertEqual((done, made), ([((0, b"a"),), ((0, b"b"),)], ["once"]))

    def test_last_requests_of_a_lost_connection(self) -> None:
        """After the connection is lost, requests that would have been added fail as not sent."""
        client = self.client()
        done: list[Any] = []
        for _ in range(2):
            client.before_flush(lambda: client.write([put(b"a", b"")], done.append))
            client.abort()
            self.network.flush()
        self.assertEqual([type(error) for error in done], [Unreachable, Unreachable])
        self.assertEqual(self.key_value.writes, [])

    def test_answers_that_no_message_holds(self) -> None:
        """If the results of a write are too large for a message, its outcome is unknown, and the connection stays
        open."""
        done: list[Any] = []
        client = self.client()
        client.write([put(b"a", b""), put(b"b", b"")], done.append)
        self.network.flush()
        ((_, answer, _),) = self.key_value.writes
        answer([(0, b"x" * 5 * MIB)] * 2)
        client.write([put(b"c", b"")], done.append)
        self.network.flush()
        self.key_value.writes.pop(0)
        self.key_value.commit()
        self.network.flush()
        self.assertIsInstance(done[0], errors.OutcomeUnknown)
        self.assertEqual(done[1], ((0, b"c"),))

    def test_groups_are_bounded(self) -> None:
        """Writes are combined up to a number of bytes and of commands."""
        client = self.client()
        for _ in range(5):
            client.write([put(b"k", b"x" * 4000)], lambda outcome: None)
        self.network.flush()
        self.assertEqual([len(commands) for commands, _, _ in self.key_value.writes], [2, 2, 1])
        self.key_value.writes.clear()
        for _ in range(3):
            client.write([put(b"k", b"")] * 600, lambda outcome: None)
        self.network.flush()
        self.assertEqual([len(commands) for commands, _, _ in self.key_value.writes], [600, 600, 600])

    def test_answers_of_one_turn_are_one_write(self) -> None:
        """All responses that become ready in one reactor turn are sent in one write."""
        client = self.client()
        for _ in range(10):
            client.write([put(b"k", b"")], lambda outcome: None)
            client.get([b"k"], "stale", lambda outcome: None)
            self.network.flush()
        transport = self.server_connection().transport
        sent: list[bytes] = []
        transport.write = sent.append
        self.key_value.commit()
        self.key_value.confirm()
        self.assertEqual(sent, [])
        self.clock.advance(0)
        self.assertEqual(len(sent), 1)
        client.dataReceived(sent[0])
        self.assertEqual(client.outstanding, 0)

    def test_answers_leave_with_the_turn(self) -> None:
        """Responses that become ready in a turn of the store are sent in one write at its end."""
        client = self.client()
        for _ in range(10):
            client.write([put(b"k", b"")], lambda outcome: None)
            client.get([b"k"], "stale", lambda outcome: None)
            self.network.flush()
        sent: list[bytes] = []
        self.server_connection().transport.write = sent.append
        self.key_value.endings = endings = []
        self.key_value.commit()
        self.key_value.confirm()
        self.assertEqual(sent, [])
        for ending in endings:
            ending()
        self.assertEqual(len(sent), 1)
        client.dataReceived(sent[0])
        self.assertEqual(client.outstanding, 0)

    def test_what_answers_lead_to_leaves_with_them(self) -> None:
        """Requests that callbacks make during a read are sent in one write after it."""
        client = self.client()

        def ask(_: Any) -> None:
            client.write([put(b"k", b"")], lambda outcome: None)

        for _ in range(3):
            client.write([put(b"k", b"")], ask)
        self.network.flush()
        sent: list[bytes] = []
        client.transport.write = sent.append
        self.key_value.commit()
        self.network.flush()
        self.assertEqual((len(sent), client.outstanding), (1, 3))

    def test_packed_results(self) -> None:
        """Results of every kind that are packed together are read like results that are packed separately."""
        results = [(0, 0), (0, 7), (0, 2**63 - 1), (0, 7, True), (1, 7), (2,), (0, b"x"), (0, 2**32)]
        ids = [(number * 2**60, 1) for number in range(len(results))]
        unpacker = make_unpacker(FrameLimits())
        unpacker.feed(pack_results(ids, results))
        wanted: list[Any] = []
        for (request_id, _), result in zip(ids, results, strict=True):
            wanted += [(RESULT, request_id, (result,)), 10]
        self.assertEqual(list(unpacker), wanted[:-1])

    def test_answered_at_once(self) -> None:
        """Responses that need no waiting are sent in one write after the read."""
        client = self.client()
        sent: list[bytes] = []
        server = self.server_connection()
        server.transport.write = sent.append
        self.key_value.barrier = lambda consistency, done, **_: done(None)  # type: ignore[method-assign]
        for _ in range(5):
            client.get([b"k"], "stale", lambda outcome: None)
            client.get([b"k"], "lease", lambda outcome: None)
        self.network.flush()
        self.assertEqual(len(sent), 1)
        client.dataReceived(sent[0])
        self.assertEqual(client.outstanding, 0)

    def test_get(self) -> None:
        """All GETs with the same consistency share a barrier."""
        self.key_value.apply(put(b"a", b"v"))
        done: list[Any] = []
        client = self.client()
        client.get([b"a"], "linearizable", done.append)
        client.get([b"b", b"a"], "linearizable", done.append)
        client.get([b"b"], "stale", done.append)
        client.get([b"b"], "lease", done.append)
        self.network.flush()
        self.assertEqual([name for name, _ in self.key_value.barriers], ["linearizable", "stale", "lease"])
        self.key_value.confirm()
        self.network.flush()
        record = (b"v", 1, 1, 1, 0)
        self.assertEqual(done, [(record,), (None, record), (None,), (None,)])

    def test_get_within_a_bound(self) -> None:
        """Stale reads with the same maximum age share a barrier."""
        done: list[Any] = []
        client = self.client()
        for bound in (0.25, None, 0.25, 1.0):
            client.get([b"b"], "stale", done.append, max_stale_seconds=bound)
        self.network.flush()
        self.assertEqual([name for name, _ in self.key_value.barriers], ["stale"] * 3)
        self.assertEqual(self.key_value.bounds, [0.25, None, 1.0])
        self.key_value.confirm()
        self.network.flush()
        self.assertEqual(done, [(None,)] * 4)

    def test_stale_answers_tell_the_age(self) -> None:
        """The response to a stale read has the maximum age of the state, rounded up; other responses do not."""
        done: list[Any] = []
        client = self.client()
        for age in (1.2341, None):
            self.key_value.age = age
            for keys in ([b"a"], [b"a", b"b"]):
                client.get(keys, "stale", done.append)
            client.get([b"a"], "lease", done.append)
            self.network.flush()
            self.key_value.confirm()
            self.network.flush()
        ages = [answer.staleness if isinstance(answer, StaleRecords) else "untold" for answer in done]
        self.assertEqual(ages, [1.235, 1.235, "untold", None, None, "untold"])

    def test_errors_of_the_store(self) -> None:
        """An error of the store is returned for each affected request, with its class, outcome and fields."""
        done: list[Any] = []
        client = self.client()
        client.write([put(b"a", b"")], done.append)
        client.write([put(b"b", b"")], done.append)
        client.get([b"a"], "linearizable", done.append)
        self.network.flush()
        self.key_value.commit(errors.OutcomeUnknown())
        self.key_value.confirm(errors.NotLeader("n2", 7))
        self.network.flush()
        self.assertEqual([type(error).__name__ for error in done], ["OutcomeUnknown"] * 2 + ["NotLeader"])
        self.assertEqual((done[2].leader_hint, done[2].term, done[0].outcome), ("n2", 7, "unknown"))

    def test_calls(self) -> None:
        """A call returns a value, now or later, or an error; a bug in it is logged, and returned without details."""
        later: Deferred[Any] = Deferred()

        def conflict(_: Any) -> None:
            raise errors.Conflict("one is under way")

        def bug(_: Any) -> None:
            raise ZeroDivisionError

        self.calls.update(
            now=lambda arguments: {"got": dict(arguments)},
            later=lambda _: later,
            conflict=conflict,
            bug=bug,
            unpackable=lambda _: object(),
        )
        done: list[Any] = []
        client = self.client(Purpose.NODE)
        for name in ("now", "later", "conflict", "bug", "unpackable", "missing"):
            client.call(name, {"x": [1]}, lambda outcome, name=name: done.append((name, outcome)))
        client.ping(lambda outcome: done.append(("ping", outcome)))
        self.network.flush()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)
        answers = dict(done)
        self.assertEqual(answers.pop("now"), {"got": {"x": (1,)}})
        self.assertIsNone(answers.pop("ping"))
        self.assertEqual(
            {name: type(error) for name, error in answers.items()},
            {"conflict": errors.Conflict, "bug": RemoteError, "unpackable": RemoteError, "missing": errors.NotFound},
        )
        self.assertEqual(answers["bug"].outcome, "unknown")
        later.callback([1, 2])
        self.network.flush()
        self.assertEqual(done[-1], ("later", (1, 2)))


class ValidationTests(RpcTestCase):
    """Validation: a malformed command in the log would stop every node."""

    def test_bad_key_among_reads(self) -> None:
        """Of the reads that arrive together, only one with a malformed key fails."""
        client, answers = self.client(), {}
        for key in (b"a", b"\xff", b"b"):
            client.get([key], "linearizable", partial(answers.__setitem__, key))
        self.network.flush()
        self.key_value.confirm()
        self.network.flush()
        self.assertIsInstance(answers.pop(b"\xff"), errors.BadRequest)
        self.assertEqual(answers, {b"a": (None,), b"b": (None,)})

    def test_bad_commands(self) -> None:
        """Every malformed command gets an error that names the problem, and the connection stays open."""
        session = in_session(b"c", 0, put(b"k", b"v"))
        bad: list[tuple[Any, str]] = [
            ((), "malformed"),
            ((99, 0, b"k", b"v"), "malformed"),
            ((True, 0, b"k", b"v"), "malformed"),
            ((1, False, b"k", b"v"), "namespace"),
            ((1, 0.0, b"k", b"v"), "namespace"),
            ((1, 1, b"k", b"v"), "namespace"),
            ((1, 0, "k", b"v"), "key"),
            ((1, 0, b"k", "v"), "value"),
            ((1, 0, b"k"), "malformed"),
            ((1, 0, b"k", b"v", 0, 0, 0), "ttl"),
            ((1, 0, b"k", b"v", None), "expect"),
            ((1, 0, b"k", b"v", True), "expect"),
            ((1, 0, b"", b"v"), "key"),
            ((1, 0, b"\xff", b"v"), "0xFF"),
            ((1, 0, b"k" * 17, b"v"), "17 bytes"),
            ((1, 0, b"k", b"v" * 5001), "5001 bytes"),
            ((1, 0, b"k", b"v", -3), "expect"),
            ((1, 0, b"k", b"v", 2**63), "expect"),
            ((2, 0, b"k", b"v"), "expect"),
            ((2, 0, b""), "key"),
            ((2, 0, b"k", -3), "expect"),
            ((2, 0), "malformed"),
            (expire_sessions(5), "clients may not"),
            (expire(5), "clients may not"),
            ((3, b"", *session[2:]), "client id"),
            ((3, b"c" * 9, *session[2:]), "client id"),
            ((3, "c", *session[2:]), "malformed"),
            ((*session[:2], -1, *session[3:]), "sequence"),
            ((*session[:2], 2**63, *session[3:]), "sequence"),
            ((*session[:2], True, *session[3:]), "malformed"),
            ((*session[:3], b"short", session[4]), "fingerprint"),
            ((*session[:4], session), "malformed"),
            ((*session[:4], expire_sessions(5)), "malformed"),
            ((*session[:4], (1, 0, b"", b"v")), "key"),
            ((*session[:4], ()), "malformed"),
            *[((12, 0, lease), "lease") for lease in (0, True, 1.0, 2**63)],
            *[((12, namespace, 1), "namespace") for namespace in (1, False)],
            ((12.0, 0, 1), "malformed"),
            (5, "array"),
            (None, "array"),
        ]
        for before in ((put(b"k", b"v"),), ()):
            dialer = self.raw(*[(WRITE, number, (*before, command), 0) for number, (command, _) in enumerate(bad)])
            answers = dialer.messages[1:]
            self.assertEqual(len(answers), len(bad))
            for (command, word), answer in zip(bad, answers, strict=True):
                self.assertEqual(answer[0], ERROR)
                self.assertIn(answer[2], ("bad_request", "too_large"))
                self.assertIn(word, answer[3], command)
                self.assertEqual(answer[4], "not_applied")
            self.assertFalse(dialer.lost)
        self.assertEqual(self.key_value.writes, [])

    def test_good_commands(self) -> None:
        """Every valid command is accepted, up to the exact limits."""
        good = [
            put(b"k" * 16, b"v" * 5000),
            put("ключ".encode(), b""),
            put(b"k", b"v", 0),
            put(b"k", b"v", -2),
            put(b"k", b"v", 2**63 - 1),
            delete(b"k"),
            delete(b"k", 4),
            in_session(b"c" * 8, 2**63 - 1, delete(b"k")),
            in_session(b"c", 1, transaction([compare(3, 0, b"k", 0)], [put(b"k", b"v")], [get(b"k")])),
            lock(b"l", ttl_ms=1000),
        ]
        self.raw((WRITE, 0, tuple(good), 0))
        self.assertEqual(self.key_value.writes[0][0], good)

    def test_bad_requests(self) -> None:
        """Requests with invalid numbers or keys in a valid frame get an error."""
        many = tuple(put(b"k", b"") for _ in range(MAX_ITEMS))
        requests = [
            (WRITE, 0, (), 0),
            (WRITE, 0, many[:1], 2),
            (WRITE, 0, many[:1], -1),
            (GET, 0, (), 0),
            (GET, 0, (b"",), 0),
            (GET, 0, ("k",), 0),
            (GET, 0, (b"k" * 17,), 0),
            (GET, 0, (b"k",), 3),
            (GET, 0, (b"k",), -1),
            (GET, 0, (b"k",), 0, 1000),
            (GET, 0, (b"k",), 1, 1000),
            (GET, 0, (b"k",), 2, -1),
            (GET, 0, (b"k",), 2, 2**60),
            (GET, 0, (), 2, 1000),
        ]
        dialer = self.raw(*requests)
        self.assertEqual([answer[0] for answer in dialer.messages[1:]], [ERROR] * len(requests))
        self.assertEqual((self.key_value.writes, self.key_value.barriers), ([], []))

    def test_bad_frames(self) -> None:
        """A frame that is not a request closes the connection, with one log line."""
        for frame in (
            None,
            5,
            (),
            (WRITE,),
            (True, 0),
            (PING, -1),
            (PING, 2**63),
            (PING, True),
            (PING, 0, 0),
            (99, 0),
            (RESULT, 0, None),
            (WRITE, 0, {}, 0),
            (WRITE, 0, (put(b"k", b""),), False),
            (GET, 0, (b"k",), True),
            (4, 0, b"leader", {}),
            (4, 0, "leader", ()),
        ):
            self.lines.events.clear()
            self.assertTrue(self.raw(frame).lost, frame)
            self.assertEqual(len(self.lines.events), 1, frame)
            self.service._warnings.written.clear()

    def test_garbage(self) -> None:
        """B72: random bytes and pickled data after the handshake do not reach the store."""
        for seed in range(60):
            dialer = self.raw()
            dialer.transport.write(random.Random(seed).randbytes(400) if seed else b"\x80\x04cos\nsystem\n(S'x'\ntR.")
            self.network.flush()
            self.network.advance(SETTINGS.frames.partial_message_seconds, step=1)
            self.assertTrue(dialer.lost, seed)
        self.assertEqual((self.key_value.writes, self.key_value.barriers), ([], []))

    def test_only_nodes_forward(self) -> None:
        """B64: a write that a node forwards is marked, so that it is not forwarded again; clients may not mark a
        write."""
        write = (WRITE, 0, (put(b"k", b""), expire_sessions(3)), 1)
        self.raw(write, purpose=Purpose.NODE)
        self.assertEqual([forwarded for _, _, forwarded in self.key_value.writes], [True])
        dialer = self.raw((WRITE, 0, (put(b"k", b""),), 1))
        self.assertEqual(dialer.messages[1][2], "bad_request")
        self.assertEqual(len(self.key_value.writes), 1)

    def test_only_nodes_call(self) -> None:
        """Calls between nodes are refused to a client before their arguments are checked."""
        asked: list[tuple[str, Any]] = []
        for name in ("compare_state", "lend_state", "log_entries", "change_members", "leader", "join"):
            self.calls[name] = lambda found, name=name: asked.append((name, found))
        for purpose, allowed in ((Purpose.CLIENT, {"leader", "join"}), (Purpose.NODE, set(self.calls))):
            done: dict[str, Any] = {}
            asked.clear()
            client = self.client(purpose)
            for name in self.calls:
                client.call(name, {}, partial(done.__setitem__, name))
            self.network.flush()
            self.assertEqual({name for name, _ in asked}, allowed)
            self.assertEqual({name for name, answer in done.items() if answer is None}, allowed)
            refused = [answer for name, answer in done.items() if name not in allowed]
            self.assertEqual(
                {(type(answer), answer.outcome) for answer in refused} - {(errors.Forbidden, "not_applied")}, set()
            )

    def test_weight_of_arguments(self) -> None:
        """Arguments that are too large are refused before the call, however they are nested."""
        asked: list[Any] = []
        self.calls["leader"] = asked.append
        deep: Any = b"x" * MAX_ARGUMENT_BYTES
        for _ in range(500):  # as deep as every msgpack packs
            deep = (deep,)
        heavy = (
            {"x": b"x" * MAX_ARGUMENT_BYTES},
            {"x": ({"y": "x" * MAX_ARGUMENT_BYTES},)},
            {"x": {"k" * MAX_ARGUMENT_BYTES: 0}},
            {"x": ((0,) * 500,) * 100},
            {"x": deep},
        )
        dialer = self.raw(
            *[(CALL, number, "leader", found) for number, found in enumerate(heavy)], (CALL, 9, "leader", {"x": ((),)})
        )
        self.assertEqual([answer[2] for answer in dialer.messages[1:-1]], ["too_large"] * len(heavy))
        self.assertEqual((dialer.messages[-1], asked), ((RESULT, 9, None), [{"x": ((),)}]))

    def test_foreign_cluster(self) -> None:
        """A client that requires another cluster is refused; one without a cluster id is accepted."""
        foreign = RawDialer(
            self.clock, encode_hello(Hello(identity=client_identity("other"), purpose=Purpose.CLIENT)), (PING, 1)
        )
        self.connect(foreign)
        self.assertTrue(foreign.lost)
        self.assertIn("cluster", foreign.messages[0][1])
        self.assertEqual(self.raw((PING, 1)).messages[1], (RESULT, 1, None))


class LimitTests(RpcTestCase):
    """The limits of one connection."""

    def test_outstanding(self) -> None:
        """B70: the server stops reading from a connection with too many pending requests, until half of them have a
        response."""
        client = self.client()
        server = self.server_connection()
        for _ in range(100):
            client.write([put(b"k", b"")], lambda outcome: None)
        self.network.flush()
        self.assertTrue(server.reading_paused)
        writes, self.key_value.writes = self.key_value.writes, []
        for commands, done, _ in writes:
            done([(0,)] * len(commands))
        self.assertFalse(server.reading_paused)

    def test_client_that_does_not_read(self) -> None:
        """B70: while a client does not read, its requests are not read, and its large responses are not created."""
        self.key_value.apply(put(b"a", b"v" * 5000))
        client = self.client()
        done: list[Any] = []
        for _ in range(90):
            client.get([b"a"], "stale", done.append)
        self.network.flush()
        server = self.server_connection()
        server.pauseProducing()  # as a full transport does
        self.assertTrue(server.reading_paused)
        self.key_value.confirm()
        self.network.flush()
        self.assertEqual(done, [])
        server.resumeProducing()
        self.key_value.confirm()
        self.network.flush()
        self.assertEqual(len(done), 90)
        self.assertFalse(server.reading_paused)

    def test_state_that_was_given_up_meanwhile(self) -> None:
        """A read that is deferred because the client does not read is refused if the state was discarded after its
        barrier."""
        self.key_value.apply(put(b"a", b"v"))
        client = self.client()
        done: list[Any] = []
        client.get([b"a", b"b"], "linearizable", done.append)
        client.get([b"a"], "linearizable", done.append)
        self.network.flush()
        server = self.server_connection()
        server.pauseProducing()  # as a full transport does
        self.key_value.confirm()
        server.resumeProducing()
        self.network.flush()
        self.assertEqual(done, [])
        self.assertEqual([consistency for consistency, _ in self.key_value.barriers], ["stale"])
        self.key_value.confirm(errors.Fenced())
        self.network.flush()
        self.assertEqual([type(answer) for answer in done], [errors.Fenced] * 2)
        self.assertEqual(server._outstanding, 0)

    def test_large_answers(self) -> None:
        """A GET whose values exceed the limit of a response is refused."""
        self.key_value.apply(put(b"a", b"v" * 5000))
        done: list[Any] = []
        self.client().get([b"a"] * 5, "stale", done.append)
        self.network.flush()
        self.key_value.confirm()
        self.network.flush()
        self.assertIsInstance(done[0], errors.TooLarge)

    def test_connections(self) -> None:
        """B70: a client above the limit is refused with the reason; other nodes are accepted, since their clients
        depend on them."""
        clients = [self.client() for _ in range(SETTINGS.limits.max_connections)]
        refused = self.raw()
        self.network.flush()
        self.assertIn("5 connections are open (limits.maxConnections)", str(refused.messages))
        self.client(Purpose.NODE)
        clients[0].close()
        self.network.flush()
        self.client()

    def test_exhausted_memory(self) -> None:
        """A node without memory for more connections refuses clients with the reason, and accepts some nodes."""
        self.service._quota.open_count = 2000
        self.service._totals.account.is_exhausted = True
        self.assertIn("limits.maxMemoryBytes", str(self.raw().messages))
        self.network.flush()
        for _ in range(64):
            self.client(Purpose.NODE)
        self.failureResultOf(self.network.client("a:rpc").connect(None))

    def test_descriptors(self) -> None:
        """At the limit of open files clients are refused first, and then also nodes."""
        quota = ConnectionQuota(4)  # one of them spare
        self.service._quota = self.service._totals._quota = quota
        nodes = [self.client(Purpose.NODE) for _ in range(3)]
        self.assertIn("open files", str(self.raw().messages))
        self.network.flush()
        nodes.append(self.client(Purpose.NODE))
        self.failureResultOf(self.network.client("a:rpc").connect(None))
        for node in nodes:
            node.close()
        self.network.flush()
        self.assertEqual(quota.open_count, 0)

    def test_stop(self) -> None:
        """A stopping server refuses new requests as not applied, responds to pending ones, and closes a little later,
        since a request on a closed connection has an unknown outcome."""
        done: list[Any] = []
        client = self.client()
        client.write([put(b"k", b"")], done.append)
        self.network.flush()
        stopped = self.service.stopService()
        client.write([put(b"l", b"")], done.append)
        self.network.flush()
        self.assertIsInstance(done[0], errors.ShuttingDown)
        self.assertNoResult(stopped)
        self.key_value.commit()
        self.network.flush()
        self.assertEqual(done[1], ((0, b"k"),))
        self.assertNoResult(stopped)
        client.write([put(b"m", b"")], done.append)
        self.network.flush()
        self.assertIsInstance(done[2], errors.ShuttingDown)
        self.network.advance(SETTINGS.farewell_seconds + 0.01)
        self.successResultOf(stopped)
        self.service.startService()
        self.client()

    def test_stop_does_not_wait_for_ever(self) -> None:
        """A stopping server aborts connections whose requests take too long."""
        self.client().write([put(b"k", b"")], lambda outcome: None)
        self.network.flush()
        stopped = self.service.stopService()
        self.network.advance(SETTINGS.limits.request_timeout_seconds + 0.1)
        self.successResultOf(stopped)


class ConnectionTests(RpcTestCase):
    """The client's side of a connection."""

    def test_lost_connection(self) -> None:
        """If the connection is lost, a sent write has an unknown outcome; a read or an unsent write was not applied."""
        done: list[Any] = []
        client = self.client()
        client.write([put(b"k", b"")], done.append)
        client.get([b"k"], "stale", done.append)
        self.network.flush()
        client.write([put(b"l", b"")], done.append)
        client.connectionLost()
        self.assertEqual([type(error) for error in done], [errors.OutcomeUnknown, Unreachable, Unreachable])
        self.assertEqual([error.outcome for error in done], ["unknown", "not_applied", "not_applied"])
        client.write([put(b"m", b"")], done.append)
        self.assertIsInstance(done[3], Unreachable)

    def test_timeouts(self) -> None:
        """Each request without a response fails after the time limit; a later response is ignored."""
        done: list[Any] = []
        client = self.client()
        client.write([put(b"k", b"")], done.append)
        self.network.advance(3)
        client.ping(lambda outcome: None)
        client.get([b"k"], "stale", done.append)
        self.network.advance(TIMEOUT - 3 - 0.1)
        self.assertEqual(done, [])
        self.network.advance(0.2)
        self.assertEqual([(type(error), error.outcome) for error in done], [(errors.WriteTimeout, "unknown")])
        self.network.advance(3)
        self.assertEqual((len(done), done[1].outcome, client.outstanding), (2, "not_applied", 0))
        self.key_value.commit()
        self.network.flush()
        self.assertEqual((len(done), client.closing), (2, False))

    def test_silent_server(self) -> None:
        """A connection is aborted if nothing was received since a request that has timed out."""
        client = self.client()
        client.write([put(b"k", b"")], lambda outcome: None)
        self.network.advance(TIMEOUT + 0.1)
        self.assertTrue(client.closing)

    def test_answers_that_make_no_sense(self) -> None:
        """Malformed or unexpected responses close the connection, and each request ends once."""
        for answer in (
            (RESULT, 5, ()),
            (RESULT, True, ((0,),)),
            (RESULT, 0, ()),
            (RESULT, 0, ((0,), (0,))),
            (RESULT, 0, None),
            (77, 0, ((0,),)),
            (ERROR, 0, "c", "m"),
            (ERROR, 0, "c", "m", "perhaps", {}),
            None,
        ):
            done: list[Any] = []
            client = self.client()
            client.write([put(b"k", b"")], done.append)
            self.clock.advance(0)
            client.dataReceived(pack(answer) + b"\n")
            client.connectionLost()
            self.network.flush()
            self.assertTrue(client.closing, answer)
            self.assertEqual([error.outcome for error in done], ["unknown"], answer)
            for connection in list(self.service._port.connections):
                connection.abort()
            self.network.flush()

    def test_too_many_items(self) -> None:
        """Requests with too many items fail at once."""
        done: list[Any] = []
        client = self.client()
        client.write([put(b"k", b"")] * (MAX_ITEMS + 1), done.append)
        client.get([b"k"] * (MAX_ITEMS + 1), "stale", done.append)
        self.assertEqual([type(error) for error in done], [errors.TooLarge] * 2)


class ForwarderTests(RpcTestCase):
    """Requests from node to node."""

    def test_forward(self) -> None:
        """B64: forwarded writes share one connection, and are marked so that they are not forwarded again."""
        done: list[Any] = []
        for key in (b"a", b"b"):
            self.forwarder.write("a:rpc", [put(key, b"")], done.append)
        self.network.flush()
        self.assertEqual([forwarded for _, _, forwarded in self.key_value.writes], [True, True])
        self.key_value.commit()
        self.network.flush()
        self.assertEqual(done, [((0, b"a"),), ((0, b"b"),)])
        self.assertEqual(self.network.attempts, ["a:rpc"])

    def test_refused_node(self) -> None:
        """If the leader refuses this node, as after its removal, the client may repeat its write at another one."""
        done: list[Any] = []
        self.forwarder.write("a:rpc", [put(b"a", b"")], done.append)
        self.network.flush()
        self.key_value.commit(errors.Forbidden("only over TLS"))
        with capturedLogs() as events:
            self.network.flush()
        self.assertEqual((done[0].code, done[0].outcome), ("no_leader", "not_applied"))
        self.assertIn("only over TLS", events[-1]["reason"])

    def test_keepalives_stay_separate(self) -> None:
        """The leader can answer a forwarded keepalive while that of an ended lease waits for a long command."""
        done: list[Any] = []
        for lease in (1, 2):
            self.forwarder.write("a:rpc", [keepalive(lease)], done.append)
        self.network.flush()
        self.assertEqual([list(each[0]) for each in self.key_value.writes], [[keepalive(1)], [keepalive(2)]])
        self.key_value.writes[1][1]([(0, 2000)])
        self.network.flush()
        self.assertEqual(done, [((0, 2000),)])

    def test_many_commands(self) -> None:
        """A write with too many commands for one request is sent in parts, and has one result."""
        done: list[Any] = []
        self.forwarder.write("a:rpc", [put(b"%d" % i, b"") for i in range(2500)], done.append)
        self.network.flush()
        self.key_value.commit()
        self.network.flush()
        self.assertEqual(done, [[(0, b"%d" % i) for i in range(2500)]])
        self.forwarder.write("a:rpc", [put(b"%d" % i, b"") for i in range(2500)], done.append)
        self.network.flush()
        (_, last, _) = self.key_value.writes.pop()
        last(errors.ProposalDropped())
        self.key_value.commit()
        self.network.flush()
        self.assertEqual((type(done[1]), done[1].outcome), (errors.ProposalDropped, "unknown"))

    def test_nobody_there(self) -> None:
        """A request that could not be sent fails with NoLeader, not applied; the next one dials again."""
        done: list[Any] = []
        self.forwarder.write("z:rpc", [put(b"k", b"")], done.append)
        self.assertIsInstance(done[0], errors.NoLeader)
        self.assertEqual((done[0].outcome, done[0].code), ("not_applied", "no_leader"))
        self.forwarder.write("z:rpc", [put(b"k", b"")], done.append)
        self.assertEqual(self.network.attempts, ["z:rpc"] * 2)
        failure = self.failureResultOf(self.forwarder.call("z:rpc", "cluster", {}))
        self.assertIsInstance(failure.value, errors.NoLeader)

    def test_prepared(self) -> None:
        """A connection can be opened before the first request, and reports why an address cannot be
        reached."""
        for address in ("a:rpc", "z:rpc", "z:rpc"):
            self.forwarder.prepare(address)
            self.network.flush()
        self.assertEqual(self.forwarder.problem("a:rpc"), "")
        self.assertIn("z:rpc: ", self.forwarder.problem("z:rpc"))
        self.forwarder.write("a:rpc", [put(b"k", b"")], lambda outcome: None)
        self.assertEqual(self.network.attempts.count("a:rpc"), 1)
        self.network.aliases["z:rpc"] = "a:rpc"
        self.forwarder.prepare("z:rpc")
        self.network.flush()
        self.assertEqual(self.forwarder.problem("z:rpc"), "")
        self.network.cut("z:rpc")
        self.assertEqual(self.forwarder.problem("z:rpc"), "")  # it may be back at once

    def test_nonsense_for_an_address(self) -> None:
        """A request to an invalid address fails as not sent."""
        done: list[Any] = []
        self.forwarder.write("nonsense", [put(b"k", b"")], done.append)
        self.assertIsInstance(done[0], errors.NoLeader)
        self.assertEqual(done[0].outcome, "not_applied")

    def test_break_after_sending(self) -> None:
        """If the connection is lost after sending, the outcome is unknown; the next request opens a new one."""
        done: list[Any] = []
        self.forwarder.write("a:rpc", [put(b"k", b"")], done.append)
        self.network.flush()
        self.network.cut("a:rpc")
        self.assertIsInstance(done[0], errors.OutcomeUnknown)
        self.forwarder.write("a:rpc", [put(b"l", b"")], done.append)
        self.network.flush()
        self.key_value.commit()
        self.network.flush()
        self.assertEqual(done[1], ((0, b"l"),))

    def test_call(self) -> None:
        """A call returns its value, or fails with the other node's error."""
        self.calls["cluster"] = lambda _: {"members": []}
        answer = self.forwarder.call("a:rpc", "cluster", {})
        missing = self.forwarder.call("a:rpc", "missing", {})
        self.network.flush()
        self.assertEqual(self.successResultOf(answer), {"members": ()})
        self.assertIsInstance(self.failureResultOf(missing).value, errors.NotFound)

    def test_foreign_node(self) -> None:
        """A request to an address that now belongs to another cluster fails as unreachable, with the reason."""
        done: list[Any] = []
        other = RpcForwarder(
            identity=identity("f", "other"), connect=self.network.client, clock=self.clock, request_timeout_seconds=5
        )
        lines = Lines()
        other._warnings._log = lines.logger
        other.write("a:rpc", [put(b"k", b"")], done.append)
        self.network.flush()
        self.assertIsInstance(done[0], Unreachable)
        self.assertIn("cluster", str(done[0]))
        self.assertEqual(len(lines.events), 1)

    def test_stop(self) -> None:
        """Stopping fails all pending requests and closes every connection."""
        done: list[Any] = []
        self.forwarder.write("a:rpc", [put(b"k", b"")], done.append)
        self.network.flush()
        stopped = self.forwarder.stop()
        self.forwarder.write("a:rpc", [put(b"l", b"")], done.append)
        self.assertIsInstance(done[0], errors.ShuttingDown)
        self.network.flush()
        self.successResultOf(stopped)
        self.assertIsInstance(done[1], errors.OutcomeUnknown)


class ErrorTests(SynchronousTestCase):
    """The encoding of errors."""

    def test_round_trips(self) -> None:
        """Every error is decoded to the same class, with its message, outcome and fields."""
        samples = [
            errors.BadRequest("no"),
            errors.Forbidden("no"),
            errors.MissingRight("no", {"right": "read", "namespace": "default", "key": "k"}),
            errors.Unauthenticated(),
            errors.AnonymousRefused("no"),
            errors.TlsRequired("a login needs TLS"),
            errors.QuotaExceeded("no"),
            errors.ShareExceeded("max_leases"),
            errors.KeyNotFound(b"k"),
            errors.NotFound("no"),
            errors.MethodNotAllowed("PUT", ("GET",)),
            errors.Conflict("no"),
            errors.SequenceTooOld(),
            errors.NodeAlone(),
            errors.SequenceReused(),
            errors.PreconditionFailed(5),
            errors.TooLarge("no"),
            errors.UnsupportedMediaType("no"),
            errors.Overloaded("no"),
            errors.LimitReached("no"),
            errors.DiskFull(),
            errors.SnapshotFailed("no"),
            errors.StateBehind(),
            errors.Compacted(9),
            errors.Overflow(9),
            errors.FutureRevision(9),
            errors.LeaseNotFound(9),
            errors.LockHeld(b"name", 9),
            errors.LockNotHeld(b"name", 0),
            errors.AnswerNotKept(9),
            errors.NoLeader(),
            errors.NotLeader(None, 3),
            errors.ProposalDropped(),
            errors.ShuttingDown(),
            errors.Removed(),
            errors.Fenced(),
            errors.DigestTie(),
            errors.OutcomeUnknown(),
            errors.RequestTimeout("slow", "not_applied"),
            errors.RequestTimeout("slow", "unknown"),
            Unreachable("gone"),
        ]
        for error in samples:
            arrived = decode_error(*encode_error(error))
            self.assertIs(type(arrived), type(error))
            self.assertEqual((str(arrived), arrived.outcome), (str(error), error.outcome))
            for name, value in vars(error).items():
                self.assertEqual(getattr(arrived, name), value)
        covered = {type(error) for error in samples}
        missing = {
            cls
            for cls in vars(errors).values()
            if isinstance(cls, type) and issubclass(cls, RaftKVError) and cls is not RaftKVError and cls not in covered
        }
        self.assertEqual(missing, {errors.OverloadTimeout})  # which only clients create

    def test_unknown_code(self) -> None:
        """An unknown error keeps its outcome, message and retry time."""
        arrived = decode_error("new_thing", "so it is", "unknown", {"retry_after_seconds": 3})
        self.assertIsInstance(arrived, RemoteError)
        self.assertEqual(
            (arrived.outcome, str(arrived), arrived.retry_after_seconds), ("unknown", "so it is (new_thing)", 3.0)
        )

    def test_outcome_wins(self) -> None:
        """The outcome in the message replaces that of the class, for this error only."""
        self.assertEqual(decode_error("overloaded", "m", "unknown", {}).outcome, "unknown")
        self.assertEqual(errors.Overloaded().outcome, "not_applied")

    def test_facts_that_make_no_sense(self) -> None:
        """An error with missing or malformed fields is still an error."""
        arrived = decode_error("precondition_failed", "m", "not_applied", {"mod_revision": "5"})
        self.assertIsInstance(arrived, RemoteError)


class SmallFrameTests(RpcTestCase):
    """A port with small frames."""

    settings = RpcSettings(frames=FrameLimits(max_message_bytes=2000, max_array_length=8))

    def test_frame_limit(self) -> None:
        """B70: a frame above the limit closes the connection before it reaches the store."""
        self.assertTrue(self.raw((WRITE, 0, (put(b"k", b"v" * 3000),), 0)).lost)
        self.assertTrue(self.raw((WRITE, 0, tuple(put(b"k", b"") for _ in range(9)), 0)).lost)
        self.assertEqual(self.key_value.writes, [])


class SmallMessageTests(RpcTestCase):
    """A port whose messages are smaller than valid requests."""

    settings = RpcSettings(frames=FrameLimits(max_message_bytes=2000))

    def test_request_beyond_the_limit(self) -> None:
        """A request that is too large for the server fails before it is sent, and the connection stays open."""
        connection = self.client()
        connection._limits = self.settings.frames
        answers: list[Any] = []
        connection.write([put(b"k", b"v" * 1990)], answers.append)
        connection.write([put(b"k", b"v" * 1980)], answers.append)
        self.network.flush()
        (error,) = answers
        self.assertIsInstance(error, errors.TooLarge)
        self.assertEqual(error.outcome, "not_applied")
        self.key_value.commit()
        self.network.flush()
        self.assertEqual(answers[1], ((0, b"k"),))


class LongTransactionTests(RpcTestCase):
    """A cluster that allows more operations in a transaction than items in a request."""

    operations = 3 * MAX_ITEMS
    limits = frame_limits(max_transaction_operations=operations)
    settings = RpcSettings(frames=limits, rules=CommandRules(CommandLimits(max_transaction_operations=operations)))

    def test_forwarded(self) -> None:
        """The longest transaction can be forwarded, and its results returned."""
        done: list[Any] = []
        forwarder = RpcForwarder(
            identity=identity("f"),
            connect=self.network.client,
            clock=self.clock,
            request_timeout_seconds=TIMEOUT,
            limits=self.limits,
        )
        longest = transaction([], [put(b"k%d" % number, b"") for number in range(self.operations)], [])
        forwarder.write("a:rpc", [longest], done.append)
        self.network.flush()
        (((arrived,), answered, _),) = self.key_value.writes
        self.assertEqual(arrived, longest)
        results = [(0, 1, True, tuple((1,) for _ in range(self.operations)))]
        answered(results)
        self.network.flush()
        self.assertEqual(done, [tuple(results)])
        stopped = forwarder.stop()
        self.network.flush()
        self.successResultOf(stopped)

    def test_usual(self) -> None:
        """If transactions are shorter than requests, the frame limits are the default."""
        self.assertEqual(frame_limits(max_transaction_operations=128), RPC_LIMITS)
