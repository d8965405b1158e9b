"""Seeds in which forwarded writes outlast their leader, and the bugs that they find."""

from collections import Counter
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.server.requests import forwarding
from raftkv.server.requests.forwarding import Forwarding
from raftkv.server.requests.proposals import Proposals
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.shrinking import Reduction
from tests.simulator.simulation import run_seed

run = partial(run_seed, features=["late-writes", "ports"], reduction=Reduction(seconds=15.0))


class LateWriteTests(SynchronousTestCase):
    def test_faults_occur(self) -> None:
        """Seeds pass in which requests and responses are late, and followers send writes again because of their log."""
        counts: Counter[str] = Counter()
        applied = Forwarding.applied

        def count(self, entry) -> None:
            before = {*self._open}
            applied(self, entry)
            counts["sent again"] += len(before - {*self._open})

        self.patch(Forwarding, "applied", count)
        for seed in range(20):
            outcome = run(seed)
            self.assertEqual(outcome.details, "")
            counts.update(outcome.faults)
            if all(counts[what] for what in ("held requests", "held responses", "sent again")):
                return
        self.fail(f"some events never occur: {counts}")


@marks.planted_bug
class PlantedBugTests(SynchronousTestCase):
    """A write without a sequence number is found twice in the log."""

    def test_index_not_compared(self) -> None:
        """A follower that sends its writes again after any entry of a later term is detected."""
        request = forwarding._Request
        self.patch(forwarding, "_Request", lambda writes, term, last_index: request(writes, term, 2**62))
        assert_caught(self, run, "applied twice")

    def test_term_not_checked(self) -> None:
        """A leader that proposes a request of its former term is detected."""
        submit = Proposals.submit
        self.patch(Proposals, "submit", lambda *arguments, term=0, **options: submit(*arguments, **options))
        assert_caught(self, run, "applied twice")
