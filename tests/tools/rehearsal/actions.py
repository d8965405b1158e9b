"""What an operator does according to the manual. Each action checks the result that the manual promises."""

import base64
import json
import math
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from raftkv import errors
from tests.functional.processes import Node
from tests.tools.rehearsal.checks import BULK_PREFIX, check_data, check_levels, check_restore, records, write_until
from tests.tools.rehearsal.clients import COMPACTION, ENDED_EARLY
from tests.tools.rehearsal.cluster import ELECTION, FULL_DISK, empty_disk, send, used_disk, used_memory
from tests.tools.rehearsal.cluster_setup import CALL_SECONDS, DISK_BYTES, ENGINES, HISTORY_SECONDS, MIB
from tests.tools.rehearsal.connections import EtcdConnection
from tests.tools.rehearsal.journal import Fault
from tests.tools.rehearsal.ledger import Batch
from tests.tools.rehearsal.monitors import KEY_FILE
from tests.tools.rehearsal.scenario import Rehearsal, action

_TIMEOUT = ("--timeout", 3 * CALL_SECONDS)
_RELIEF_SECONDS = 0.75 * HISTORY_SECONDS  # the operator's compaction must free the disk, not the next automatic one
_MANY_KEYS = {"count": 40_000, "value_bytes": 16}  # their delete is a long command, and starts a commit
_VERY_MANY_KEYS = {"count": 120_000, "value_bytes": 1}  # their delete outlasts the short lease
_SHORT_LEASE_SECONDS = 1
_LARGE_VALUES = {"count": 160, "value_bytes": 250_000}  # more than twice the overlay and the history

# -- data ------------------------------------------------------------------------------------------------------------


def load(run: Rehearsal, batch: Batch) -> None:
    """Import a batch."""
    lines = (json.dumps({"key": key, "value_base64": base64.b64encode(value).decode()}) for key, value in batch.items())
    with run.journal.disturbing(COMPACTION):
        run.cluster.run("import", *_TIMEOUT, data="\n".join(lines).encode())


def _load_bulk(run: Rehearsal, shape: dict[str, int]) -> Batch:
    """Load new bulk keys, over the present ones if they have the same shape."""
    if run.bulk and run.bulk.count != shape["count"]:
        _delete_bulk(run)
    run.bulk = Batch(prefix=BULK_PREFIX, seed=run.random.getrandbits(32), **shape)
    run.journal.say(f"  loading {run.bulk.count:,} values of {run.bulk.value_bytes:,} bytes")
    try:
        load(run, run.bulk)
    except Fault:
        _delete_bulk(run)  # a part of the keys would fail all later checks
        raise
    return run.bulk


def _some_bulk(run: Rehearsal) -> Batch:
    return run.bulk or _load_bulk(run, run.random.choice((_MANY_KEYS, _LARGE_VALUES)))


def _delete_bulk(run: Rehearsal) -> int:
    """Delete the bulk keys, and return the revision."""
    run.bulk = None
    return run.cluster.ask("delete", BULK_PREFIX, "--prefix", *_TIMEOUT)["revision"]


@action()
def bulk_load(run: Rehearsal) -> None:
    """Load or overwrite many keys, or large values."""
    _load_bulk(run, run.random.choice((_MANY_KEYS, _LARGE_VALUES)))


@action()
def large_delete(run: Rehearsal) -> None:
    """A watch gets the events of a large delete, and the revision before it can still be read."""
    batch = _some_bulk(run)
    revision = _delete_bulk(run)
    began = time.monotonic()
    try:
        with run.client.watch(prefix=BULK_PREFIX, from_revision=revision, previous=False) as watch:
            events = watch.next_revision(timeout=CALL_SECONDS)
        problems = batch.problems(records(run.client, BULK_PREFIX, revision=revision - 1))
    except errors.Compacted as error:
        run.journal.late("a delete cannot be undone", str(error), time.monotonic() - began + 1)
        return
    if len(events) != batch.count or problems:
        raise Fault(f"{len(events)} events for {batch.count} deleted keys; at the revision before: {problems}")


@action(needs=lambda setup: setup.engines != ("memory",) * 3)
def delete_large_values(run: Rehearsal) -> None:
    """With an engine, deleted values stay on the disk."""
    batch = _load_bulk(run, _LARGE_VALUES)
    nodes = [node for node in run.cluster.nodes if node.settings["raft.engine"] != "memory"]
    for node in nodes[:1]:
        with run.cluster.down(node):  # a new process has no freed memory that could hide the growth
            run.journal.say(f"  restarting {node.name}")
        before = used_memory(node)
        _delete_bulk(run)
        check_data(run, node)
        if (growth := used_memory(node) - before) > 0.75 * batch.count * batch.value_bytes:
            message = (
                f"{node.name} grew by {growth // MIB} MiB for {batch.count * batch.value_bytes // MIB} MiB of values"
            )
            run.journal.fault("deleted values are in memory", message)


@action()
def renew_during_delete(run: Rehearsal) -> None:
    """A client that renews in time keeps its lease, also if a delete takes longer than its time to live."""
    _load_bulk(run, _VERY_MANY_KEYS)
    run.pause(5)  # an engine slows all writes until it has committed the load
    with ThreadPoolExecutor(1) as pool:
        sent = time.monotonic()
        lease = run.client.grant_lease(_SHORT_LEASE_SECONDS)
        deleting, end = pool.submit(_delete_bulk, run), math.inf
        while time.monotonic() < end and run.pause(_SHORT_LEASE_SECONDS / 10):
            before, sent = sent, time.monotonic()
            try:
                run.client.keep_alive(lease)
            except errors.LeaseNotFound:
                message = f"{_SHORT_LEASE_SECONDS} s to live, keepalives sent {sent - before:.1f} s apart"
                if (seconds := time.monotonic() - before) < _SHORT_LEASE_SECONDS:
                    run.journal.fault(ENDED_EARLY, message)
                else:
                    run.journal.late("a delete ended a lease that was renewed", message, seconds)
                break
            if deleting.done():
                end = min(end, time.monotonic() + _SHORT_LEASE_SECONDS)
        deleting.result()


@action()
def compact(run: Rehearsal) -> None:
    """Compact all of the history."""
    with run.journal.disturbing(COMPACTION):
        run.cluster.run("compact", "--keep", 1, *_TIMEOUT)


def _defragment(run: Rehearsal, node: Node) -> None:
    cluster = run.cluster
    with closing(EtcdConnection(cluster, run.journal, [node], follow_leader=False, token=cluster.token)) as connection:
        connection.call("Defragment", 5 * CALL_SECONDS, 5 * CALL_SECONDS)


@action()
def defragment(run: Rehearsal) -> None:
    """Call etcd's Defragment on one node."""
    node = run.random.choice(run.cluster.nodes)
    _defragment(run, node)
    check_data(run, node)


@action()
def free_space(run: Rehearsal) -> None:
    """After delete and compact, memory and disks return to their level. LMDB's file shrinks only by Defragment."""
    _delete_bulk(run)
    compact(run)
    for node in run.cluster.nodes:
        if node.settings["raft.engine"] == "lmdb":
            _defragment(run, node)
    check_levels(run)


@action()
def fill_disks(run: Rehearsal) -> None:
    """After delete and compact, full disks take writes again."""
    cluster, value = run.cluster, run.random.randbytes(250_000)

    def put(key: str) -> bool:
        try:
            run.client.set(key, value)
        except errors.DiskFull, errors.OutcomeUnknown:
            return False
        return True

    run.backup = None  # a full disk may overrun the archive
    with run.journal.disturbing(FULL_DISK, COMPACTION):
        try:
            for node in cluster.nodes:
                cluster.disks[node.name].resize(str(min(DISK_BYTES, used_disk(node) + 40 * MIB)))
            count = 0
            while put(f"fill/{count}"):
                count, value = count + 1, run.random.randbytes(len(value))
            run.journal.say(f"  full after {count * len(value) // MIB} MiB")
            deleted = cluster.run("delete", "fill/", "--prefix", "--json", *_TIMEOUT)
            compacted = cluster.run("compact", "--keep", 1, "--json", *_TIMEOUT)
            run.journal.say(f"  {(deleted + compacted).decode().replace(chr(10), ' ')}")
            run.journal.wait_until(lambda: put("filler"), "a write after delete and compact", _RELIEF_SECONDS)
        finally:
            for disk in cluster.disks.values():
                disk.resize(str(DISK_BYTES))
            wait_for_no_alarm(run)
            cluster.wait_ready(*cluster.nodes)


# -- backups ---------------------------------------------------------------------------------------------------------


def save_backup(run: Rehearsal, node: Node) -> str:
    """Save a backup that the archive continues, and return the name of its file."""
    run.cluster.run("snapshot", "save", "backup.snapshot", at=node)
    run.backup = "backup.snapshot"
    return run.backup


@action()
def backup_and_restore(run: Rehearsal) -> None:
    """A backup from any node has the writes that were acknowledged before."""
    revision = run.ledger.revision
    check_restore(run, save_backup(run, run.random.choice(run.cluster.nodes)), revision=revision, bulk=run.bulk)


@action()
def backup_through_pipe(run: Rehearsal) -> None:
    """So has a backup on standard output."""
    revision = run.ledger.revision
    (run.cluster.folder / "piped.snapshot").write_bytes(run.cluster.run("snapshot", "save", "-"))
    check_restore(run, "piped.snapshot", revision=revision, bulk=run.bulk)


@action()
def backup_while_node_is_down(run: Rehearsal) -> None:
    """The leader continues to compact its log after a backup, also while a follower is down."""
    cluster = run.cluster
    follower = run.random.choice(cluster.followers())
    with cluster.down(follower):
        leader = cluster.leader()
        save_backup(run, leader)
        index = cluster.call(leader, "GET", "/v1/status")["last_index"]
        write_until(
            run,
            lambda: cluster.call(leader, "GET", "/v1/status")["first_index"] > index,
            lambda: f"{leader.name} to compact its log up to {index}, the time of the backup",
        )
    check_data(run, follower)


def _archive(run: Rehearsal) -> None:
    for node in run.cluster.nodes:
        if run.cluster.setup.archive_seconds and node.is_running:
            run.cluster.call(node, "POST", "/v1/archive")


@action(needs=lambda setup: setup.archive_seconds)
def undo_delete_from_archive(run: Rehearsal) -> None:
    """The revision before a large delete can be restored from the last backup and the archive."""
    backup = run.backup or save_backup(run, run.cluster.leader())
    batch = _some_bulk(run)
    revision = _delete_bulk(run) - 1
    run.pause(5)  # until the mistake is noticed
    _archive(run)
    check_restore(run, backup, "--archive", "archive", "--to-revision", revision, revision=revision, bulk=batch)


@action(needs=lambda setup: setup.encryption)
def rotate_key(run: Rehearsal) -> None:
    """After a rotation and a snapshot, no node uses an old key. The file keeps it for backups and the archive."""
    cluster = run.cluster

    def reload() -> None:
        for node in cluster.nodes:
            cluster.call(node, "POST", "/v1/reload")

    cluster.run("keys", "add", "raftkv.keys")
    key = (cluster.folder / "raftkv.keys").read_text().splitlines()[-1].split()[0]
    reload()
    cluster.run("keys", "use", key, "raftkv.keys")
    reload()
    for node in cluster.nodes:

        def has_only_new_key(node: Node = node) -> bool:
            _archive(run)
            cluster.call(node, "POST", "/v1/snapshots")
            return cluster.call(node, "GET", "/v1/status")["encryption"]["in_use"] == [key]

        run.journal.wait_until(has_only_new_key, f"{node.name} to use only the key {key}")


@action(needs=lambda setup: setup.encryption)
def lose_key_file(run: Rehearsal) -> None:
    """A missing key file raises an alarm, which ends when the file is back."""
    cluster = run.cluster
    path, aside = cluster.folder / "raftkv.keys", cluster.folder / "aside.keys"
    with run.journal.disturbing(KEY_FILE):
        path.rename(aside)
        try:
            run.journal.wait_until(lambda: all(_alarms(run, node) for node in cluster.nodes), "an alarm on each node")
        finally:
            aside.rename(path)
        wait_for_no_alarm(run)


def _alarms(run: Rehearsal, node: Node) -> set[str]:
    return set(run.cluster.call(node, "GET", "/v1/status")["alarms"]) - run.cluster.setup.tenant_alarms


def wait_for_no_alarm(run: Rehearsal) -> None:
    """Wait until no node has an alarm other than those of the greedy tenant."""

    def raised() -> list[str]:
        _archive(run)
        return [f"{alarm} on {node.name}" for node in run.cluster.nodes for alarm in _alarms(run, node)]

    run.journal.wait_until(lambda: not raised(), lambda: f"the end of the alarms: {', '.join(raised())}")


# -- members ---------------------------------------------------------------------------------------------------------


@action()
def restart_in_turn(run: Rehearsal) -> None:
    """Restart all nodes, the leader last."""
    for node in (*run.cluster.followers(), run.cluster.leader()):
        with run.cluster.down(node):
            run.journal.say(f"  restarting {node.name}")


@action()
def kill_node(run: Rehearsal) -> None:
    """A node that was killed starts with all its data."""
    node = run.random.choice(run.cluster.nodes)
    with run.cluster.down(node, signal.SIGKILL):
        run.pause(2)
    check_data(run, node)


@action()
def replace_node(run: Rehearsal) -> None:
    """A node with an empty disk gets all data, and votes again."""
    cluster, node = run.cluster, run.random.choice(run.cluster.nodes)
    _archive(run)

    def votes() -> bool:
        members = run.client.cluster().members
        return any(each.id == node.name and each.role == "voter" and not each.promoting for each in members)

    with cluster.down(node, signal.SIGKILL):
        empty_disk(node)
    run.journal.wait_until(votes, f"{node.name} to vote again")
    check_data(run, node)


@action(needs=lambda setup: setup.storage == "mixed engines")
def change_engine(run: Rehearsal) -> None:
    """A node converts its state to another engine."""
    node = run.random.choice(run.cluster.nodes)
    engine = run.random.choice([each for each in ENGINES if each != node.settings["raft.engine"]])
    with run.cluster.down(node):
        run.journal.say(f"  {node.name} changes from {node.settings['raft.engine']} to {engine}")
        node.configure(**{"raft.engine": engine})
    check_data(run, node)


@action()
def transfer_leadership(run: Rehearsal) -> None:
    """Make a follower the leader."""
    with run.journal.disturbing(ELECTION):
        run.cluster.run("member", "transfer", run.random.choice(run.cluster.followers()).name, *_TIMEOUT)
        run.cluster.wait_ready(*run.cluster.nodes)


@contextmanager
def _frozen(run: Rehearsal, node: Node) -> Iterator[None]:
    with run.journal.disturbing(node.name):
        node.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            node.signal(signal.SIGCONT)
        run.cluster.wait_ready(node)


@action()
def freeze_follower(run: Rehearsal) -> None:
    """A client leaves a frozen follower and acquires its lock at the leader. The follower does not release it."""
    cluster, client = run.cluster, run.client
    follower, leader = run.random.choice(cluster.followers()), cluster.leader()
    name, lease = f"frozen/{run.random.getrandbits(32)}", client.grant_lease(10 * CALL_SECONDS).id
    first = client.lock(name, ttl=10 * CALL_SECONDS).acquire()
    request = ("POST", f"/v1/locks/{name}", {"lease": lease, "wait": CALL_SECONDS})
    headers = {"X-Client-Id": name, "X-Request-Seq": "1"}
    with closing(send(follower, *request, **headers)) as waiting:
        run.journal.wait_until(lambda: client.lock_info(name).waiting, "the request to wait")
        with _frozen(run, follower):
            waiting.close()
            first.release()
            token = cluster.call(leader, *request, **headers)["token"]
            run.pause(2)
    run.pause(2)
    if (holder := client.lock_info(name).token) != token:
        run.journal.fault("a lock was released for its holder", f"{name} has the token {holder}, expected {token}")
    client.revoke_lease(lease)
