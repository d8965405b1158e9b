"""etcd's API in a simulated cluster, while nodes crash, are cut off and are upgraded."""

import os
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec

from raftkv.etcd.etcd_errors import UNAVAILABLE, EtcdError
from raftkv.kvstore import commands
from tests import marks
from tests.unit.etcd.etcd_model import BY_NAME, EtcdModel, RandomRequests, comparable
from tests.unit.etcd.simulated_etcd import ALL_KEYS, EtcdTestCase
from tests.unit.server.trio import NAMES

SEEDS = int(os.environ.get("RAFTKV_ETCD_SEEDS", "2"))


class FaultTestCase(EtcdTestCase):
    """A cluster with faults at random moments."""

    def clusters(self, count: int = SEEDS) -> Iterator[int]:
        """Start a new cluster for each seed."""
        for seed in range(count):
            self.seed = seed
            self.setUp()
            yield seed

    def disturb(self) -> None:
        """Inject one fault within the next milliseconds, and let the cluster recover and all calls end."""
        cluster, random = self.cluster, self.random
        self.run_for(random.uniform(0, 0.008))
        victim = random.choice((cluster.leader() or "n1", random.choice(NAMES)))
        match random.randrange(4):
            case 0:
                cluster.network.partition([victim], [name for name in NAMES if name != victim])
            case 1:
                cluster.transfer_leadership(None)
            case kind:
                cluster.crash(victim, power_loss=kind == 2)
        self.run_for(random.choice((0.1, 2.0)))
        cluster.network.heal()
        cluster.mend(victim)
        self.stabilize()
        self.run_for(6)


class FirstRevisionTests(FaultTestCase):
    """An empty store."""

    def first_calls(self) -> list[list[Any]]:
        """Begin calls at all nodes at once."""
        calls = []
        for name in NAMES:
            self.node = name
            calls += [self.begin("Range", key=b"k", serializable=True), self.begin("MemberList")]
        return calls

    def test_one_revision(self) -> None:
        """B103: simultaneous first calls take one revision, and leave no lock or lease."""
        calls = self.first_calls()
        self.wait(lambda: all(calls))
        self.assertEqual({each[0]["header"]["revision"] for each in calls}, {1})
        self.assertEqual(self.call("Put", key=b"k").header.revision, 2)
        state = self.replica(self.node).state()
        self.assertEqual((state.ticket_count, state.lease_count), (0, 0))

    @marks.long
    def test_faults(self) -> None:
        """B103: beside faults and writes of raftkv's API, no client sees revision 0 or writes revision 1."""
        answered = 0
        for seed in self.clusters(5 * SEEDS):
            calls, put = self.first_calls(), self.begin("Put", key=b"k")
            if seed % 2:
                self.run_for(self.random.uniform(0, 0.005))
                self.write(self.random.choice(NAMES), commands.put(b"native", b""))
            self.disturb()
            for outcomes, lowest in ((put, 2), *((each, 1) for each in calls)):
                if outcomes and not isinstance(outcomes[0], EtcdError):
                    answered += 1
                    self.assertGreaterEqual(outcomes[0]["header"]["revision"], lowest, seed)
            self.assertLessEqual(self.call("Range", key=b"k").header.revision, 2 + seed % 2, seed)
        self.assertGreater(answered, 5 * SEEDS)


@marks.long
class ModelTests(FaultTestCase):
    """Random requests at random nodes, and a watch that resumes after faults."""

    def setUp(self) -> None:
        super().setUp()
        self.model = EtcdModel()
        self.outcomes: Counter[str] = Counter()
        self.watched: list[Any] = []
        self.stream = self.open("Watch")

    def resume_watch(self) -> None:
        """Continue the watch of all keys on the present node."""
        self.stream.requests.close()
        self.watched += self.stream.events
        first = self.watched[-1].kv.mod_revision + 1 if self.watched else 1
        self.stream = self.open("Watch", {"create_request": {**ALL_KEYS, "start_revision": first}})

    def exercise(self, steps: int) -> None:
        """Compare responses, the final state and all events with the model."""
        self.resume_watch()
        for _ in range(steps):
            self.node = self.random.choice(NAMES)
            name, request = RandomRequests(self.random, self.model).draw()
            if name == "Put" and len(request) == 2 and self.random.random() < 0.5:
                self.model.apply(name, request)
                self.assertEqual(self.native(commands.put(request["key"], request["value"]))[1], self.model.revision)
            else:
                self.step(name, request)
        self.run_for(1)
        states = self.model.states
        for key, expected in states[-1].items():
            self.assertEqual(
                self.read(self.node, key)[::2], tuple(expected[f] for f in ("value", "mod_revision", "lease"))
            )
        changes = [
            (revision, key, states[revision].get(key, {}).get("value"))
            for revision in range(2, len(states))
            for key in sorted({*states[revision], *states[revision - 1]})
            if states[revision].get(key) != states[revision - 1].get(key)
        ]
        events = [*self.watched, *self.stream.events]
        found = [(each.kv.mod_revision, each.kv.key, None if each.type else each.kv.value) for each in events]
        self.assertEqual(sorted(found), changes, self.seed)

    def step(self, name: str, request: dict[str, Any]) -> None:
        """Make one call, possibly during a fault."""
        if name == "Compact":
            self.run_for(0.2)  # the watch catches up
        outcomes = self.begin(name, **request)
        if self.random.random() < 0.06:
            self.disturb()
            self.resume_watch()
        else:
            self.wait(lambda: outcomes)
        outcome = outcomes[0] if outcomes else EtcdError(UNAVAILABLE, "request timed out")
        if not isinstance(outcome, EtcdError):
            document = msgspec.to_builtins(BY_NAME[name].response.to_json(outcome))
        elif outcome.code != UNAVAILABLE:
            document = {"error": True, "message": outcome.message}
        else:
            self.outcomes[outcome.message.removeprefix("etcdserver: ")] += 1
            if outcome.message.endswith("request timed out") and self.has_changed():
                self.model.apply(name, request)
            return
        self.outcomes[name] += 1
        found, expected = comparable(document), self.model.apply(name, request)
        if name in ("Compact", "LeaseGrant") and isinstance(found, dict) and isinstance(expected, dict):
            found["header"] = expected["header"]  # that of the node, which may lag
        self.assertEqual(found, expected, f"seed {self.seed}: {name} {request}")

    def has_changed(self) -> bool:
        """Return whether the cluster has applied a write that the model has not."""
        state, model = self.replica(self.stabilize()).state(), self.model
        found = state.revision, state.compact_revision, state.lease_count
        return found != (model.revision, model.compacted, len(model.leases))

    def test_level_1(self) -> None:
        """B104: requests over both APIs give the results of etcd's rules."""
        for _ in self.clusters():
            self.exercise(200)
            self.assertGreater(self.outcomes["Txn"], 40)


@marks.long
class LeaseAndLockTests(FaultTestCase):
    """Leases and locks through faults."""

    def test_chosen_ids(self) -> None:
        """B105: ids of leases and waiting tickets cannot be chosen, and the counter skips the chosen ones."""
        for _ in self.clusters():
            self.native(commands.lock(b"l", ttl_ms=900_000))
            waiting = self.native(commands.lock(b"l", ttl_ms=900_000, wait_ms=900_000))[3]
            for lease in (waiting + 1, waiting + 2):
                self.call("LeaseGrant", TTL=500, ID=lease)
                self.disturb()
            for lease in (waiting - 1, waiting, waiting + 1):
                self.assert_fails(9, "etcdserver: lease already exists", "LeaseGrant", TTL=5, ID=lease)
            self.assertEqual(self.native(commands.grant(700_000))[1], waiting + 3)
            self.native(commands.unlock(b"l"))
            granted = [self.call("LeaseTimeToLive", ID=waiting + offset).grantedTTL for offset in range(4)]
            self.assertEqual(granted, [900, 500, 500, 700])

    def test_mutual_exclusion(self) -> None:
        """Clients that give up and repeat their requests at other nodes get a lock one at a time."""
        for seed in self.clusters():
            waiting: dict[int, tuple[list[Any], Any]] = {}
            leases = [self.call("LeaseGrant", TTL=10_000).ID for _ in range(4)]
            acquired = 0
            for _ in range(8):
                for lease in leases:
                    if lease in waiting:
                        waiting[lease][1]()
                    self.node = self.random.choice(NAMES)
                    waiting[lease] = self.begin("Lock", name=b"l", lease=lease), self.cancel
                self.disturb()
                held = [each[0]["key"] for each, _ in waiting.values() if each and isinstance(each[0], dict)]
                oldest = self.call("Range", **ALL_KEYS, sort_target=2, limit=1).kvs
                if held:
                    self.assertEqual(held, [oldest[0].key], seed)
                    self.call("Unlock", key=held[0])
                    acquired += 1
            self.assertGreater(acquired, 1)
