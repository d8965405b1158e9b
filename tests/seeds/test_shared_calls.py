"""Seeds in which the calls of Python clients share requests, and the bugs that they find."""

from collections import Counter
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.sending import shared_calls
from raftkv.client.sending.http_call import HTTPCall
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.shrinking import Reduction
from tests.simulator.simulation import run_seed

run = partial(run_seed, features=["shared-calls"], reduction=Reduction(seconds=15.0, clients=1))


class SharedCallTests(SynchronousTestCase):
    def test_calls_are_shared(self) -> None:
        """Seeds pass in which calls share requests, and fences refuse some of them."""
        counts: Counter[str] = Counter()
        for seed in range(20):
            outcome = run(seed)
            self.assertEqual(outcome.details, "")
            counts.update(outcome.operations)
            if counts["calls_shared"] > 100 and counts["shared_writes_fenced_off"]:
                return
        self.fail(f"some events never occur: {counts}")


@marks.planted_bug
class PlantedBugTests(SynchronousTestCase):
    def test_read_joins_sent_group(self) -> None:
        """A read that takes the result of a request which is already under way is detected."""
        attempt, document_of, sent = shared_calls.SharedCalls.attempt, shared_calls._document_of, {}

        def note(member):
            sent[member.operation.description, tuple(member.operation.headers.items())] = member
            return document_of(member)

        async def join(shared, operation, timeout_seconds):
            member = sent.get((operation.description, tuple(operation.headers.items())))
            if not operation.is_write and member and not member.is_set:
                await shared._runtime.wait(member, 1.0)
                if member.has_result:
                    return member
            return await attempt(shared, operation, timeout_seconds)

        self.patch(shared_calls, "_document_of", note)
        self.patch(shared_calls.SharedCalls, "attempt", join)
        assert_caught(self, run, "linearizability", start=6)

    def test_repeat_with_new_number(self) -> None:
        """A write whose repeat has another sequence number than its shared attempt is detected."""
        continue_after = HTTPCall.continue_after
        self.patch(HTTPCall, "continue_after", lambda call, shared, number: continue_after(call, shared, None))
        assert_caught(self, run, "applied twice", start=6)

    def test_fence_lost(self) -> None:
        """A shared write without its fence is detected."""
        document_of = shared_calls._document_of
        self.patch(
            shared_calls, "_document_of", lambda each: {k: v for k, v in document_of(each).items() if k != "X-Lock"}
        )
        assert_caught(self, run, "wrong fence")
