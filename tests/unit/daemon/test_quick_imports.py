"""The measures that shorten the start of a process change nothing else."""

import gc

from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon.quick_imports import quick_imports


class QuickImportsTests(SynchronousTestCase):
    def test_restored(self) -> None:
        """The collector pauses and freezes, and runs again even after a failed import."""
        frozen = []
        self.patch(gc, "freeze", lambda: frozen.append(gc.isenabled()))
        with self.assertRaises(ImportError), quick_imports(), quick_imports():
            raise ImportError
        self.assertEqual((frozen, gc.isenabled()), ([False, False], True))
