"""Every combination of data directories, settings and order with which three simulated nodes can start."""

from concurrent.futures import ProcessPoolExecutor
from itertools import chain
from multiprocessing import get_context

from twisted.trial.unittest import SynchronousTestCase

from tests.unit.starts.advice import failures
from tests.unit.starts.enumeration import all_cases


class AllStartsTests(SynchronousTestCase):
    def test_all(self) -> None:
        """Each start ends as one cluster, at the latest after the advice, and no key is lost."""
        with ProcessPoolExecutor(2, mp_context=get_context("spawn")) as processes:
            found = processes.map(failures, ([case] for case in all_cases()), chunksize=20)
            self.assertEqual(list(chain.from_iterable(found)), [])
