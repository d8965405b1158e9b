"""Plain puts and reads that arrive in the same turn."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftkv.config import Limits
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.kvstore import commands
from tests.etcd.simulated_etcd import EtcdTestCase


class CallBatchTests(EtcdTestCase):
    """A follower that knows the caller."""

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

    def test_own_outcomes(self) -> None:
        """Each call gets its own revision, record or error."""
        empty, a, invalid, leased, b = self.together(
            "Put", {}, {"key": b"a"}, {"key": b"\xff"}, {"key": b"c", "lease": 9}, {"key": b"b"}
        )
        self.assertEqual((empty, a["header"]["revision"], invalid, leased, b["header"]["revision"]), (3, 3, 3, 5, 4))
        self.assertEqual(self.sizes, [3])
        b, invalid, c, a = self.together("Range", *({"key": key} for key in (b"b", b"\xff", b"c", b"a")))
        self.assertEqual((b["kvs"][0]["mod_revision"], invalid, "kvs" in c, a["kvs"][0]["key"]), (4, 3, False, b"a"))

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
        facts = ({"host": "192.0.2.1"}, {"is_tls": True}, {"is_control": True}, {"user_names": ("dns:a",)})
        others = [replace(usual, peer=replace(usual.peer, **each)) for each in facts]
        for self.context in (usual, usual, replace(usual, token=b"t"), *others):
            self.begin("Put", key=b"k")
        self.run_for(1)
        self.assertEqual(self.sizes, [2, 1, 1, 1, 1, 1])

    def test_linearizable(self) -> None:
        """Reads see a write that another node has just acknowledged, also while earlier reads are pending."""
        for number in range(20):
            written = self.write(self.cluster.leader(), commands.put(b"old", b"v%d" % number))
            self.begin("Range", key=b"old")
            self.wait(written.__len__)
            for found in self.together("Range", {"key": b"old"}, {"key": b"old"}):
                self.assertEqual(found["kvs"][0]["value"], b"v%d" % number)

    def test_no_majority(self) -> None:
        """Without a majority, every call of a batch fails with status 14."""
        for name in sorted(set(self.cluster.nodes) - {self.node}):
            self.cluster.crash(name, power_loss=False)
        for method in ("Put", "Range"):
            self.assertEqual(self.together(method, {"key": b"a"}, {"key": b"old"}), [14, 14])
