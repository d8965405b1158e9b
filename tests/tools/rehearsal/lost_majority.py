"""The operator loses two disks, and follows the steps of the manual while all clients keep running."""

import re
import subprocess
import time

from tests.functional.processes import ROOT, Node
from tests.tools.rehearsal.actions import save_backup, wait_for_no_alarm
from tests.tools.rehearsal.checks import check_data
from tests.tools.rehearsal.clients import COMPACTION
from tests.tools.rehearsal.cluster import ELECTION, OPENED, empty_disk, kill
from tests.tools.rehearsal.cluster_setup import LOCK_SECONDS
from tests.tools.rehearsal.journal import OUTAGE, Fault, counted
from tests.tools.rehearsal.scenario import Rehearsal, action

#: What this module does for each step, in the words of the manual. A test compares them.
STEPS = (
    "Make sure that none of the lost members is running",
    "Stop all surviving nodes",
    "Copy its data directory",
    "and answer yes. Add `--key-file FILE` if the directory is encrypted",
    "A wait for locks counts from step 2",
    "Start the node with its unchanged configuration, and wait until it is ready",
    "empty the data directories of all other members, and start them with their unchanged configurations",
    "Run `raftkv status` with the addresses of all nodes, until it shows each of them as leader or follower",
)
_LOST_WRITES = counted("writes lost with the majority")
_PASSED_ON, _UNKNOWN = "lost/passed-on", "lost/unknown"


def guide() -> list[str]:
    """Return the numbered steps of the manual."""
    section = (ROOT / "docs/troubleshooting.md").read_text().partition("\n## Lost majority\n")[2].partition("\n#")[0]
    return [" ".join(step.split()) for step in re.split(r"\n\d+\. ", section)[1:]]


@action()
def lose_majority(run: Rehearsal) -> None:
    """A survivor that lags keeps what it has. No lost revision, token or lease is used again."""
    cluster, journal = run.cluster, run.journal
    survivor, leader = run.random.choice(cluster.followers()), cluster.leader()
    request = {"ttl": LOCK_SECONDS, "wait": 2 * LOCK_SECONDS}
    grants = [cluster.call(leader, "POST", f"/v1/locks/{_PASSED_ON}", request)]
    kept = run.ledger.revision
    check_data(run, survivor)
    with journal.disturbing(OUTAGE, ELECTION, COMPACTION, *(node.name for node in cluster.nodes)):
        kill(survivor)
        cluster.call(leader, "DELETE", f"/v1/locks/{_PASSED_ON}?force=true")
        grants += [cluster.call(leader, "POST", f"/v1/locks/{name}", request) for name in (_PASSED_ON, _UNKNOWN)]
        journal.wait_until(lambda: run.ledger.revision > grants[-1]["token"] + 30, "writes that the survivor lacks")
        lost = [node for node in cluster.nodes if node is not survivor]
        for node in lost:  # step 1; the survivor is stopped already, as step 2 asks
            kill(node)
        _recover(run, survivor, kept)
        started = time.monotonic()
        survivor.start()  # step 6
        cluster.wait_ready(survivor)
        check_old_grants(run, survivor, grants, started)
        with journal.disturbing(*([OPENED] if _must_open(run) else [])):
            _rejoin(run, survivor, lost)
        journal.wait_until(lambda: _voters(run) == len(cluster.nodes), "all nodes to vote")  # step 8
        save_backup(run, survivor)
        wait_for_no_alarm(run)
    check_data(run, *cluster.nodes)
    for name in (_UNKNOWN, _PASSED_ON):
        check_new_grant(run, cluster.call(survivor, "POST", f"/v1/locks/{name}", request), grants)
        cluster.call(survivor, "DELETE", f"/v1/locks/{name}?force=true")


def _recover(run: Rehearsal, survivor: Node, kept: int) -> None:
    """Follow the steps 3 to 5."""
    cluster, stopped = run.cluster, time.monotonic()
    subprocess.run(["cp", "-a", survivor.data_dir, cluster.folder / f"copy-{kept}"], check=True)
    own = {"DATA_DIR": survivor.data_dir, "node3": survivor.name}
    command = [own.get(word, word) for word in re.findall(r"`raftkv (.*?)`", guide()[3])[0].split()]
    key = ("--key-file", "raftkv.keys") if cluster.setup.encryption else ()
    output = cluster.run(*command, *key, data=b"yes\n").decode()
    run.journal.say(output)
    run.pause(stopped + LOCK_SECONDS - time.monotonic())
    recovered, continued = map(int, re.findall(r"(?:as of|continues at) revision (\d+)", output))
    if recovered < kept:
        raise Fault(f"the recovered state has revision {recovered}, expected at least {kept}")
    run.journal.count(_LOST_WRITES, run.ledger.lose(recovered, continued))


def _must_open(run: Rehearsal) -> bool:
    return run.cluster.setup.accounts and not run.cluster.setup.tls


def _rejoin(run: Rehearsal, survivor: Node, lost: list[Node]) -> None:
    """Follow step 7."""
    cluster = run.cluster
    if must_open := _must_open(run):
        cluster.run("auth", "open", at=survivor)
    for node in lost:
        empty_disk(node)
        node.start()
    cluster.wait_ready(*lost)
    if must_open:
        cluster.run("auth", "close", "--plaintext")


def _voters(run: Rehearsal) -> int:
    return len(re.findall(r"n\d\W+(?:leader|follower)", run.cluster.run("status").decode()))


def check_old_grants(run: Rehearsal, node: Node, grants: list[dict], started: float) -> None:
    """No client of the old cluster holds its lock, and the lock that the survivor knows is blocked."""
    is_free = run.cluster.call(node, "GET", f"/v1/locks/{_PASSED_ON}")["token"] is None
    if is_free and time.monotonic() < started + LOCK_SECONDS:
        run.journal.fault("a recovered lock is free too early", _PASSED_ON)
    for old in grants:
        renewal = node.request("POST", f"/v1/leases/{old['lease']}/keepalive", limit=60)
        write = node.request("PUT", "/v1/kv/fenced", headers={"X-Lock": f"{old['name']}={old['token']}"}, limit=60)
        if (renewal.status, write.status) != (404, 412):
            run.journal.fault("a deposed holder is revived", f"{old}: keepalive {renewal.status}, write {write.status}")


def check_new_grant(run: Rehearsal, new: dict, grants: list[dict]) -> None:
    """The token and the lease of a new holder are larger than those of the old cluster."""
    if any(new[number] <= old[number] for old in grants for number in ("token", "lease")):
        run.journal.fault("a lost number is used again", f"{new} follows {grants}")
