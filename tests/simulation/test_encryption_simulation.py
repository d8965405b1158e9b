"""Keys that change under faults, and whether the simulator notices a key that is lost."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from raftkv.persistence.node_keyring import NodeKeyring
from raftkv.simulation.encryption_simulation import run_encryption_seed


class EncryptionSimulationTests(SynchronousTestCase):
    def test_b99(self) -> None:
        """Rotations and wrong keys lose nothing, among torn writes, flipped bits and repairs (B99)."""
        outcomes = [run_encryption_seed(seed) for seed in (0, 1, 3, 14)]
        self.assertEqual([outcome.details for outcome in outcomes if outcome.failure], [])
        for what in ("rotations completed", "starts refused", "reloads refused", "repaired logs"):
            self.assertTrue(any({**outcome.faults, **outcome.disks}.get(what) for outcome in outcomes), what)
        self.assertEqual(outcomes[0].digest, run_encryption_seed(outcomes[0].seed).digest)

    def test_key_removed_too_early(self) -> None:
        """A reload that removes a key in use fails a run."""
        self.patch(NodeKeyring, "_lost_with", lambda self, keys: {})
        self.assertTrue(any(run_encryption_seed(seed).failure.startswith("Key") for seed in range(5)))
        self.flushLoggedErrors()
