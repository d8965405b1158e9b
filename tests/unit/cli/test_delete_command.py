"""``raftkv delete --prefix --in-parts``, on a store in memory."""

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.client_calls import ClusterCalls
from raftkv.cli.key_commands import delete
from raftkv.config import Limits
from raftkv.testing import MemoryStore


class DeleteInPartsTests(SynchronousTestCase):
    def test_longest_key(self):
        """A part can end with a key of the maximum size, although no bound may be longer."""
        store = MemoryStore()
        self.patch(ClusterCalls, "client", lambda calls: store.client())
        longest = "a/".ljust(Limits().max_key_bytes, "z")
        for keys in ([longest], ["a/1", "a/2", longest]):
            with store.client() as client:
                client.put_many(dict.fromkeys(["a.", *keys, "a0"], ""))
                done = CliRunner().invoke(delete, ["--prefix", "--in-parts", "a/"], catch_exceptions=False)
                self.assertRegex(done.output, f"^{len(keys)} keys? deleted")
                self.assertEqual(list(client.page().keys), ["a.", "a0"])
