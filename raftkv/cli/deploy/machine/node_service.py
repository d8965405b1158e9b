"""The node of this machine: its unit, its control socket and its data directory."""

from __future__ import annotations

import http.client
import json
import socket
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final, TypedDict

from raftkv.cli.deploy.machine.system import InstallError, run, say

DATA: Final = Path("/var/lib/raftkv")
_UNITS: Final = ("raftkv.service", "raftkv-backup.timer")
_ASIDE: Final = "old-data-"
_PAUSE_SECONDS: Final = 0.25
_PATIENCE_SECONDS: Final = 60  # without progress
_LOADING_SECONDS: Final = 900  # a node does not answer while it loads its data
_TOLERANCE_SECONDS: Final = 20  # for an election, or for the last restarted node to catch up


class StoredCluster(TypedDict):
    """The cluster of a data directory.

    :ivar history_id: empty until a restored or recovered cluster has started.
    :ivar former_cluster_id: of the data from which it was restored or recovered on this machine.
    """

    cluster_id: str
    history_id: str
    former_cluster_id: str


def stored_cluster() -> StoredCluster | None:
    """Return the cluster whose data this machine has; ``None`` for an empty node, also if it waits for a cluster."""
    try:
        meta, history = (
            json.loads(path.read_bytes().partition(b"\n")[0]) if path.exists() else {}
            for path in (DATA / "meta", DATA / "history")
        )
    except ValueError:  # it has data, which can only be set aside
        return StoredCluster(cluster_id="damaged", history_id="", former_cluster_id="")
    history_id = history.get("history_id", "") if history.get("incarnation") == meta.get("incarnation") else ""
    if not history_id and "former_cluster_id" not in meta:
        return None
    former = meta.get("former_cluster_id", "")
    return StoredCluster(cluster_id=meta["cluster_id"], history_id=history_id, former_cluster_id=former)


def call(method: str, path: str, body: object = None) -> dict[str, Any]:
    """Return the node's response. If the request has failed, or the node does not answer, it has the key ``error``."""
    try:
        with closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(30)
            connection.sock.connect(str(DATA / "control.sock"))
            connection.request(method, path, None if body is None else json.dumps(body))
            return dict(json.load(connection.getresponse()))
    except (OSError, http.client.HTTPException) as error:
        return {"error": {"code": "unreachable", "message": f"the node does not answer: {error}"}}


def members() -> dict[str, dict[str, Any]]:
    """Return the members that the node knows, by id."""
    return {each["id"]: each for each in call("GET", "/v1/cluster").get("members", ())}


def problem() -> str:
    """Return why the node is not ready; empty if it is."""
    return str(call("GET", "/health/ready").get("error", {}).get("message", ""))


def is_running() -> bool:
    """Return whether the unit has a process. A node that fails at each start has one only for moments."""
    return _property("SubState") in ("start", "running", "reload")


def is_enabled() -> bool:
    """Return whether the node and its backups start at a boot."""
    return all(_property("UnitFileState", unit) == "enabled" for unit in _UNITS)


def enable() -> None:
    """Let the node start at a boot, and start the timer of its backups."""
    run("systemctl", "enable", "--quiet", *_UNITS)
    run("systemctl", "start", _UNITS[1])


def disable() -> None:
    """Stop the node and its backups, also after a boot."""
    for unit in _UNITS:
        if _property("LoadState", unit) == "loaded":
            run("systemctl", "disable", "--quiet", "--now", unit)


def stop() -> None:
    """Stop the node, and any start that systemd has scheduled."""
    if _property("LoadState") == "loaded":
        run("systemctl", "stop", _UNITS[0])


def start(*, needs_ready: bool) -> None:
    """Start the node, and wait until it answers.

    :param needs_ready: whether it must also become ready. Otherwise its cluster may not run yet.
    """
    say("starting the node")
    run("systemctl", "start", "--no-block", _UNITS[0])  # a blocking start can wait for the other nodes for ever
    wait_for(problem if needs_ready else lambda: "")


def wait_for(obstacle: Callable[[], str]) -> None:
    """Wait until the node answers and a function returns no text. Fail if the node ends, or makes no progress."""
    last_progress, since = None, time.monotonic()
    while True:
        status = call("GET", "/v1/status")
        if not (reason := status["error"]["message"] if "error" in status else obstacle()):
            return
        if _property("SubState") in ("auto-restart", "failed"):
            log = run("journalctl", "--unit", _UNITS[0], "--lines", "10", "--output", "cat", "--no-pager")
            raise InstallError(f"the node has ended; its log says:\n{log.strip()}")
        # A snapshot that is being received shows only in the times of the files.
        received = run("find", DATA, "-ignore_readdir_race", "-path", f"{DATA}/snapshots/*", "-printf", "%T@")
        progress = (status.get("applied_index"), received)
        if progress != last_progress and "snapshot_wrong" not in status.get("alarms", ()):  # it would fetch for ever
            last_progress, since = progress, time.monotonic()
        waited = time.monotonic() - since
        if waited > (_LOADING_SECONDS if "error" in status and is_running() else _PATIENCE_SECONDS):
            raise InstallError(f"the node makes no progress: {reason}")
        time.sleep(_PAUSE_SECONDS)


def require_tolerance(node_id: str, *, may_pause: bool) -> None:
    """Fail unless the cluster can lose a node now.

    :param may_pause: whether to accept a cluster that has no majority anyway, or that never has one without this node.
    """
    deadline = time.monotonic() + _TOLERANCE_SECONDS
    while True:
        answer = call("GET", "/v1/cluster/fault-tolerance")
        voters = answer.get("voters", {})
        others = [name for name, voter in voters.items() if name != node_id and voter["state"] == "current"]
        if voters and (node_id not in voters or 2 * len(others) > len(voters)):
            return
        if may_pause and 0 < len(voters) < 3:
            say("the cluster pauses until this node has restarted, since it has fewer than three voters")
            return
        if time.monotonic() > deadline:
            if may_pause and not voters and problem():
                return
            reason = answer.get("reason") or answer["error"]["message"]
            raise InstallError(f"the cluster cannot lose {node_id} now: {reason}")
        time.sleep(_PAUSE_SECONDS)


def set_data_aside() -> None:
    """Move the stopped node's data into a subfolder, since the data directory may be a file system of its own."""
    paths = [each for each in DATA.glob("*") if not each.name.startswith((_ASIDE, "lost+found"))]
    if paths:
        folder = DATA / f"{_ASIDE}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        folder.mkdir(exist_ok=True)
        for path in paths:
            path.rename(folder / path.name)
        say(f"the old data is in {folder}")


def _property(name: str, unit: str = _UNITS[0]) -> str:
    return run("systemctl", "show", "--value", "--property", name, unit).strip()
