"""The services of etcd's API, beyond what the model covers: limits, streams, locks and maintenance."""

from dataclasses import replace
from random import Random
from typing import Any

from raftkv.config import Limits
from raftkv.kvstore import Store, commands
from tests import marks
from tests.unit.etcd.simulated_etcd import ALL_KEYS, ClientStream, EtcdTestCase
from tests.unit.server.trio import NAMES


def puts(count: int, **fields: Any) -> list[dict[str, Any]]:
    """Return operations that put different keys."""
    return [{"request_put": {"key": b"k%d" % number, **fields}} for number in range(count)]


class KeyTests(EtcdTestCase):
    """The KV service."""

    limits = Limits(max_unread_bytes=400_000)

    def fill(self, count: int) -> None:
        """Write keys whose values are in the opposite order."""
        operations = [commands.put(b"%04d" % number, b"%04d" % (count - number)) for number in range(count)]
        self.native(*(commands.transaction((), operations[first : first + 100]) for first in range(0, count, 100)))

    @marks.long
    def test_many_long_ranges(self) -> None:
        """Of simultaneous long ranges, those that do not fit into memory wait."""
        self.fill(2500)
        calls = [self.begin("Range", **ALL_KEYS) for _ in range(6)]
        self.wait(lambda: all(calls))
        self.assertEqual([len(each["kvs"]) for (each,) in calls], [2500] * 6)

    @marks.long
    def test_pages_of_old_revision(self) -> None:
        """Only the first page of an old revision counts the range, and a compaction still ends the pages."""
        self.fill(1000)
        revision = self.call("Range", key=b"k").header.revision
        self.native(commands.delete_range(b"", b""))
        counts, count = [], Store.count_in_steps
        self.patch(Store, "count_in_steps", lambda *given: counts.append(1) or count(*given))
        request, found = {**ALL_KEYS, "revision": revision, "limit": 300}, []
        for _ in range(4):
            page = self.call("Range", **request)
            found.append((page.count, len(page.kvs), page.more))
            request["key"] = page.kvs[-1].key + b"\0"
        self.assertEqual((found, counts), ([(1000, 300, 1), (700, 300, 1), (400, 300, 1), (100, 100, 0)], [1]))
        self.native(commands.compact(revision + 1))
        for count_only in (False, True):
            self.assert_fails(11, "compacted", "Range", **request | {"key": b"0299\0", "count_only": count_only})

    def test_invalid_requests(self) -> None:
        """Invalid requests have etcd's codes and texts."""
        for method in ("Range", "Put", "DeleteRange", "Unlock"):
            self.assert_fails(3, "etcdserver: key is not provided", method)
            self.assert_fails(3, "0xFF, which is reserved", method, key=b"\xff\0\0\0\1k")
            self.assert_fails(3, "etcdserver: request is too large", method, key=b"k" * 4097)
        self.assert_fails(3, "value is provided", "Put", key=b"k", value=b"v", ignore_value=True)
        self.assert_fails(3, "lease is provided", "Put", key=b"k", lease=1, ignore_lease=True)
        self.assert_fails(5, "requested lease not found", "Put", key=b"k", lease=commands.KEEP_LEASE)
        self.assert_fails(3, "invalid sort option", "Range", **ALL_KEYS, sort_target=-1)
        self.assert_fails(3, "or result 9", "Txn", compare=[{"key": b"k", "result": 9}])
        self.assert_fails(3, "duplicate key given in txn request", "Txn", failure=puts(1) * 2)
        self.assert_fails(3, "key not found", "Txn", success=[{}])

    def test_operation_limit(self) -> None:
        """Each list of a transaction can have 128 operations, also with previous records."""
        full = puts(128, prev_kv=True)
        self.assertEqual(len(self.call("Txn", success=full, failure=full).responses), 128)
        deep: dict[str, Any] = {}
        for _ in range(8):
            deep = {"success": [{"request_txn": deep}]}
        for request in ({"success": puts(129)}, {"success": [{"request_txn": {"failure": full}}]}, deep):
            self.assert_fails(3, "too many operations in txn request", "Txn", **request)

    @marks.long
    def test_long_ranges(self) -> None:
        """Ranges of many steps are complete and sorted, need no entry in the log, and have a limit together."""
        self.fill(1300)
        index = self.replica(self.node).state().applied_index
        self.assertEqual(self.keys(), [b"%04d" % number for number in range(1300)])
        found = self.call("Range", **ALL_KEYS, sort_target=4, limit=2)
        self.assertEqual(([each.key for each in found.kvs], found.more, found.count), ([b"1299", b"1298"], True, 1300))
        responses = self.call("Txn", success=[{"request_range": ALL_KEYS}] * 2).responses
        self.assertEqual([len(each.response_range.kvs) for each in responses], [1300, 1300])
        self.assert_fails(8, "read the range with a limit", "Txn", success=[{"request_range": ALL_KEYS}] * 3)
        self.assertEqual(self.replica(self.node).state().applied_index, index)

    @marks.long
    def test_without_leader(self) -> None:
        """A node that is cut off serves only serializable reads, unless the client requires a leader."""
        self.native(commands.put(b"k", b""))
        patient = self.open("Watch", {"create_request": {"key": b"k"}})
        usual, self.context = self.context, replace(self.context, requires_leader=True)
        impatient = self.open("Watch", {"create_request": {"key": b"k"}})
        self.cluster.network.partition([self.node], set(NAMES) - {self.node})
        self.wait(lambda: impatient.ends)
        self.assertEqual((str(impatient.ends[0]), patient.ends), ("etcdserver: no leader", []))
        self.assert_fails(14, "no leader", "Range", key=b"k", serializable=True)
        self.context = usual
        self.assertEqual(self.call("Range", key=b"k", serializable=True).count, 1)
        self.assert_fails(14, "no leader", "Range", key=b"k")
        self.assert_fails(14, "no leader", "Txn", compare=[{"key": b"k"}])


class LeaseTests(EtcdTestCase):
    """The Lease service."""

    @marks.long
    def test_life(self) -> None:
        """A lease lives while it is renewed, and its loss is no error."""
        lease = self.call("LeaseGrant", TTL=3).ID
        self.call("Put", key=b"k", lease=lease)
        stream = self.open("LeaseKeepAlive")
        for _ in range(3):
            self.run_for(2)
            stream.request(ID=lease)
        found = self.call("LeaseTimeToLive", ID=lease, keys=True)
        self.assertEqual((found.grantedTTL, found.keys), (3, [b"k"]))
        self.assertEqual([each.ID for each in self.call("LeaseLeases").leases], [lease])
        self.run_for(5)
        stream.request(ID=lease)
        stream.requests.half_close()
        self.wait(lambda: stream.ends)
        self.assertEqual(([each.TTL for each in stream.responses], stream.ends), ([3, 3, 3, 0], [None]))
        self.assertEqual((self.call("LeaseTimeToLive", ID=lease).TTL, self.keys()), (-1, []))

    def test_grant(self) -> None:
        """Random ids have 53 bits with bit 31 set, and are drawn again if they exist; short times are raised."""
        taken = self.call("LeaseGrant", TTL=60, ID=Random(self.seed).getrandbits(53) | 2**31).ID
        lease = self.call("LeaseGrant", TTL=-5)
        self.assertEqual((taken == lease.ID, lease.ID >> 53, lease.ID >> 31 & 1, lease.TTL), (False, 0, 1, 1))
        self.assert_fails(11, "too large lease TTL", "LeaseGrant", TTL=2**62)
        self.assert_fails(3, "got -1", "LeaseGrant", ID=-1)

    def test_client_that_does_not_read(self) -> None:
        """Requests wait while the client does not read, up to a limit for each stream and one for all."""
        self.limits = Limits(max_body_bytes=10_000, max_buffered_body_bytes=15_000)
        for count, ends in ((25, [8]), (18, []), (18, [8]), (8, [])):
            stream = self.open("LeaseKeepAlive")
            stream.has_room = False
            stream.request(ID=0)
            self.wait(stream.responses.__len__)
            for _ in range(count - 1):
                stream.request(ID=0)
            self.assertEqual((len(stream.responses), [error and error.code for error in stream.ends]), (1, ends))


class WatchTests(EtcdTestCase):
    """The Watch service."""

    def watch(self, *watches: dict[str, Any]) -> ClientStream:
        """Open a stream with watches, by default of all keys."""
        return self.open("Watch", *({"create_request": {**ALL_KEYS, **each}} for each in watches))

    def test_ids(self) -> None:
        """Watches are answered in order, with chosen or free ids, or -1 if they are refused."""
        stream = self.watch(
            {}, {"watch_id": 1, "start_revision": 1}, {"watch_id": 1}, {"key": b"b", "range_end": b"a"}, {}
        )
        stream.request(cancel_request={"watch_id": 1})
        stream.request(cancel_request={"watch_id": 7})
        self.assertEqual(
            [(each.watch_id, each.created, each.canceled) for each in stream.responses],
            [(0, 1, 0), (1, 1, 0), (-1, 1, 1), (-1, 1, 1), (2, 1, 0), (1, 0, 1)],
        )
        stream.requests.close()
        self.assertEqual(self.replica(self.node).counters()["watchers"], 0)

    def test_many(self) -> None:
        """Hundreds of requests can wait for the first one."""
        self.assertEqual(len(self.watch({}, *[{"start_revision": 1}] * 600).responses), 601)

    def test_options(self) -> None:
        """Filters, previous records and future revisions apply, also after the last request."""
        deletes, future = (
            self.watch({"filters": [0], "prev_kv": True}),
            self.watch({"start_revision": 3, "filters": [1]}),
        )
        deletes.requests.half_close()
        self.native(commands.put(b"k", b"1"), commands.put(b"k", b"2"), commands.delete(b"k"))
        self.assertEqual(
            [(each.type, each.kv.mod_revision, each.prev_kv.value) for each in deletes.events], [(1, 4, b"2")]
        )
        self.assertEqual([(each.kv.value, each.HasField("prev_kv")) for each in future.events], [(b"2", False)])

    def test_past_revisions(self) -> None:
        """Past revisions share messages of a limited size."""
        self.native(*[commands.put(b"k", bytes(14_000))] * 5, commands.put(b"other", b""))
        stream = self.watch({"range_end": b"l", "start_revision": 1})
        self.assertEqual(
            [[event.kv.version for event in each.events] for each in stream.responses[1:]], [[1, 2], [3, 4], [5]]
        )

    def test_compacted(self) -> None:
        """A watch of compacted revisions is created, and then cancelled with the oldest revision."""
        self.native(*[commands.put(b"k", b"")] * 3, commands.compact(3))
        created, cancelled = self.watch({"start_revision": 2}).responses
        self.assertEqual((created.created, cancelled.canceled, cancelled.compact_revision), (True, True, 3))

    @marks.long
    def test_progress(self) -> None:
        """A progress request has one answer, after all events. Only watches that ask get regular reports."""
        self.native(*[commands.put(b"k", b"")] * 3)
        stream = self.watch({"progress_notify": True}, {"start_revision": 4})
        future = self.watch({"start_revision": 99, "progress_notify": True})
        stream.request(create_request={"key": b"k", "start_revision": 2})
        stream.request(progress_request={})
        self.run_for(11)
        found = [(each.watch_id, each.header.revision, len(each.events)) for each in stream.responses[3:]]
        self.assertEqual(found, [(2, 3, 2), (-1, 3, 0), (0, 3, 0)])
        self.assertEqual(len(future.responses), 1)

    @marks.long
    def test_large_revision(self) -> None:
        """A revision is one message, or fragments on request."""
        self.native(*(commands.put(b"%d" % number, bytes(4000)) for number in range(300)))
        whole, parts = self.watch({"prev_kv": True}), self.watch({"prev_kv": True, "fragment": True})
        self.native(commands.delete_range(b"", b""))
        self.assertEqual([len(each.events) for each in whole.responses[1:]], [300])
        self.assertEqual(([each.fragment for each in parts.responses[1:]], parts.events), ([True, False], whole.events))

    def test_memory_of_large_revisions(self) -> None:
        """Watches that hold too much of an incomplete revision end with 14, and the last one receives it."""
        self.native(*(commands.put(b"%d" % number, b"") for number in range(600)))
        streams, member = [self.watch({}) for _ in range(3)], self.api._member
        member.limits = replace(member.limits, max_unread_bytes=1000)
        self.native(commands.delete_range(b"", b""))
        found = sorted((len(each.events), [error.code for error in each.ends if error]) for each in streams)
        self.assertEqual((found, member.encoded_event_bytes), ([(0, [14]), (0, [14]), (600, [])], 0))

    @marks.long
    def test_slow_client(self) -> None:
        """Events wait for a slow client. If it stops reading, the stream ends with 14."""
        stream = self.watch({})
        stream.has_room = False
        self.native(*[commands.put(b"k", b"")] * 3)
        stream.requests.resume()
        self.run_for(31)
        self.assertEqual([each.kv.version for each in stream.events], [1, 2])
        self.assertEqual([error and error.code for error in stream.ends], [14])


class LockTests(EtcdTestCase):
    """The Lock and Election services."""

    def contend(self, method: str, lease: int, **fields: Any) -> list[Any]:
        """Begin to wait with a new lease."""
        self.call("LeaseGrant", TTL=100, ID=lease)
        outcomes = self.begin(method, name=b"n", lease=lease, **fields)
        self.run_for(0.2)
        return outcomes

    def test_queue(self) -> None:
        """Contenders get a lock in order, unless they have given up or lost their lease."""
        first, expired, cancelled = (self.contend("Lock", lease) for lease in (15, 14, 13))
        self.cancel()
        last = self.contend("Lock", 12)
        self.call("LeaseRevoke", ID=14)
        self.assertEqual((self.keys(), last), ([b"n/c", b"n/f"], []))
        self.call("Unlock", key=first[0]["key"])
        self.wait(lambda: last and expired)
        self.assertEqual((last[0]["key"], str(expired[0]), cancelled), (b"n/c", "mutex: session is expired", []))
        self.assertEqual(self.replica(self.node).counters()["watchers"], 0)

    def test_late_cancellation(self) -> None:
        """A cancelled request does not release the lock that its repeat at another node has acquired."""
        self.contend("Lock", 1)
        self.contend("Lock", 2)
        cancel = self.cancel
        self.cluster.network.partition([self.node], set(NAMES) - {self.node})
        self.node = self.cluster.leader() or ""
        self.call("Unlock", key=b"n/1")
        self.call("Lock", name=b"n", lease=2)
        self.cluster.network.heal()
        cancel()
        self.run_for(3)
        self.assertEqual(self.keys(), [b"n/2"])

    def test_without_lease(self) -> None:
        """A request without a lease gets one of a minute."""
        key = self.call("Lock", name=b"n").key
        self.assertEqual(self.call("LeaseTimeToLive", ID=int(key[2:], 16)).grantedTTL, 60)

    def test_election(self) -> None:
        """Observers see each leader and value, and a former leader cannot proclaim."""
        observer = self.open("Observe", {"name": b"n"})
        self.assert_fails(2, "election: no leader", "Leader", name=b"n")
        leader = self.contend("Campaign", 5, value=b"a")[0]["leader"]
        second = self.contend("Campaign", 6, value=b"d")
        self.begin("Proclaim", leader=leader, value=b"b")
        self.call("Proclaim", leader=leader, value=b"c")
        self.assertEqual((self.call("Leader", name=b"n").kv.lease, second), (5, []))
        self.call("Resign", leader=leader)
        self.wait(lambda: second)
        self.assert_fails(2, "election: not leader", "Proclaim", leader=leader)
        self.assertEqual([each.kv.value for each in observer.responses], [b"a", b"b", b"c", b"d"])


class FreeLockTests(EtcdTestCase):
    """Whether a request for a free lock takes a read round."""

    settings = replace(EtcdTestCase.settings, step_keys=64, step_seconds=0.3)
    EXPIRED = "mutex: session is expired"

    def setUp(self) -> None:
        super().setUp()
        self.follower, self.node = self.node, self.stabilize()
        for lease in (1, 2):
            self.call("LeaseGrant", TTL=100, ID=lease)
        self.run_for(1)

    def rounds(self) -> float:
        """Return how many read rounds the nodes have asked for."""
        return sum(self.replica(name).counters()["read_rounds"] for name in NAMES)

    def test_no_round(self) -> None:
        """A free lock or election takes none on any node, with or without a lease. The header has its revision."""
        for name in (self.node, self.follower):
            self.node, before = name, self.rounds()
            for lease in (1, 0):
                self.call("Unlock", key=self.call("Lock", name=b"n", lease=lease).key)
                won = self.call("Campaign", name=b"n", lease=lease, value=b"v")
                self.assertEqual(won.header.revision, won.leader.rev)
                self.call("Resign", leader={"key": won.leader.key, "rev": won.leader.rev})
            self.assertEqual(self.rounds(), before)

    def test_contended(self) -> None:
        """A second contender waits. The repeat of the holder's request takes a round, and returns the same key."""
        key, waiting = self.call("Lock", name=b"n", lease=1).key, self.begin("Lock", name=b"n", lease=2)
        self.run_for(0.2)
        before = self.rounds()
        self.assertEqual((self.call("Lock", name=b"n", lease=1).key, self.rounds(), waiting), (key, before + 1, []))

    def test_new_value(self) -> None:
        """A leader that campaigns again keeps its key, which gets the new value."""
        first, second = (self.call("Campaign", name=b"n", lease=1, value=value).leader for value in (b"a", b"b"))
        self.assertEqual((second, self.call("Leader", name=b"n").kv.value), (first, b"b"))

    def test_paused_leader(self) -> None:
        """A leader that was paused and deposed does not report a lock that another client has (B62)."""
        former, outcomes = self.node, self.begin("Lock", name=b"n", lease=1)
        resume = self.freeze_after_proposal(former)
        self.wait(lambda: self.cluster.leader() not in (None, former))
        self.node = self.follower
        self.call("Unlock", key=b"n/1")
        self.call("Lock", name=b"n", lease=2)
        resume()
        self.wait(lambda: outcomes)
        self.assertEqual(str(outcomes[0]), self.EXPIRED)

    def test_lease_ends_in_a_pause(self) -> None:
        """A lease that ends during a short pause of the leader takes a round."""
        self.call("LeaseGrant", TTL=1, ID=3)
        self.run_for(0.7)
        before, outcomes = self.rounds(), self.begin("Lock", name=b"n", lease=3)
        resume = self.freeze_after_proposal(self.node)
        self.run_for(0.3)
        resume()
        self.wait(lambda: outcomes)
        self.assertEqual(self.rounds(), before + 1)

    def test_lease_revoked_in_the_same_entry(self) -> None:
        """A lock is not reported if the node has already applied the end of its lease."""
        outcomes = self.begin("Lock", name=b"n", lease=1)
        self.call("LeaseRevoke", ID=1)
        self.wait(lambda: outcomes)
        self.assertEqual(str(outcomes[0]), self.EXPIRED)

    @marks.long
    def test_long_command(self) -> None:
        """No node reports a lock whose lease has expired while the request waited for a long command."""
        leader = self.node
        for lease, name in ((3, leader), (4, self.follower)):
            self.node = name
            for part in range(4):
                self.native(commands.transaction((), [commands.put(b"k%d/%d" % (part, n), b"") for n in range(128)]))
            self.call("LeaseGrant", TTL=1, ID=lease)
            self.write(leader, commands.delete_range(b"k", b"l"))
            self.run_for(0.1)
            self.assert_fails(2, self.EXPIRED, "Lock", name=b"n", lease=lease)


class MaintenanceTests(EtcdTestCase):
    """The Cluster and Maintenance services."""

    def test_members(self) -> None:
        """The ids of the member list are those of the headers, the status and leadership transfers."""
        ids = {each.name: each.ID for each in self.call("MemberList").members}
        status = self.call("Status")
        self.assertEqual((status.header.member_id, status.leader), (ids[self.node], ids[self.stabilize()]))
        self.call("MoveLeader", targetID=ids[self.node])
        self.assertEqual(self.stabilize(), self.node)
        self.assert_fails(9, "bad leader transferee", "MoveLeader", targetID=1)

    def test_alarms(self) -> None:
        """Alarms of clients are stored and listed, and a full disk is NOSPACE."""

        def alarms(**request: int) -> list[tuple[int, int]]:
            return [(each.memberID, each.alarm) for each in self.call("Alarm", **request).alarms]

        self.assertEqual([alarms(action=1, memberID=7, alarm=2), alarms(), alarms(alarm=1)], [[(7, 2)], [(7, 2)], []])
        self.assertEqual([alarms(action=2, memberID=7, alarm=2) for _ in range(2)], [[(7, 2)], []])
        status = {**self.replica(self.node).status(), "alarms": ["disk_full"]}
        self.patch(self.replica(self.node), "status", lambda: status)
        self.assertEqual(alarms(), [(self.call("Defragment").header.member_id, 1)])

    def test_hash(self) -> None:
        """The hash follows the state, and exists only for the current revision."""
        before = self.call("Hash").hash
        self.native(commands.put(b"k", b""))
        self.assertNotEqual(self.call("HashKV", revision=2).hash, before)
        self.assertEqual(self.call("HashKV").hash_revision, 2)
        self.assert_fails(9, "only for the current revision, 2", "HashKV", revision=1)
        self.native(commands.compact(2))
        self.assert_fails(11, "has been compacted", "HashKV", revision=1)

    def test_remove_member(self) -> None:
        """Members are promoted and removed by their numbers."""
        gone = next(
            each for each in self.call("MemberList").members if each.name not in (self.node, self.cluster.leader())
        )
        self.assert_fails(9, "can only promote a learner member", "MemberPromote", ID=gone.ID)
        demoted = self.replica(self.node).change_members({"demote": [gone.name], "force": True})
        self.wait(lambda: demoted.called and not demoted.paused)
        self.assertEqual([each.ID for each in self.call("MemberList").members if each.isLearner], [gone.ID])
        self.call("MemberPromote", ID=gone.ID)
        node = self.replica(self.node).driver.node
        self.wait(lambda: node.committed_configuration()[0].is_voter(gone.name) and not node.configuration.is_joint)
        self.assertEqual({each.name for each in self.call("MemberRemove", ID=gone.ID).members}, {*NAMES} - {gone.name})
        self.assert_fails(5, "member not found", "MemberRemove", ID=gone.ID)

    def test_health_check(self) -> None:
        """Without a leader, the server still serves, and the service ``readyz`` does not."""
        self.wait(lambda: self.replica(self.node).is_ready()[0])
        self.assertEqual([self.call("Check", service=name).status for name in ("", "readyz")], [1, 1])
        for name in {*NAMES} - {self.node}:
            self.cluster.crash(name, power_loss=False)
        self.run_for(5)
        self.assertEqual([self.call("Check", service=name).status for name in ("", "readyz")], [1, 2])
        self.assert_fails(5, "unknown service", "Check", service="other")

    def test_refused(self) -> None:
        """Methods that raftkv refuses name the command to use."""
        self.assert_fails(12, 'MemberAdd; use "raftkv member"', "MemberAdd")
