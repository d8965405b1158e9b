"""The response to a progress request holds for all watches of its stream: Go's client resumes each one after it."""

from raftkv.kvstore import commands
from tests.unit.etcd.simulated_etcd import ALL_KEYS, ClientStream, EtcdTestCase


def progress_of(stream: ClientStream) -> list[int]:
    return [each.header.revision for each in stream.responses if each.watch_id == -1]


class ProgressRequestTests(EtcdTestCase):
    """A follower."""

    def test_lagging_node(self) -> None:
        """A node that has not reached the start of a watch sends no progress, which would move the client back."""
        self.native(*[commands.put(b"k", b"")] * 3)
        stream = self.open("Watch", {"create_request": {**ALL_KEYS, "start_revision": 6}}, {"progress_request": {}})
        self.assertEqual(progress_of(stream), [])
        self.native(*[commands.put(b"k", b"")] * 2)
        stream.request(progress_request={})
        self.assertEqual(progress_of(stream), [5])

    def test_negative_revision(self) -> None:
        """A watch before the first revision is refused with the text that etcd's Go client recognises."""
        (response,) = self.open("Watch", {"create_request": {**ALL_KEYS, "start_revision": -1}}).responses
        self.assertEqual(response.cancel_reason, "etcdserver: mvcc: required revision has been compacted")

    def test_watch_falls_behind(self) -> None:
        """If a watch falls behind while the request waits for another one, it waits for both."""
        a, b = commands.put(b"a", b""), commands.put(b"b", b"")
        stream = self.open("Watch", {"create_request": {"key": b"a"}}, {"create_request": {"key": b"b"}})
        stream.has_room = False  # so each event suspends its watch
        self.native(a, a)
        stream.requests.resume()
        stream.request(progress_request={})
        self.native(b, b, b, b, b, a)
        for _ in range(6):
            stream.requests.resume()
            self.run_for(0.01)
        self.assertEqual((progress_of(stream), stream.responses[-1].watch_id, len(stream.events)), ([9], -1, 8))
