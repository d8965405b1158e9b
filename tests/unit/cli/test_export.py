"""``raftkv export`` with another prefix."""

from contextlib import nullcontext

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.client_calls import ClusterCalls
from raftkv.testing.memory_store import MemoryStore


class ExportTests(SynchronousTestCase):
    def test_dest_prefix(self):
        """``--dest-prefix`` renames only the start of each key, also of a binary one, and keeps the values."""
        client = MemoryStore().client()
        self.addCleanup(client.close)
        self.patch(ClusterCalls, "client", lambda calls, **more: nullcontext(client))
        for key in (b"app/app/x", b"app/\xfd", b"beside"):
            client.set(key, b"\xff")
        exported = CliRunner().invoke(main, ["export", "app/", "--dest-prefix", "test/"])
        self.assertEqual(client.import_lines(exported.stdout_bytes.splitlines()), 2)
        copies = {record.key_bytes: record.value for record in client.page(prefix="test/").records}
        self.assertEqual(copies, {b"test/app/x": b"\xff", b"test/\xfd": b"\xff"})
