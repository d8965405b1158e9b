"""Seeds with slow links and silent connections, and the bugs that they find."""

from collections import Counter
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.protocols.silence import Silence
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.shrinking import Reduction
from tests.simulator.simulation import Simulation, run_seed


class LinkTests(SynchronousTestCase):
    def test_faults_occur(self) -> None:
        """Seeds pass in which messages arrive in pieces, buffers fill, and connections back off and are silenced."""
        counts: Counter[str] = Counter()
        for seed in range(20):
            outcome = run_seed(seed, features=["links"])
            self.assertEqual(outcome.details, "")
            counts.update(outcome.network)
            if all(counts[what] for what in ("split", "full buffers", "retransmitted", "silenced")):
                return
        self.fail(f"some faults never occur: {counts}")

    @marks.planted_bug
    def test_slow_recovery(self) -> None:
        """Nodes that keep a silent connection for 15 seconds are detected, after a firewall and after an outage."""
        create = Silence.__init__
        self.patch(Silence, "__init__", lambda silence, limit_seconds: create(silence, 15.0))
        run = partial(run_seed, features=["links"], reduction=Reduction(seconds=1.0))
        for kind in ("firewall", "outage"):
            assert_caught(self, run, f"the recovery from the {kind} took", suits=partial(_ends_with, kind))


def _ends_with(kind: str, seed: int) -> bool:
    return Simulation(seed, features=["links"]).features["links"].last_silence == kind
