"""etcd's call ``Snapshot`` on the nodes of a simulated cluster."""

from hashlib import sha256
from pathlib import Path
from random import Random

from raftkv.etcd import snapshot_service
from raftkv.etcd.etcd_calls import CallContext
from raftkv.etcd.snapshot_envelope import has_checksum
from raftkv.kvstore import account_commands
from raftkv.offline.archive_replay import StoredFile, read_snapshot
from raftkv.offline.etcdctl_files import without_padding
from raftkv.persistence.disk import LocalDisk
from raftkv.server.snapshots.snapshot_backups import MAX_OPEN_BACKUPS
from raftkv.transport.connection_facts import ConnectionFacts
from tests import marks
from tests.unit.etcd.etcd_model import BY_NAME
from tests.unit.etcd.simulated_etcd import ClientStream, EtcdTestCase
from tests.unit.server.trio import NAMES


class SnapshotCallTests(EtcdTestCase):
    """A state whose snapshot takes several messages."""

    def setUp(self):
        super().setUp()
        self.patch(snapshot_service, "PIECE_BYTES", 1000)
        self.call("Put", key=b"large", value=Random(1).randbytes(5000))

    def begin_stalled(self):
        """Return a stream whose client has stopped reading after the first message."""
        stream = self.open_at_once()
        stream.has_room = False
        self.wait(lambda: stream.responses or stream.ends)
        self.run_for(0.2)
        return stream

    def open_at_once(self):
        stream = ClientStream("Snapshot")
        stream.requests = self.api.open(BY_NAME["Snapshot"].path, self.context, stream)
        return stream

    def finish(self, stream):
        """Read the rest of a stream, and return its end."""
        stream.has_room = True
        stream.requests.resume()
        self.wait(lambda: stream.ends)
        return stream.ends[0]

    def restored(self, stream):
        path, data = Path(self.mktemp()), b"".join(response.blob for response in stream.responses)
        self.assertTrue(has_checksum(len(data)))
        self.assertEqual(stream.responses[-1].blob, sha256(data[:-32]).digest())
        self.assertEqual(stream.responses[0].remaining_bytes, len(data) - 32 - 1000)
        path.write_bytes(data)
        place = without_padding(StoredFile(disk=LocalDisk(path.parent), file=path.name), lambda *_: None)
        return read_snapshot(place, lambda *_: None)[1]

    def test_acknowledged_writes(self):
        """A follower that was cut off sends a backup with the writes that it has missed."""
        follower, self.node = self.node, self.cluster.leader()
        self.cluster.network.partition([follower], [name for name in NAMES if name != follower])
        revision = self.call("Put", key=b"late", value=b"write").header.revision
        self.node = follower
        stream = self.open_at_once()
        self.run_for(0.1)
        self.cluster.network.heal()
        self.assertIsNone(self.finish(stream))
        self.assertEqual((self.restored(stream).get(b"late")[2], stream.responses[0].header.revision), (revision,) * 2)

    def test_slow_client(self):
        """Nothing more is sent while the client does not read, and later writes and snapshots do not change it."""
        stream = self.begin_stalled()
        self.call("DeleteRange", key=b"large")
        self.assertIsNone(self.finish(self.open_at_once()))
        self.assertEqual(len(stream.responses), 1)
        self.assertIsNone(self.finish(stream))
        self.assertEqual(len(self.restored(stream).get(b"large")[0]), 5000)

    @marks.long
    def test_clients_that_leave(self):
        """A client that leaves, before or after the first message, releases its place among the open backups."""
        streams = [self.begin_stalled() for _ in range(MAX_OPEN_BACKUPS)]
        self.assertEqual(self.finish(self.open_at_once()).code, 8)
        for stream in streams:
            stream.requests.close()
            self.open_at_once().requests.close()
        self.run_for(1)
        self.assertEqual([self.begin_stalled().ends for _ in streams], [[]] * len(streams))

    def test_rights(self):
        """The right ``backup`` is needed and suffices. If it is taken away, the stream ends without a checksum."""
        self.cluster.starts_empty = False  # switches off the reference store, which has no accounts
        self.native(account_commands.set_user("root", roles=["admin"]), account_commands.set_user("job"))
        user = self.replica(self.node).state().accounts.user("job")
        self.native(account_commands.add_token(sha256(b"job").digest(), user.number), account_commands.set_open(False))
        self.context = CallContext(token=b"job", peer=ConnectionFacts(host="192.0.2.1", is_tls=True))
        self.native(account_commands.set_role("jobs", cluster=["monitor", "operate"]))
        self.native(account_commands.set_user("job", roles=["jobs"]))
        self.assertEqual(self.finish(self.open_at_once()).code, 7)
        self.native(account_commands.set_role("jobs", cluster=["backup"]))
        self.assertIsNone(self.finish(self.open_at_once()))
        stream = self.begin_stalled()
        self.native(account_commands.set_role("jobs"))
        self.assertEqual((self.finish(stream).code, len(stream.responses)), (7, 1))
