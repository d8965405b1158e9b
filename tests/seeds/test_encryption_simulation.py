"""Keys that change under faults, and whether the simulator notices a wrong key that is taken for damage."""

import struct
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.persistence import file_cipher
from tests.seeds.seed_search import assert_caught
from tests.simulator.simulation import run_seed


class EncryptionSimulationTests(SynchronousTestCase):
    def test_b99(self) -> None:
        """Rotations and wrong keys lose nothing, among torn writes, flipped bits and repairs (B99)."""
        outcomes = [run_seed(seed, features=["encryption", "backups"]) for seed in (0, 1, 3, 14)]
        self.assertEqual([outcome.details for outcome in outcomes if outcome.failure], [])
        for what in ("rotations completed", "starts refused", "reloads refused", "repaired logs"):
            self.assertTrue(any({**outcome.faults, **outcome.disks}.get(what) for outcome in outcomes), what)
        self.assertEqual(outcomes[0].digest, run_seed(outcomes[0].seed, features=["encryption", "backups"]).digest)

    def test_engines(self) -> None:
        """Nodes with storage engines complete their rotations, too."""
        outcome = run_seed(1, features=["engines", "encryption", "backups"])
        self.assertEqual(outcome.details, "")
        self.assertGreater(outcome.faults["rotations of engines"], 0)

    def test_wrong_key_taken_for_damage(self) -> None:
        """Without the check value in its label, a file with a wrong key looks damaged, and the run fails."""
        self.patch(file_cipher, "_LABEL", struct.Struct("32s16s0s16x"))
        assert_caught(self, partial(run_seed, features=["encryption", "backups"]), "unreadable", start=1)
