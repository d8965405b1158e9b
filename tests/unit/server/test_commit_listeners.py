"""When a follower learns of a commit, with and without listeners."""

from raftkv.kvstore import commands
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.server.driver import ANNOUNCEMENT_SECONDS
from tests import marks
from tests.support.steady_cluster import ELECTION_TICKS, NETWORK_SECONDS, SteadyClusterTestCase
from tests.unit.ports.connections import connect
from tests.unit.web.api_test_case import request

TIER = marks.long

PUT = commands.put(b"k", b"v")


class CommitListenerTests(SteadyClusterTestCase):
    def informed_after(self, seconds, writes=1):
        """Write at the leader, and return the followers that know of the last commit so long after it."""
        for _ in range(writes):
            self.write(PUT)
        self.advance(seconds + 1.5 * NETWORK_SECONDS)
        index = self.leader.replica.driver.node.commit_index
        followers = [node for node in self.nodes.values() if node is not self.leader]
        return [node for node in followers if node.replica.driver.node.commit_index == index]

    def test_consecutive_writes(self):
        """Without listeners, a write that follows another takes two messages for each follower."""
        before = self.messages_sent()
        self.assertEqual(self.informed_after(0, writes=20), [])
        self.assertEqual(self.messages_sent() - before, 4 * 20)

    def test_last_write(self):
        """Followers without listeners learn of the last commit within milliseconds, however many came before it."""
        for writes in range(1, 12):
            self.assertEqual(len(self.informed_after(2 * ANNOUNCEMENT_SECONDS, writes)), 2, writes)

    def test_watch(self):
        """A watch is a listener from its start, between two ticks, to its end."""
        connection = self.node.site.buildProtocol(None)
        connect(connection)
        connection.dataReceived(request("GET", "/v1/watch?key=k&from_revision=1"))
        self.assertEqual(self.informed_after(0), [self.node])
        self.rest()
        self.assertEqual(self.informed_after(0), [self.node])
        connection.connectionLost(None)
        self.rest()
        self.assertEqual(self.informed_after(0), [])

    def test_waiter(self):
        """A request that waits for a lock is a listener."""
        self.write(commands.lock(b"job", ttl_ms=60_000))
        self.node.replica.acquire(commands.lock(b"job", ttl_ms=60_000, wait_ms=60_000), self.fail, caller=ANONYMOUS)
        self.advance(0.1)
        self.assertEqual(self.informed_after(0), [self.node])
        self.rest()
        self.assertEqual(self.informed_after(0), [self.node])

    def test_recent_requests(self):
        """A read of any consistency or a forwarded write counts for an election timeout."""
        for line in ("GET /v1/kv/k", "PUT /v1/kv/k", "GET /v1/kv/k?consistency=stale"):
            self.assertEqual(self.informed_after(0), [])
            self.advance(0.1)
            self.expect(200, line, body=b"v" if "PUT" in line else None)
            self.assertEqual(self.informed_after(0), [self.node], line)
            self.rest(ELECTION_TICKS)
            self.assertEqual(self.informed_after(0), [self.node], line)
            self.rest()

    def test_withheld_commit(self):
        """A first listener also gets the commit that was withheld before it came."""
        self.assertEqual(self.informed_after(0), [])
        self.node.replica.barrier("stale", lambda error: None)
        self.assertEqual(self.informed_after(NETWORK_SECONDS, writes=0), [self.node])

    def test_commit_during_probe(self):
        """After a lost connection, a follower gets the commit that it missed as soon as it has answered the probe."""
        (listening,) = set(self.nodes.values()) - {self.leader, self.node}
        listening.replica.barrier("stale", lambda error: None)
        self.advance(0.1)
        name = self.node.replica.identity.node_id
        self.cluster.nodes[name].stall_disk()
        self.leader.replica.driver.peer_unreachable(name)
        self.assertEqual(self.informed_after(5 * ANNOUNCEMENT_SECONDS), [listening])
        self.cluster.nodes[name].disk_recovers()
        self.assertEqual(len(self.informed_after(2 * ANNOUNCEMENT_SECONDS, writes=0)), 2)
