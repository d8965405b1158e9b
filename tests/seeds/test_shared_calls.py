"""Seeds in which the calls of Python clients share requests, and the bugs that they find."""

from __future__ import annotations

from collections import Counter
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.answers import Answer
from raftkv.client.http_call import HTTPCall
from raftkv.client.programs import shared_calls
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
        attempt, earlier = shared_calls.SharedCalls.attempt, {}

        async def join(shared, call, timeout_seconds):
            key = shared, call.operation.description
            if not call.operation.is_write and key in earlier and earlier[key][0].address:
                _, ended, outcomes = earlier[key]
                await shared._runtime.wait(ended, 1.0)
                return next((each for each in outcomes if isinstance(each, Answer)), None)
            _, ended, outcomes = earlier[key] = call, shared_calls.Flag(), []
            try:
                outcomes.append(await attempt(shared, call, timeout_seconds))
                return outcomes[0]
            finally:
                earlier.pop(key, None)
                ended.set()

        self.patch(shared_calls.SharedCalls, "attempt", join)
        assert_caught(self, run, "linearizability")

    def test_repeat_with_new_number(self) -> None:
        """A write whose repeat has another sequence number than its shared attempt is detected."""
        headers = HTTPCall.session_headers
        self.patch(HTTPCall, "session_headers", lambda call: headers(call) | {"X-Client-Id": call._client_id + "0"})
        assert_caught(self, run, "applied twice", start=6)

    def test_fence_lost(self) -> None:
        """A shared write without its fence is detected."""
        document_of = shared_calls._document_of
        self.patch(
            shared_calls, "_document_of", lambda call: {k: v for k, v in document_of(call).items() if k != "X-Lock"}
        )
        assert_caught(self, run, "wrong fence")
