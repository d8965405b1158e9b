"""The list of the functions that no seed enters."""

import io
import json
from contextlib import redirect_stderr, redirect_stdout

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.seeds.missed_functions import main

TIER = marks.sweep


class MissedFunctionsTests(SynchronousTestCase):
    def test_one_seed(self) -> None:
        """Kubernetes sends transactions, but lists no leases and never uses the short path of HTTP."""
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()):
            self.assertEqual(main(["--mixed", "0", "--kubernetes", "1", "--json"]), 0)
        missed = json.loads(out.getvalue())["missed"]
        self.assertIn("PlainKeys.serve", missed["web/plain_keys.py"])
        self.assertIn("list_leases", missed["etcd/kv_service.py"])
        self.assertEqual({"transact", "transact.<locals>.response"} & {*missed["etcd/kv_service.py"]}, set())
