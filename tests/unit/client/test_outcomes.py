"""The error and outcome of a call, depending on its attempts: one table for all clients."""

import pickle
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectError, ConnectionLost
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import ResponseNeverReceived

from raftkv import errors
from raftkv.client import KVClient, NativeClient, NotReached, UnexpectedAnswer, UnexpectedWriteAnswer
from tests import marks
from tests.unit.client.fakecluster import Trouble
from tests.unit.client.fakes import A, B, C, FakeTreq, FixedRandom, Sent
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.onenode import OneNode
from tests.unit.client.rpcnet import RpcNetwork

LEADER_WAIT: Final = 3.0  # the default of limits.leaderWait

# What became of the attempts at a write, the last one standing for all that follow; the error of the call, the outcome
# that it states, and its cause. No attempt that may have been applied may be followed by a "not_applied", except by an
# answer that the cluster keeps for the write itself.
TABLE: Final[tuple[tuple[tuple[str, ...], type[Exception], str, type[Exception] | None], ...]] = (
    (("no leader",), errors.RequestTimeout, "not_applied", errors.NoLeader),
    (("overloaded",), errors.OverloadTimeout, "not_applied", errors.Overloaded),
    (("overloaded", "no leader"), errors.RequestTimeout, "not_applied", errors.NoLeader),
    (("unconnected",), errors.RequestTimeout, "not_applied", NotReached),
    (("no leader", "unconnected"), errors.RequestTimeout, "not_applied", errors.NoLeader),
    (("unconnected", "no leader"), errors.RequestTimeout, "not_applied", errors.NoLeader),
    (("silent",), errors.WriteTimeout, "unknown", errors.WriteTimeout),
    (("no leader", "silent"), errors.WriteTimeout, "unknown", errors.NoLeader),
    (("silent", "no leader"), errors.WriteTimeout, "unknown", errors.NoLeader),
    (("lost", "no leader"), errors.WriteTimeout, "unknown", errors.NoLeader),
    (("lost", "unconnected"), errors.WriteTimeout, "unknown", NotReached),
    (("not committed", "no leader"), errors.WriteTimeout, "unknown", errors.NoLeader),
    (("no leader", "too large"), errors.TooLarge, "not_applied", None),
    (("lost", "too large"), errors.OutcomeUnknown, "unknown", errors.TooLarge),
    (("lost", "condition"), errors.PreconditionFailed, "not_applied", None),
    (("conflict",), errors.Conflict, "not_applied", None),
    (("lost", "conflict"), errors.OutcomeUnknown, "unknown", errors.Conflict),
    (("silent", "conflict"), errors.OutcomeUnknown, "unknown", errors.Conflict),
)
HTTP_TABLE: Final = (
    *TABLE,
    (("lost", "no such key"), errors.OutcomeUnknown, "unknown", errors.KeyNotFound),
    (("doubtful conflict",), errors.OutcomeUnknown, "unknown", errors.Conflict),
    (("too old",), errors.SequenceTooOld, "unknown", None),
    (("not raftkv",), UnexpectedWriteAnswer, "unknown", None),
)


class OverHTTPTests(SynchronousTestCase):
    """Any ``KVClient``: the flavours share what decides this."""

    def setUp(self) -> None:
        self.clock = Clock()

    def call(self, attempts: tuple[str, ...], work: Callable[[KVClient], Deferred[Any]], **options: Any) -> Any:
        """Return the error of a call whose attempts go so."""
        treq = FakeTreq()
        client = KVClient([A, B, C], reactor=self.clock, treq_client=treq, random=FixedRandom(), **options)  # type: ignore[arg-type]
        call = work(client)
        began = self.clock.seconds()
        handled = 0
        while not call.called:
            if handled < len(treq.sent):
                self.happen(attempts[min(handled, len(attempts) - 1)], treq.sent[handled])
                handled += 1
            self.clock.advance(0.125)
        self.assertLessEqual(self.clock.seconds() - began, 10.125)
        error = self.failureResultOf(call).value
        self.successResultOf(client.close())
        return error

    def happen(self, what: str, sent: Sent) -> None:
        refusals: dict[str, tuple[float, int, str, str]] = {
            "no leader": (LEADER_WAIT, 503, "no_leader", "not_applied"),
            "overloaded": (0.0, 429, "overloaded", "not_applied"),
            "not committed": (LEADER_WAIT, 504, "timeout", "unknown"),
            "too large": (0.0, 413, "too_large", "not_applied"),
            "conflict": (0.0, 409, "conflict", "not_applied"),  # such as a feature level that a member lacks
            "no such key": (0.0, 404, "key_not_found", "not_applied"),
            "doubtful conflict": (0.0, 409, "conflict", "unknown"),
            "too old": (0.0, 409, "sequence_too_old", "unknown"),
        }
        if what in refusals:
            seconds, status, code, outcome = refusals[what]
            self.clock.callLater(seconds, lambda: sent.cancelled or sent.refuse(status, code, outcome))
        elif what == "condition":
            failed = {"code": "precondition_failed", "message": "no", "outcome": "not_applied"}
            sent.answer(412, {"error": failed, "mod_revision": 2})
        elif what == "not raftkv":
            sent.answer(200, {"hello": "world"})
        elif what == "unconnected":
            sent.fail(ConnectError())
        elif what == "lost":
            sent.fail(ResponseNeverReceived([Failure(ConnectionLost())]))

    def test_writes(self) -> None:
        """A write that runs out of time reports the last answer of a server, and an honest outcome."""
        for attempts, kind, outcome, cause in HTTP_TABLE:
            error = self.call(attempts, lambda client: client.set("k", "v"))
            told = (type(error), error.outcome, None if error.__cause__ is None else type(error.__cause__))
            self.assertEqual(told, (kind, outcome, cause), (attempts, str(error)))
            self.assertEqual(isinstance(error, errors.OutcomeUnknown), outcome == "unknown", attempts)

    def test_classes(self) -> None:
        """The class of a time-out or an unexpected response follows from its outcome, and survives a copy."""
        for made, is_unknown in (
            (errors.RequestTimeout("slow", "unknown"), True),
            (errors.RequestTimeout("slow", "not_applied"), False),
            (UnexpectedAnswer(500, "broken", "unknown"), True),
            (UnexpectedAnswer(500, "broken"), False),
            (UnexpectedAnswer(500, "broken").with_outcome("unknown"), True),
            (UnexpectedAnswer(500, "broken", "unknown").with_outcome("not_applied"), False),
        ):
            for error in (made, pickle.loads(pickle.dumps(made))):
                self.assertEqual(isinstance(error, errors.OutcomeUnknown), is_unknown, repr(error))
                self.assertEqual((error.outcome, str(error)), ("unknown" if is_unknown else "not_applied", str(made)))

    def test_reads(self) -> None:
        """A read reports the last answer of a server, too, and uses all of its time."""
        error = self.call(("no leader",), lambda client: client.get("k"))
        self.assertIsInstance(error.__cause__, errors.NoLeader)
        self.assertEqual((error.outcome, self.clock.seconds()), ("not_applied", 10.0))

    def test_answer_of_a_patient_server(self) -> None:
        """A time-out that the server reports counts as its answer; the client's own does not replace it."""
        error = self.call(("not committed", "silent"), lambda client: client.set("k", "v"))
        self.assertIn("the last answer, from http://a:8080: so it is; the last attempt, at ", str(error))
        self.assertEqual(str(error.__cause__), "so it is")

    def test_lock(self) -> None:
        """A wait for a lock that the node ends late is tried again while an ordinary attempt has the time."""
        refused = ("no leader", "too large")
        self.patch(self, "happen", self.late(50.0))
        error = self.call_lock(refused)
        self.assertIsInstance(error, errors.TooLarge)

    def late(self, seconds: float) -> Callable[[str, Sent], None]:
        def happen(what: str, sent: Sent) -> None:
            code, status = ("no_leader", 503) if what == "no leader" else ("too_large", 413)
            self.clock.callLater(seconds if what == "no leader" else 0.0, sent.refuse, status, code)

        return happen

    def call_lock(self, attempts: tuple[str, ...]) -> Any:
        treq = FakeTreq()
        client = KVClient([A], reactor=self.clock, treq_client=treq, random=FixedRandom())  # type: ignore[arg-type]
        call = Deferred.fromCoroutine(self.acquire(client))
        for what in attempts:
            self.happen(what, treq.last)
            self.clock.pump([0.5] * 110)
        error = self.failureResultOf(call).value
        self.successResultOf(client.close())
        return error

    async def acquire(self, client: KVClient, **caller: Any) -> None:
        await client.lock("l", wait=60).acquire()


class TroubledNode(OneNode):
    """A node at which the attempts at a write go as a script says."""

    def __init__(self, attempts: tuple[str, ...], network: RpcNetwork) -> None:
        super().__init__()
        self.attempts = attempts
        self.network = network
        self.tries = 0

    def write(self, commands: Any, done: Any, *, forwarded: bool = False, **callers: Any) -> None:
        what = self.attempts[min(self.tries, len(self.attempts) - 1)]
        self.tries += 1
        answers: dict[str, tuple[float, errors.RaftKVError]] = {
            "no leader": (LEADER_WAIT, errors.NoLeader()),
            "overloaded": (0.0, errors.Overloaded("full")),
            "not committed": (LEADER_WAIT, errors.RequestTimeout("not committed", "unknown")),
            "too large": (0.0, errors.TooLarge("so large")),
            "condition": (0.0, errors.PreconditionFailed(2)),
            "conflict": (0.0, errors.Conflict("not now")),
        }
        if what in answers:
            seconds, error = answers[what]
            self.network.clock.callLater(seconds, done, error)
        elif what == "lost":
            self.network.clock.callLater(0, self.cut)

    def cut(self) -> None:
        for address in ("a:1", "b:1"):
            self.network.cut(address)


class NativeOutcomeTests(SynchronousTestCase):
    """``NativeClient``."""

    def test_writes(self) -> None:
        """The table holds for the native client."""
        for attempts, kind, outcome, cause in TABLE:
            if "unconnected" in attempts:
                continue  # its connection is made apart from the attempts
            error = self.call(attempts)
            told = (type(error), error.outcome, None if error.__cause__ is None else type(error.__cause__))
            self.assertEqual(told, (kind, outcome, cause), (attempts, str(error)))

    def call(self, attempts: tuple[str, ...]) -> Any:
        clock = Clock()
        network = RpcNetwork(clock)
        node = TroubledNode(attempts, network)
        node.leader_rpc_addr = ""
        network.nodes = {"a:1": node, "b:1": node}
        random: Any = FixedRandom()
        client = NativeClient("a:1", "b:1", reactor=clock, connect=network.endpoint, random=random)
        call = client.set("k", "v")
        clock.pump([0.125] * 81)
        error = self.failureResultOf(call).value
        client.close()
        clock.pump([0.125] * 2)
        return error


@marks.long
class FlavouredOutcomeTests(FlavouredTestCase):
    """Each flavour, over sockets. The last answer asks for more patience than there is, so that no time passes."""

    def test_writes(self) -> None:
        """The outcome is unknown only if an attempt may have been applied; the last answer is the cause."""
        rows: tuple[tuple[tuple[Trouble, ...], str], ...] = (
            ((), "not_applied"),
            (("no leader",), "not_applied"),
            (("lose request",), "unknown"),
            (("lose answer", "no leader"), "unknown"),
            (("hang",), "unknown"),
        )
        for troubles, outcome in rows:
            client = self.make(timeout=20.0, attempt_timeout=1.0 if "hang" in troubles else 15.0)
            for trouble in troubles:
                self.cluster.plan(trouble, "PUT")
            for _ in self.cluster.addresses * 2:
                self.cluster.plan("no leader for long", "PUT")
            error = self.fails(errors.RequestTimeout, lambda client=client: client.set("k", "v"))
            self.assertEqual((error.outcome, type(error.__cause__)), (outcome, errors.NoLeader), (troubles, str(error)))
            self.cluster.forget_plans()


in_all_flavours(globals(), FlavouredOutcomeTests)
