"""Plain puts, reads, compare-and-swaps and keepalives that arrive in the same turn."""

from dataclasses import replace
from itertools import product
from typing import Any
from unittest import mock

from raftkv.config import Limits
from raftkv.etcd import call_batches
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.etcd_messages import PREFIX_BYTES
from raftkv.etcd.response_memory import FREE_BYTES, EncodedResponse
from raftkv.kvstore import account_commands, commands
from tests import marks
from tests.unit.etcd.etcd_model import BY_NAME
from tests.unit.etcd.simulated_etcd import EtcdTestCase


def swap(key, revision, *success, failure=None, **compare):
    """Return the fields of Kubernetes' transaction."""
    return {
        "compare": [{"key": key, **(compare or {"target": 2, "mod_revision": revision})}],
        "success": success or [{"request_put": {"key": key, "value": b"new"}}],
        "failure": [{"request_range": {"key": key}}] if failure is None else failure,
    }


def decoded(method, response):
    kind = BY_NAME[method].response
    is_encoded = type(response) is EncodedResponse
    return kind.decode(bytes(response.message[PREFIX_BYTES:])) if is_encoded else kind.create(**response)


class BatchTestCase(EtcdTestCase):
    """A follower that knows the caller.

    :ivar sizes: the number of commands of each write.
    """

    limits = Limits(max_batch_commands=8, max_batch_bytes=4096)

    def setUp(self) -> None:
        super().setUp()
        self.call("Put", key=b"old", value=b"1")
        self.sizes: list[int] = []
        replica = self.replica(self.node)
        write = replica.write
        self.patch(
            replica, "write", lambda puts, *more, **named: (self.sizes.append(len(puts)), write(puts, *more, **named))
        )

    def together(self, method: str, *requests: dict[str, Any]) -> list[Any]:
        """Return the response or the status code of each call."""
        calls = [self.begin(method, **each) for each in requests]
        self.wait(lambda: all(calls))
        return [outcome.code if isinstance(outcome, EtcdError) else outcome for (outcome,) in calls]


class CallBatchTests(BatchTestCase):
    """Puts and reads."""

    def test_own_outcomes(self) -> None:
        """Each call gets its own revision, record or error."""
        empty, a, invalid, leased, b = self.together(
            "Put", {}, {"key": b"a"}, {"key": b"\xff"}, {"key": b"c", "lease": 9}, {"key": b"b"}
        )
        self.assertEqual((empty, a["header"]["revision"], invalid, leased, b["header"]["revision"]), (3, 3, 3, 5, 4))
        self.assertEqual(self.sizes, [3])
        b, invalid, c, a = self.together("Range", *({"key": key} for key in (b"b", b"\xff", b"c", b"a")))
        self.assertEqual((b["kvs"][0]["mod_revision"], invalid, "kvs" in c, a["kvs"][0]["key"]), (4, 3, False, b"a"))

    def test_encoded_responses(self) -> None:
        """gRPC gets the same responses already encoded, and no field of one call remains in the next response."""
        lease = self.call("LeaseGrant", TTL=60).ID
        self.context = replace(self.context, is_binary=True)
        puts = {"key": b"leased", "value": b"v", "lease": lease}, {"key": b"empty"}
        written = [decoded("Put", each) for each in self.together("Put", *puts)]
        large = self.call("Put", key=b"large", value=bytes(FREE_BYTES + 1)).header
        self.assertEqual([each.header.revision for each in written], [large.revision - 2, large.revision - 1])
        self.assertEqual(written[0].header.member_id, large.member_id)
        keys = b"leased", b"empty", b"missing", b"large", b"old"
        found = self.together("Range", *({"key": key} for key in keys))
        self.assertEqual([type(each) is EncodedResponse for each in found], [True, True, False, False, True])
        self.assertEqual([decoded("Range", each) for each in found], [self.call("Range", key=key) for key in keys])

    def test_large_value(self) -> None:
        """The limit on values is exact."""
        puts = ({"key": b"k", "value": bytes(self.limits.max_value_bytes + more)} for more in (0, 1))
        largest, larger = self.together("Put", *puts)
        self.assertEqual((largest["header"]["revision"], larger), (3, 3))

    def test_sizes(self) -> None:
        """A batch stays within the limits of a log entry; a larger put is alone."""
        self.together("Put", *({"key": b"k", "value": bytes(size)} for size in (*[0] * 9, 5000, 1500, 1500, 1500)))
        self.assertEqual(self.sizes, [8, 1, 1, 2, 1])

    def test_callers_are_separate(self) -> None:
        """Calls that differ in their token, or in anything that identifies their connection, share no admission."""
        usual = self.context
        facts = ({"host": "127.0.0.2"}, {"is_tls": True}, {"is_control": True}, {"user_names": ("dns:a",)})
        others = [replace(usual, peer=replace(usual.peer, **each)) for each in facts]
        for self.context in (usual, usual, replace(usual, token=b"t"), replace(usual, is_binary=True), *others):
            self.begin("Put", key=b"k")
        self.run_for(1)
        self.assertEqual(self.sizes, [2, 1, 1, 1, 1, 1, 1])

    def test_linearizable(self) -> None:
        """Reads see a write that another node has just acknowledged, also while earlier reads are pending."""
        for number in range(20):
            written = self.write(self.cluster.leader(), commands.put(b"old", b"v%d" % number))
            self.begin("Range", key=b"old")
            self.wait(written.__len__)
            for found in self.together("Range", {"key": b"old"}, {"key": b"old"}):
                self.assertEqual(found["kvs"][0]["value"], b"v%d" % number)

    def test_read_with_limit(self) -> None:
        """Kubernetes' read of a key shares the barrier of other reads; one with another option is served alone."""
        replica, barriers = self.replica(self.node), []
        barrier = replica.barrier
        self.patch(replica, "barrier", lambda *more, **named: barriers.append(barrier(*more, **named)))
        options = ({}, {"limit": 1}, {"limit": 1, "keys_only": True})
        found = self.together("Range", *({"key": b"old", **each} for each in options))
        self.assertEqual(([each["kvs"][0]["value"] for each in found], len(barriers)), ([b"1", b"1", b""], 2))

    def test_no_majority(self) -> None:
        """Without a majority, every call of a batch fails with status 14."""
        for name in sorted(set(self.cluster.nodes) - {self.node}):
            self.cluster.crash(name, power_loss=False)
        for method in ("Put", "Range"):
            self.assertEqual(self.together(method, {"key": b"a"}, {"key": b"old"}), [14, 14])


class SwapTests(BatchTestCase):
    """Transactions in the shape of Kubernetes."""

    limits = Limits()

    def outcome(self, build, *, exists):
        """Return the response to a transaction and the record after it, with revisions counted from the key's."""
        before = [commands.delete(b"k"), commands.put(b"k" if exists else b"other", b"old")]
        written, state = [], self.replica(self.node).state()
        self.replica(self.node).write(before, written.extend)
        self.wait(lambda: written)
        base = state.revision
        (found,) = self.together("Txn", build(base))

        def relative(message):
            if type(message) is int:
                return message
            return [
                (field.name, value - base)
                if field.name.endswith("revision")
                else (field.name, [*map(relative, [value] if hasattr(value, "ListFields") else value)])
                if field.message_type
                else (field.name, value)
                for field, value in message.ListFields()
            ]

        response = found if type(found) is int else BY_NAME["Txn"].response.create(**found)
        return relative(response), relative(self.call("Range", key=b"k"))

    def check_variants(self) -> None:
        self.node = self.cluster.leader()
        self.call("LeaseGrant", ID=7, TTL=10_000)
        put, delete, get = "request_put", "request_delete_range", "request_range"
        writes = [{put: {"key": b"k", "value": b"v", "lease": lease}} for lease in (0, 7, 8)] + [
            {delete: {"key": b"k"}}
        ]
        builds = [
            lambda base, write=write, offset=offset: swap(b"k", 0 if offset is None else base + offset, write)
            for write, offset in product(writes, (None, 0, -1))
        ]
        others = [
            *({"target": target, "result": result} for target, result in product(range(5), range(4))),
            {"target": 0, "version": 1},
            {"target": 2, "mod_revision": -1},
            {"target": 2, "range_end": b"p"},
        ]
        builds += [lambda base, compare=compare: swap(b"k", 0, **compare) for compare in others]
        reads = ({"key": b"k", "keys_only": True}, {"key": b"z0"}, {"key": b"k", "revision": 2**40})
        failures = ([], [{get: {"key": b"k"}}] * 2, [writes[0]], *([{get: each}] for each in reads))
        builds += [lambda base, failure=failure: swap(b"k", 1, failure=failure) for failure in failures]
        options = ({"prev_kv": True}, {"ignore_value": True}, {"ignore_lease": True}, {"lease": -1}, {"key": b"z"})
        odd = [{put: {"key": b"k", **each}} for each in options] + [{delete: {"key": b"k", "prev_kv": True}}]
        builds += [lambda base, write=write: swap(b"k", base, write) for write in odd]
        for (number, build), exists in product(enumerate(builds), (True, False)):
            short = self.outcome(build, exists=exists)
            patch = self.patch(call_batches, "conditional_write", lambda request, checker: None)
            self.assertEqual(short, self.outcome(build, exists=exists), (number, exists))
            patch.restore()

    @marks.long
    def test_like_any_transaction(self) -> None:
        """Response and effect are those of the general path, in this shape and near it."""
        self.check_variants()

    @marks.long
    def test_like_any_transaction_with_accounts(self) -> None:
        """The same holds when the rights of a write are checked."""
        self.cluster.starts_empty = False  # switches off the reference store, which has no accounts
        self.native(account_commands.set_user("ann"))
        self.check_variants()

    def test_one_winner(self) -> None:
        """Swaps share a write. Those that lose get the record of the winner."""
        won, lost, created = self.together("Txn", swap(b"old", 2), swap(b"old", 2), swap(b"new", 0))
        self.assertEqual(([each["succeeded"] for each in (won, lost, created)], self.sizes), ([True, False, True], [3]))
        self.assertEqual(lost["responses"][0]["response_range"]["kvs"][0]["mod_revision"], won["header"]["revision"])

    def test_lagging_follower(self) -> None:
        """A failed swap returns the record that another node has acknowledged, although this one lacked it."""
        deaf = self.patch(self.cluster.nodes[self.node].raft, "step", lambda message: None)
        written = self.write(self.cluster.leader(), commands.put(b"old", b"2"))
        self.wait(lambda: written)
        outcomes = self.begin("Txn", **swap(b"old", 1))
        self.run_for(0.2)
        deaf.restore()
        self.wait(lambda: outcomes)
        self.assertEqual(outcomes[0]["responses"][0]["response_range"]["kvs"][0]["value"], b"2")

    def test_compare_holds_again(self) -> None:
        """A create that has met a key is not reported as failed at a revision at which the key is gone."""
        delete = {"request_delete_range": {"key": b"old"}}
        created, deleted = self.together("Txn", swap(b"old", 0), swap(b"old", 2, delete))
        self.assertEqual(
            [(each["succeeded"], each["header"]["revision"]) for each in (deleted, created)], [(1, 3), (1, 4)]
        )

    def test_hosts_share_an_entry(self) -> None:
        """The batches of several hosts are in one log entry."""
        self.node, usual = self.cluster.leader(), self.context
        contexts = [replace(usual, peer=replace(usual.peer, host=f"127.0.1.{number}")) for number in range(4)]
        for self.context in contexts:
            self.call("Range", key=b"old")
        state, calls = self.replica(self.node).state(), []
        before = state.applied_index
        for number, self.context in enumerate(contexts * 2):
            calls.append(self.begin("Txn", **swap(b"%d" % number, 0)))
        self.wait(lambda: all(calls))
        self.assertEqual((state.applied_index - before, state.key_count), (1, 9))


class KeepaliveTests(BatchTestCase):
    """The keepalives of one stream."""

    def test_shared_write(self) -> None:
        """Those of one turn share writes within the limit of an entry, and each gets the TTL of its lease."""
        for lease in (1, 2):
            self.call("LeaseGrant", ID=lease, TTL=100 * lease)
        stream, leases = self.open("LeaseKeepAlive"), [-1, *[1, 2, 3] * 3]
        self.sizes.clear()
        for lease in leases:
            stream.request(ID=lease)
        stream.requests.half_close()
        self.wait(lambda: stream.ends)
        expected = [(lease, {1: 100, 2: 200}.get(lease, 0)) for lease in leases]
        self.assertCountEqual([(each.ID, each.TTL) for each in stream.responses], expected)
        self.assertEqual((self.sizes, stream.ends), ([8, 1], [None]))

    def test_repeats(self) -> None:
        """The repeats of a late keepalive share one command, and each gets a response."""
        self.call("LeaseGrant", ID=1, TTL=100)
        stream = self.open("LeaseKeepAlive")
        self.sizes.clear()
        for _ in range(5):
            stream.request(ID=1)
        stream.requests.half_close()
        self.wait(lambda: stream.ends)
        self.assertEqual((self.sizes, [each.TTL for each in stream.responses]), ([1], [100] * 5))

    def test_during_long_command(self) -> None:
        """Then each is written alone, so that a lease that has ended does not delay the responses for the others."""
        self.call("LeaseGrant", ID=1, TTL=100)
        stream, replica = self.open("LeaseKeepAlive"), self.replica(self.node)
        self.sizes.clear()
        busy = mock.Mock(wraps=replica.state(), is_applying=True)
        access = stream.requests.call.store
        self.patch(access, "_key_value", mock.Mock(wraps=replica, state=lambda: busy))
        for lease in (1, 2):
            stream.request(ID=lease)
        self.wait(lambda: len(stream.responses) == 2)
        self.assertEqual((self.sizes, [each.TTL for each in stream.responses]), ([1, 1], [100, 0]))
