"""B108: a mirror between two simulated clusters."""

import contextlib
import hashlib
import itertools
import json
import math
from collections import deque
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.mirror import foreign_writes
from raftkv.cli.mirror.etcd_endpoint import EndpointError
from raftkv.cli.mirror.key_mirror import MAX_BYTES, Mirror
from raftkv.cli.mirror.mirrored_range import MirroredRange, MirrorError, prefix_bounds
from raftkv.etcd.etcd_calls import CallContext
from raftkv.etcd.etcd_errors import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    OUT_OF_RANGE,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    EtcdError,
)
from tests import marks
from tests.simulator.cluster import ClusterSettings, SimulatedCluster
from tests.simulator.network import NetworkSettings
from tests.support.fake_node import ports_of
from tests.unit.etcd.etcd_model import BY_NAME


class Killed(Exception):
    """Ends a mirror."""


class SimulatedEndpoint:
    """etcd's API on the leader of a simulated cluster."""

    def __init__(self, seed, sleep):
        self.cluster = SimulatedCluster(settings=ClusterSettings(), network_settings=NetworkSettings(), seed=seed)
        self.cluster.start_all()
        self.sleep = sleep
        self.random = Random(seed)
        self.apis = {}
        self.history_id = ""  # as for etcd

    def leader(self):
        self.cluster.clock.run_while(lambda: self.cluster.leader() is None, limit_seconds=30)
        name = self.cluster.leader()
        life, limits = self.cluster.nodes[name].life, self.cluster.config(name).limits
        if life.replica not in self.apis:
            self.apis[life.replica] = ports_of(life.replica, life.clock, random=self.random, limits=limits).api.etcd
        return life, self.apis[life.replica]

    def call(self, name, **request):
        if name == "LeaseKeepAlive":
            with contextlib.closing(SimulatedStream(self, name, request)) as stream:
                self.cluster.clock.run_while(lambda: not (stream.responses or stream.has_ended), limit_seconds=30)
                return stream.receive(0)
        (life, api), method, outcomes = self.leader(), BY_NAME[name], []
        life.clock.run(lambda: api.call(method.path, method.request.create(**request), CallContext(), outcomes.append))
        self.cluster.clock.run_while(lambda: not outcomes, limit_seconds=30)
        if isinstance(outcomes[0], EtcdError):
            raise EndpointError(outcomes[0].code, outcomes[0].message)
        return method.response.create(**outcomes[0])

    def put(self, key, value=b"value", **more):
        self.call("Put", key=key, value=value, **more)

    def compact(self):
        self.call("Compact", revision=self.call("Range", key=b"any").header.revision)

    def content(self, prefix):
        records = self.call("Range", **prefix_bounds(prefix)).kvs
        return {record.key.removeprefix(prefix): (record.value, bool(record.lease)) for record in records}

    def restart_leader(self):
        self.leader()
        name = self.cluster.leader()
        self.cluster.crash(name, power_loss=True)
        self.cluster.start(name)
        self.sleep(3)


class SimulatedStream:
    """Both ends of a stream with one request."""

    def __init__(self, endpoint, name, request):
        self.method = BY_NAME[name]
        self.endpoint, self.responses, self.has_ended = endpoint, deque(), False
        self.life, api = endpoint.leader()
        self.stream = api.open(self.method.path, CallContext(), self)
        self.life.clock.run(lambda: self.stream.receive(self.method.request.create(**request)))

    def send(self, response):
        self.responses.append(self.method.response.create(**response))
        return True

    def end(self, error):
        self.has_ended = True

    def receive(self, timeout_seconds):
        if self.responses:
            return self.responses.popleft()
        if self.has_ended or self.endpoint.leader()[0] is not self.life:
            raise EndpointError(UNAVAILABLE, "connection lost")
        self.endpoint.sleep(timeout_seconds)
        return self.responses.popleft() if self.responses else None

    def close(self):
        self.stream.close()


class Intercepted:
    """An endpoint as the mirror sees it: ``intercept(call, name, request)`` makes each call."""

    def __init__(self, endpoint, intercept):
        self.call = lambda name, **request: intercept(lambda: endpoint.call(name, **request), name, request)
        self.watch = lambda **request: SimulatedStream(endpoint, "Watch", {"create_request": request})
        self.endpoint = endpoint

    @property
    def history_id(self):
        return self.endpoint.history_id


class MirrorTests(SynchronousTestCase):
    """A mirror from ``a/`` to ``b/``. The test is also its report."""

    def setUp(self):
        self.now = 0.0
        self.source, self.destination = SimulatedEndpoint(1, self.sleep), SimulatedEndpoint(2, self.sleep)
        self.sleep(5)
        self.owners = map(str, itertools.count())
        self.copies, self.retries, self.transactions = [], [], []
        self.prefixes = {"prefix": b"a/", "destination_prefix": b"b/"}

    def sleep(self, seconds):
        self.now += seconds
        for side in (self.source, self.destination):
            side.cluster.clock.advance(seconds)

    def copying(self, keys):
        self.assertGreaterEqual(keys, 0)

    comparing = copying

    def copied(self, keys, written, revision):
        self.copies.append((keys, written))

    def retrying(self, reason):
        self.retries.append(reason)
        self.assertLess(len(self.retries), 300, self.retries[-5:])

    def following(self, revision, lag_revisions, lag_seconds):
        if not lag_revisions:
            if not self.steps:
                raise Killed
            self.steps.pop(0)()

    def mirror(self, *steps, intercept=lambda call, name, request: call()):
        """Run a mirror. Each time it reports no lag, take the next step; after the last one, kill it."""

        def record(call, name, request):
            if name == "Txn" and request["success"][:-1]:
                self.transactions.append(request["success"][:-1])
            return intercept(call, name, request)

        self.steps = list(steps)
        with contextlib.suppress(Killed):
            sides = (Intercepted(side, record) for side in (self.source, self.destination))
            mirrored = MirroredRange(*sides, **self.prefixes)
            Mirror(mirrored, self, owner=next(self.owners), now=lambda: self.now, sleep=self.sleep).run()

    def differences(self):
        mirrored = MirroredRange(self.source, self.destination, **self.prefixes)
        return mirrored.compare(self.sleep, self.copying).differences

    def assert_equal(self):
        source, destination = self.prefixes.values()
        self.assertEqual(self.destination.content(destination), self.source.content(source))
        self.assertEqual(self.differences(), [])

    def fill(self, count, start=0):
        for first in range(start, start + count, 100):
            keys = [b"a/%03d" % number for number in range(first, min(first + 100, start + count))]
            self.source.call("Txn", success=[{"request_put": {"key": key, "value": b"\xff" + key}} for key in keys])

    def test_binary_keys(self):
        """Keys that are not UTF-8 are copied, and so are their changes."""
        self.source.put(b"a/\xfd")
        self.mirror(lambda: self.source.put(b"a/\xff\xff"))
        self.assertEqual(len(self.source.content(b"a/")), 2)
        self.assert_equal()

    @marks.long
    def test_resume(self):
        """A second start copies only the later changes, and no key outside the prefix."""
        self.fill(200)
        self.mirror(lambda: self.source.put(b"outside"))
        self.source.call("DeleteRange", key=b"a/001")
        self.mirror(lambda: self.source.put(b"a/empty", b""))
        self.assertEqual([len(each) for each in self.transactions], [127, 73, 1, 1])
        self.assertEqual(self.copies, [(200, 200)])
        self.assert_equal()

    def hold_back_events(self):
        """Let watches deliver nothing, like a proxy that buffers."""
        self.patch(SimulatedStream, "send", lambda stream, response: True)

    @marks.long
    def test_events_held_back(self):
        """While a watch delivers nothing, a lag of 0 is reported only after puts and deletes are copied."""
        self.hold_back_events()
        self.fill(3)
        self.mirror(
            lambda: self.source.put(b"a/000", b"changed"),
            self.assert_equal,
            lambda: self.source.call("DeleteRange", key=b"a/001"),
            self.assert_equal,
            lambda: (self.source.call("DeleteRange", key=b"a/002"), self.source.put(b"a/new")),
            self.assert_equal,
            lambda: (self.source.call("DeleteRange", key=b"a/new"), self.source.put(b"other"), self.source.compact()),
            self.assert_equal,
        )
        self.assertIn("proxy", self.retries[0])

    @marks.long
    def test_writes_outside(self):
        """Writes and compactions outside the range end in a lag of 0, without another copy."""
        self.fill(3)
        self.mirror(*[lambda: (self.source.put(b"outside"), self.source.compact())] * 3)
        self.assertEqual((self.copies, self.retries), ([(3, 3)], []))

    @marks.long
    def test_revisions(self):
        """A revision is split only if it does not fit into one transaction."""
        self.mirror(lambda: self.fill(200), lambda: self.source.call("DeleteRange", **prefix_bounds(b"a/")))
        self.assertEqual([len(each) for each in self.transactions], [100, 100, 127, 73])
        self.assert_equal()

    @marks.long
    def test_large_values(self):
        """Transactions are limited in bytes too."""
        for key in (b"a/1", b"a/2", b"a/3"):
            self.source.put(key, bytes(MAX_BYTES * 2 // 5))
        self.mirror()
        self.assertEqual([len(each) for each in self.transactions], [2, 1])

    def test_not_empty(self):
        """The first start refuses a destination with keys, and writes nothing."""
        self.destination.put(b"b/mine")
        self.assertIn("'b/mine'", str(self.assertRaises(MirrorError, self.mirror)))
        self.assertEqual(list(self.destination.content(b"")), [b"b/mine"])

    def assert_refused(self, text, *steps):
        """Check that each start fails and changes no key, until the checkpoint is reset."""
        before = self.destination.content(b"b/")
        for taken in (steps, ()):
            self.assertIn(text, str(self.assertRaises(MirrorError, self.mirror, *taken)))
        self.assertEqual(self.destination.content(b"b/"), before)
        self.destination.put(self.checkpoint_key(), b"{}")
        self.mirror()
        self.assert_equal()

    def checkpoint_key(self):
        return MirroredRange(self.source, self.destination, **self.prefixes).checkpoint_key

    def compact_later_revision(self):
        for _ in range(2):
            self.source.put(b"outside")
        self.source.compact()

    @marks.long
    def test_written_after_the_stop(self):
        """A key that a program has added or changed in the destination is neither deleted nor reverted."""
        self.fill(3)
        self.mirror()
        for key in (b"b/new", b"b/001"):
            self.destination.put(key, b"of a program")
            self.compact_later_revision()
            self.assert_refused(f"'{key.decode()}' was written")

    @marks.long
    def test_deleted_after_the_stop(self):
        """A key that a program has deleted in the destination does not return."""
        self.source.history_id = "first"
        self.fill(3)
        self.mirror()
        for prepare in (lambda: None, self.compact_later_revision):
            self.destination.call("DeleteRange", key=b"b/001")
            prepare()
            self.assert_refused("'b/001'")

    def assert_kept(self, key, *steps):
        """Check that a running mirror and the next one fail with a program's key, until the checkpoint is reset."""
        for taken in (steps, ()):
            self.assertIn(f"'b/{key.decode()}' was written", str(self.assertRaises(MirrorError, self.mirror, *taken)))
            self.assertEqual(self.destination.content(b"b/")[key], (b"of a program", False))
        self.destination.put(self.checkpoint_key(), b"{}")
        self.mirror()
        self.assert_equal()

    def write_as_program(self, key=b"b/k"):
        self.destination.put(key, b"of a program")

    def hold_back_destination_events(self):
        send = SimulatedStream.send
        self.patch(
            SimulatedStream, "send", lambda stream, each: stream.endpoint is self.destination or send(stream, each)
        )

    def test_written_while_running(self):
        """A program's value is not overwritten, although another change has moved the checkpoint past it."""
        self.source.put(b"a/k")
        self.assert_kept(
            b"k", lambda: (self.write_as_program(), self.source.put(b"a/other")), lambda: self.source.put(b"a/k")
        )

    @marks.long
    def test_written_while_idle(self):
        """A mirror that has nothing to copy notices a program's key."""
        self.assert_kept(b"k", self.write_as_program, *[lambda: None] * 3)

    @marks.long
    def test_written_unnoticed(self):
        """Without events of the destination, neither a put nor a delete replaces a program's value."""
        self.hold_back_destination_events()
        for change in (lambda: self.source.put(b"a/k"), lambda: self.source.call("DeleteRange", key=b"a/k")):
            self.assert_kept(
                b"k",
                lambda: (self.destination.put(b"outside"), self.source.put(b"a/k")),
                lambda: (self.write_as_program(), self.source.put(b"a/other")),
                change,
            )

    @marks.long
    def test_written_before_a_kill(self):
        """The next start finds a program's key between the mirror's own, although both sides have compacted."""
        self.hold_back_destination_events()
        self.mirror(lambda: (self.write_as_program(), self.source.put(b"a/1")), lambda: self.source.put(b"a/2"))
        self.compact_later_revision()
        self.destination.compact()
        self.assert_kept(b"k")

    @marks.long
    def test_written_before_a_compaction(self):
        """A program's key is noticed if the destination has compacted its event."""

        def write():
            self.write_as_program()
            self.destination.put(b"outside")
            self.destination.compact()

        self.assert_kept(b"k", write, *[lambda: None] * 3)

    def share_destination(self):
        """Change two keys of the source, after other writes to the destination that no mirror may refuse."""
        self.destination.put(b"outside")
        self.destination.put(b"raftkv-mirror/other")
        self.source.put(b"a/same")
        self.source.put(b"a/%d" % self.now)

    @marks.long
    def test_shared_destination(self):
        """Writes outside the range, and other checkpoints inside it, cause no retry and no read of the range."""
        self.prefixes["destination_prefix"], scans = b"r", []

        def count(call, name, request):
            if request.get("key") == b"r" and "min_mod_revision" in request:
                scans.append(request)
            return call()

        self.patch(foreign_writes, "MAX_UNCHECKED", 3)
        self.mirror(*[self.share_destination] * 8, intercept=count)
        self.assertEqual(self.retries, [])
        self.assertEqual(len(scans), 1)
        self.assertEqual(self.differences(), [])

    @marks.long
    def test_shared_destination_without_events(self):
        """Without events of the destination, the checkpoint stays small, and a restart knows the mirror's own keys."""
        self.hold_back_destination_events()
        self.patch(foreign_writes, "MAX_UNCHECKED", 3)
        self.mirror(*[self.share_destination] * 7)
        stored = json.loads(self.destination.call("Range", key=self.checkpoint_key()).kvs[0].value)
        self.assertIn(len(stored["own_revisions"]), (1, 2, 3))
        self.mirror(self.assert_equal)
        self.assertEqual(self.retries, [])

    @marks.long
    def test_shared_destination_refuses_watches(self):
        """A full quota of watches causes no retry, and a program's key is still noticed."""
        send, refusals = SimulatedStream.send, []

        def refuse(stream, response):
            if stream.endpoint is not self.destination:
                return send(stream, response)
            refusals.append(stream)
            stream.has_ended = True
            return send(stream, {"created": True, "canceled": True, "cancel_reason": "max_watches"})

        self.patch(SimulatedStream, "send", refuse)
        self.patch(foreign_writes, "MAX_UNCHECKED", 3)
        self.mirror(*[self.share_destination] * 7)
        self.assertEqual(self.retries, [])
        self.assertIn(len(set(refusals)), (2, 3))
        self.assert_equal()
        self.assert_kept(b"k", self.write_as_program, *[self.share_destination] * 7)

    @marks.long
    def test_long_keys(self):
        """A key counts twice for the size of a transaction, since it is also compared."""
        for key in (b"a/1", b"a/2"):
            self.source.put(key + b"x" * 200, bytes(MAX_BYTES // 2 - 300))
        self.mirror()
        self.assertEqual([len(each) for each in self.transactions], [1, 1])

    def bootstrap_source_again(self, *keys, history_id=""):
        other = SimulatedEndpoint(3, self.sleep)
        self.source.cluster, self.source.history_id = other.cluster, history_id
        self.sleep(5)
        for key in keys:
            self.source.put(key)

    @marks.long
    def test_other_source(self):
        """Without a history id, the keys show that the source was bootstrapped again, also to a running mirror."""
        self.fill(3)
        self.mirror()
        self.bootstrap_source_again(b"a/x", b"a/y")
        self.assert_refused("'b/000'")
        self.assert_refused("'b/x'", lambda: self.bootstrap_source_again(b"1", b"2", b"3"))

    @marks.long
    def test_other_history(self):
        """The history id shows that, even if the source has compacted the revision of the checkpoint."""
        self.source.history_id = "first"
        self.fill(3)
        self.mirror()
        self.bootstrap_source_again(history_id="second")
        self.compact_later_revision()
        self.assert_refused("another history")

    def assert_refusal_lasts(self, text, *steps, **options):
        """Check that a refusal outlasts further writes and a compaction of the source."""
        self.assertIn(text, str(self.assertRaises(MirrorError, self.mirror, *steps, **options)))
        for _ in range(5):
            self.compact_later_revision()
        self.assertEqual(len(self.destination.content(b"b/")), 3)
        self.assert_refused(text)

    @marks.long
    def test_emptied_source(self):
        """The refusal of an empty source lasts, even if the destination fails when the mirror first stores it."""
        self.fill(3)
        self.mirror()
        self.bootstrap_source_again()
        failures = [EndpointError(UNAVAILABLE, "connection lost")]

        def fail_once(call, name, request):
            if name == "Txn" and failures:
                raise failures.pop()
            return call()

        self.assert_refusal_lasts("was copied from it", intercept=fail_once)

    @marks.long
    def test_refilled_source(self):
        """So does the refusal of a source with other keys at the copied revision."""
        self.fill(3)
        self.mirror()
        self.bootstrap_source_again(b"a/x", b"a/y")
        self.assert_refusal_lasts("'b/000'")

    @marks.long
    def test_emptied_during_a_copy(self):
        """A running mirror also notices an emptied source while its checkpoint has no revision."""
        self.fill(3)
        self.mirror()
        self.destination.put(self.checkpoint_key(), b"{}")
        pending = [self.bootstrap_source_again]

        def empty_the_source(call, name, request):
            if name == "Range" and request["key"] == b"a/" and request.get("limit") and pending:
                pending.pop()()
                raise EndpointError(UNAVAILABLE, "connection lost")
            return call()

        self.assert_refusal_lasts("has gone back", intercept=empty_the_source)

    @marks.long
    def test_checkpoint_without_history(self):
        """A checkpoint of 0.10.0 continues without a new copy, and gets the history id."""
        self.fill(3)
        self.mirror()
        revision = self.source.call("Range", key=b"any").header.revision
        earlier = {"revision": revision, "is_exact": True, "has_leases": False, "owner": "a/a"}
        self.destination.put(self.checkpoint_key(), json.dumps(earlier).encode())
        self.source.history_id = "first"
        self.source.put(b"a/later")
        self.mirror(self.assert_equal)
        self.assertEqual(self.copies, [(3, 3)])
        stored = json.loads(self.destination.call("Range", key=self.checkpoint_key()).kvs[0].value)
        self.assertEqual(stored["history_id"], "first")

    @marks.long
    def test_checkpoints(self):
        """The checkpoints of other mirrors are not copied."""
        self.prefixes = {"prefix": b"", "destination_prefix": b""}
        self.source.put(b"raftkv-mirror/other1")
        self.mirror(lambda: self.source.put(b"raftkv-mirror/other2"))
        self.assertEqual(self.transactions, [])
        self.assertEqual(self.differences(), [])

    def test_loop(self):
        """Overlapping ranges of one cluster are refused."""
        self.destination, self.prefixes["destination_prefix"] = self.source, b"a/copy/"
        self.assertIn("overlap", str(self.assertRaises(MirrorError, self.mirror)))
        self.assertEqual(self.source.content(b""), {})

    @marks.long
    def test_second_process(self):
        """A mirror ends when another one has started, even if it has nothing to write."""

        def start_another():
            self.mirror()
            self.steps = [lambda: None] * 3

        self.assertIn("another mirror", str(self.assertRaises(MirrorError, self.mirror, start_another)))

    @marks.long
    def test_compacted(self):
        """After a compaction of the source, only the differences are written."""
        self.fill(50)
        self.mirror()
        self.source.put(b"a/001", b"changed")
        self.source.call("DeleteRange", key=b"a/002")
        self.source.compact()
        self.mirror(lambda: self.source.put(b"a/later"))
        self.assertEqual(self.copies, [(50, 50), (49, 2)])
        self.assert_equal()

    @marks.long
    def test_refused_key(self):
        """The error names a key that the destination refuses; after its removal, the mirror continues."""

        def refuse(call, name, request):
            if "b/007" in repr(request.get("success")):
                raise EndpointError(INVALID_ARGUMENT, "request is too large")
            return call()

        error = self.assertRaises(MirrorError, self.mirror, lambda: self.fill(20), intercept=refuse)
        self.assertIn("'b/007'", str(error))
        self.source.call("DeleteRange", key=b"a/007")
        self.mirror(intercept=refuse)
        self.assert_equal()

    @marks.long
    def test_leases(self):
        """The copy of a lease has the same keys. It is renewed, restored after a pause, and ends with the original."""
        lease = self.source.call("LeaseGrant", TTL=5).ID
        self.source.put(b"a/1", lease=lease)

        def renew():
            self.source.call("LeaseKeepAlive", ID=lease)

        def pause():
            for _ in range(10):
                renew()
                self.sleep(1)
            self.assertEqual(self.destination.content(b"b/"), {})

        self.mirror(lambda: self.source.put(b"a/2", lease=lease), *[renew] * 8)
        (copy,) = self.destination.call("LeaseLeases").leases
        found = self.destination.call("LeaseTimeToLive", ID=copy.ID, keys=True)
        self.assertEqual((found.grantedTTL, sorted(found.keys), self.retries), (8, [b"b/1", b"b/2"], []))
        pause()
        self.mirror(self.assert_equal, pause, self.assert_equal, *[lambda: None] * 12)
        self.assertEqual(self.copies, [(1, 1), (2, 2), (2, 2)])
        self.assertEqual(list(self.destination.call("LeaseLeases").leases), [])

    def unsalted_checkpoint(self):
        """Write a checkpoint as 0.4.0 does, and return its key and the id that 0.4.0 gives the copy of a new lease."""
        lease = self.source.call("LeaseGrant", TTL=600).ID
        self.source.put(b"a/1", lease=lease)
        key = MirroredRange(self.source, self.destination, **self.prefixes).checkpoint_key
        self.destination.put(key, b'{"revision":0,"is_exact":false,"has_leases":true,"owner":"5f3a"}')
        return key, int.from_bytes(hashlib.sha256(b"%b/%d" % (key, lease)).digest()) % 2**53 | 2**31

    @marks.long
    def test_existing_lease_ids(self):
        """A checkpoint of 0.4.0 keeps its lease ids."""
        key, copy = self.unsalted_checkpoint()
        self.destination.put(b"b/1", lease=self.destination.call("LeaseGrant", ID=copy, TTL=600).ID)
        self.destination.put(key, self.destination.call("Range", key=key).kvs[0].value)
        for _ in range(2):
            self.mirror()
        self.assertEqual(self.copies, [(1, 0), (1, 0)])
        self.destination.put(key, b"{}")
        for _ in range(2):
            self.mirror()
        self.assertEqual(self.copies[2:], [(1, 1), (1, 0)])

    @marks.long
    def test_lease_of_another_tenant(self):
        """An id that stays in use by an invisible lease ends the mirror with advice that helps."""
        key, taken = self.unsalted_checkpoint()
        refusals = math.inf

        def occupy(call, name, request):
            nonlocal refusals
            if name == "LeaseGrant" and request["ID"] == taken and refusals:
                refusals -= 1
                raise EndpointError(FAILED_PRECONDITION, "etcdserver: lease already exists")
            return call()

        self.assertIn("another tenant", str(self.assertRaises(MirrorError, self.mirror, intercept=occupy)))
        refusals = 2  # as for a lease that has just expired
        self.mirror(self.assert_equal, intercept=occupy)
        self.destination.call("LeaseRevoke", ID=taken)
        self.destination.put(key, b"{}")
        refusals = math.inf
        self.mirror(self.assert_equal, intercept=occupy)

    @marks.long
    def test_refused_watch(self):
        """A watch that the source cancels for a missing right ends the mirror; other cancellations are retried."""
        self.mirror()
        is_denied, send = False, SimulatedStream.send

        def cancel(stream, response):
            return send(stream, {**response, "canceled": is_denied or not self.retries})

        def deny(call, name, request):
            if is_denied and request.get("range_end") == b"a0":
                raise EndpointError(PERMISSION_DENIED, "permission denied")
            return call()

        self.patch(SimulatedStream, "send", cancel)
        self.source.put(b"a/1")
        self.mirror(self.assert_equal, intercept=deny)
        is_denied = True
        self.source.put(b"a/2")
        self.assertIn("permission denied", str(self.assertRaises(EndpointError, self.mirror, intercept=deny)))

    def remaining_seconds(self, side):
        (lease,) = side.call("LeaseLeases").leases
        return side.call("LeaseTimeToLive", ID=lease.ID).TTL

    @marks.long
    def test_lease_without_renewals(self):
        """The copy of a lease that is not renewed ends just after the original, also if the mirror is restarted."""
        self.source.put(b"a/1", lease=self.source.call("LeaseGrant", TTL=40).ID)

        def compare():
            self.assertIn(self.remaining_seconds(self.destination) - self.remaining_seconds(self.source), range(6))

        for _ in range(2):
            self.mirror(*[compare] * 14)
        self.assertLess(self.remaining_seconds(self.source), 10)

    @marks.long
    def test_lease_renewed_late(self):
        """The keys of a lease stay in the destination if the original is renewed in its last second."""
        lease = self.source.call("LeaseGrant", TTL=12).ID
        self.source.put(b"a/1", lease=lease)

        def renew_late():
            self.assertEqual(list(self.destination.content(b"b/")), [b"1"])
            if self.remaining_seconds(self.source) <= 1:
                self.sleep(0.5)
                self.source.call("LeaseKeepAlive", ID=lease)

        self.mirror(*[renew_late] * 30)
        self.assertEqual(self.retries, [])

    @marks.long
    def test_lease_without_readable_key(self):
        """A closed source hides a lease that has lost its keys. That ends no mirror, unlike a refusal for any other."""
        first, second = leases = [self.source.call("LeaseGrant", TTL=ttl).ID for ttl in (9, 600)]
        refused, is_strict = set(), False

        def hide(call, name, request):
            is_of_source = name == "LeaseTimeToLive" and request["ID"] in leases
            if is_of_source and request["ID"] == second:
                self.source.put(b"a/1")  # between the event and this call
            if is_of_source and (is_strict or not self.source.call(name, **request, keys=True).keys):
                refused.add(request["ID"])
                raise EndpointError(PERMISSION_DENIED, "permission denied")
            return call()

        self.source.put(b"a/1", lease=first)
        self.mirror(
            lambda: self.source.put(b"a/1", lease=second), *[lambda: None] * 6, self.assert_equal, intercept=hide
        )
        self.assertEqual(refused, {first, second})
        is_strict = True
        self.source.put(b"a/2", lease=second)
        self.assertIn("permission denied", str(self.assertRaises(EndpointError, self.mirror, intercept=hide)))

    @marks.long
    def test_long_lease(self):
        """A lease at the limit of the destination is copied. For a longer one, the error names key and setting."""

        def limit(call, name, request):
            if name == "LeaseGrant" and request["TTL"] > 1000:
                raise EndpointError(OUT_OF_RANGE, "too large lease TTL")
            return call()

        self.source.put(b"a/fits", lease=self.source.call("LeaseGrant", TTL=1000).ID)
        self.source.put(b"a/long")
        self.mirror(self.assert_equal, intercept=limit)
        self.source.put(b"a/long", lease=self.source.call("LeaseGrant", TTL=5000).ID)
        error = self.assertRaises(MirrorError, self.mirror, intercept=limit)
        self.assertRegex(str(error), "'b/long'.*limits.maxLeaseTTL")
        self.mirror(self.assert_equal)

    @marks.long
    def test_smaller_messages(self):
        """A transaction is also split if the destination's gRPC layer refuses its size."""

        def limit(call, name, request):
            if len(request.get("success", ())) > 4:
                raise EndpointError(RESOURCE_EXHAUSTED, "grpc: received message larger than max (1000 vs. 400)")
            return call()

        self.fill(20)
        self.mirror(intercept=limit)
        self.assert_equal()

    @marks.long
    def test_compactions_during_the_copy(self):
        """One pass suffices although the source changes and compacts after each page, inside or outside the range."""
        random = Random(1)
        for prefix in (b"a/", b"outside/"):
            self.prefixes["destination_prefix"] = b"b" + prefix
            self.copies.clear()
            self.fill(200)

            def change(call, name, request, prefix=prefix):
                response = call()
                if name == "Range" and request.get("limit", 0) > 1 and request["key"].startswith(b"a/"):
                    for _ in range(5):
                        self.source.put(prefix + b"%03d" % random.randrange(220), random.randbytes(4))
                        self.source.call("DeleteRange", key=prefix + b"%03d" % random.randrange(220))
                    self.source.compact()
                return response

            self.mirror(self.assert_equal, intercept=change)
            self.assertEqual((len(self.copies), self.retries), (1, []))

    @marks.long
    def test_short_lived_key_during_the_copy(self):
        """A key that exists only while its page is read is removed, even if the watch delivers nothing."""
        self.hold_back_events()
        self.fill(3)

        def interfere(call, name, request):
            if self.copies or "limit" not in request or request["key"] != b"a/":
                return call()
            self.source.put(b"a/brief")
            response = call()
            self.source.call("DeleteRange", key=b"a/brief")
            return response

        self.mirror(self.assert_equal, intercept=interfere)

    @marks.long
    def test_check_during_a_compaction(self):
        """A comparison whose revision is compacted ends with advice, not with a result."""
        self.fill(40)
        self.mirror()
        mirrored = MirroredRange(self.source, self.destination, **self.prefixes)

        def compact(keys):
            self.source.put(b"outside")
            self.source.compact()

        self.assertIn("pause", str(self.assertRaises(MirrorError, mirrored.compare, self.sleep, compact)))

    @marks.long
    def test_check(self):
        """The comparison reports up to ten differences, including changes that a stopped mirror has not copied."""
        self.fill(3)
        self.mirror()
        self.source.put(b"a/000", b"changed")
        self.source.call("DeleteRange", key=b"a/001")
        self.fill(20, start=3)
        found = self.differences()
        self.assertEqual(
            found[:3],
            [(b"b/000", "the values differ"), (b"b/001", "only in the destination"), (b"b/003", "only in the source")],
        )
        self.assertEqual(len(found), 10)

    @marks.long
    def test_killed_at_each_step(self):
        """A mirror that is killed after any of its calls is completed by the next one."""
        for last in itertools.count(1):
            self.prefixes["destination_prefix"] = b"b%d/" % last
            self.fill(140)
            self.source.put(b"a/leased", lease=self.source.call("LeaseGrant", TTL=1000).ID)
            calls = itertools.count(1)

            def kill(call, name, request, calls=calls, last=last):
                response = call()
                if next(calls) == last:
                    raise Killed
                return response

            self.mirror(lambda: self.source.call("DeleteRange", key=b"a/005", range_end=b"a/2"), intercept=kill)
            self.source.call("DeleteRange", key=b"a/000")
            self.mirror()
            self.assert_equal()
            if next(calls) <= last:
                break
        self.assertGreater(last, 15)

    @marks.long
    def test_faults(self):
        """Lost and late calls, kills, dead leaders, compactions and expiring leases leave no difference.

        Nor do they hide a program's write in the destination, or make one of the mirror's own look like it.
        """
        random, late = Random(1), []

        def change():
            key = b"a/%03d" % random.randrange(20)
            lease = self.source.call("LeaseGrant", TTL=random.choice((3, 1000))).ID if random.random() < 0.1 else 0
            self.source.put(key, random.randbytes(4), lease=lease)
            self.source.call("DeleteRange", key=b"a/%03d" % random.randrange(40))
            if random.random() < 0.1:
                self.source.compact()
            if random.random() < 0.5:
                self.destination.put(b"outside")
                if random.random() < 0.3:
                    self.destination.compact()

        def disturb(call, name, request):
            chance = random.random()
            if chance < 0.1:
                change()
            elif chance < 0.11:
                random.choice((self.source, self.destination)).restart_leader()
            elif chance < 0.12:
                raise Killed
            elif chance < 0.2 and late:
                with contextlib.suppress(EndpointError):  # its lease may have ended
                    late.pop(random.randrange(len(late)))()
            elif chance > 0.75 and name in ("Txn", "LeaseGrant"):
                late.append(call)
                if random.random() < 0.5:
                    call()
                raise EndpointError(UNAVAILABLE, "request timed out")
            return call()

        for _ in range(18):
            self.mirror(*[change] * 6, intercept=disturb)
            self.sleep(4)
            self.mirror()
            self.assert_equal()
        self.assertGreater(len(self.copies), 12)

        for _ in range(6):
            key, calls, chosen = b"%03d" % random.randrange(20), itertools.count(), random.randrange(40)

            def intrude(call, name, request, key=key, calls=calls, chosen=chosen):
                if next(calls) == chosen:
                    self.write_as_program(b"b/" + key)
                return disturb(call, name, request)

            self.retries.clear()
            with self.assertRaises(MirrorError):
                for _ in range(20):
                    self.mirror(*[change] * 6, intercept=intrude)
            self.assert_kept(key)
