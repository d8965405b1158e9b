"""The node of this machine: its unit, its control socket and its data directory."""

import json
import time
from collections.abc import Callable
from typing import Any, Final, TypedDict

from raftkv.cli.deploy.machine.system import DATA, InstallError, System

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


class NodeService:
    """The node of one machine."""

    def __init__(self, system: System) -> None:
        self._system = system
        self.data = system.path(DATA)

    def stored_cluster(self) -> StoredCluster | None:
        """Return the cluster whose data this machine has; ``None`` for an empty node, also one that waits."""
        try:
            meta, history = (
                json.loads(path.read_bytes().partition(b"\n")[0]) if path.exists() else {}
                for path in (self.data / "meta", self.data / "history")
            )
        except ValueError:  # it has data, which can only be set aside
            return StoredCluster(cluster_id="damaged", history_id="", former_cluster_id="")
        history_id = history.get("history_id", "") if history.get("incarnation") == meta.get("incarnation") else ""
        if not history_id and "former_cluster_id" not in meta:
            return None
        former = meta.get("former_cluster_id", "")
        return StoredCluster(cluster_id=meta["cluster_id"], history_id=history_id, former_cluster_id=former)

    def members(self) -> dict[str, dict[str, Any]]:
        """Return the members that the node knows, by id."""
        return {each["id"]: each for each in self._system.call("GET", "/v1/cluster").get("members", ())}

    def problem(self) -> str:
        """Return why the node is not ready; empty if it is."""
        return str(self._system.call("GET", "/health/ready").get("error", {}).get("message", ""))

    def is_running(self) -> bool:
        """Return whether the unit has a process. A node that fails at each start has one only for moments."""
        return self._property("SubState") in ("start", "running", "reload")

    def is_enabled(self) -> bool:
        """Return whether the node and its backups start at a boot."""
        return all(self._property("UnitFileState", unit) == "enabled" for unit in _UNITS)

    def enable(self) -> None:
        """Let the node start at a boot, and start the timer of its backups."""
        self._system.run("systemctl", "enable", "--quiet", *_UNITS)
        self._system.run("systemctl", "start", _UNITS[1])

    def disable(self) -> None:
        """Stop the node and its backups, also after a boot."""
        for unit in _UNITS:
            if self._property("LoadState", unit) == "loaded":
                self._system.run("systemctl", "disable", "--quiet", "--now", unit)

    def stop(self) -> None:
        """Stop the node, and any start that systemd has scheduled."""
        if self._property("LoadState") == "loaded":
            self._system.run("systemctl", "stop", _UNITS[0])

    def start(self, *, needs_ready: bool) -> None:
        """Start the node, and wait until it answers.

        :param needs_ready: whether it must also become ready. Otherwise its cluster may not run yet.
        """
        self._system.say("starting the node")
        self._system.run("systemctl", "start", "--no-block", _UNITS[0])  # it may wait for the other nodes for ever
        self.wait_for(self.problem if needs_ready else lambda: "")

    def wait_for(self, obstacle: Callable[[], str]) -> None:
        """Wait until the node answers and a function returns no text. Fail if the node ends, or makes no progress."""
        last_progress, since = None, self._system.now()
        while True:
            status = self._system.call("GET", "/v1/status")
            if not (reason := status["error"]["message"] if "error" in status else obstacle()):
                return
            if self._property("SubState") in ("auto-restart", "failed"):
                log = self._system.run(
                    "journalctl", "--unit", _UNITS[0], "--lines", "10", "--output", "cat", "--no-pager"
                )
                raise InstallError(f"the node has ended; its log says:\n{log.strip()}")
            # A snapshot that is being received shows only in the times of the files.
            selection = ("-ignore_readdir_race", "-path", f"{self.data}/snapshots/*")
            received = self._system.run("find", self.data, *selection, "-printf", "%T@")
            progress = (status.get("applied_index"), received)
            is_futile = "snapshot_wrong" in status.get("alarms", ())  # it would fetch for ever
            if progress != last_progress and not is_futile:
                last_progress, since = progress, self._system.now()
            waited = self._system.now() - since
            if waited > (_LOADING_SECONDS if "error" in status and self.is_running() else _PATIENCE_SECONDS):
                raise InstallError(f"the node makes no progress: {reason}")
            self._system.sleep(_PAUSE_SECONDS)

    def require_tolerance(self, node_id: str, *, may_pause: bool) -> None:
        """Fail unless the cluster can lose a node now.

        :param may_pause: whether to accept a cluster that has no majority anyway, or never has one without this node.
        """
        deadline = self._system.now() + _TOLERANCE_SECONDS
        while True:
            answer = self._system.call("GET", "/v1/cluster/fault-tolerance")
            voters = answer.get("voters", {})
            others = [name for name, voter in voters.items() if name != node_id and voter["state"] == "current"]
            if voters and (node_id not in voters or 2 * len(others) > len(voters)):
                return
            if may_pause and 0 < len(voters) < 3:
                self._system.say(
                    "the cluster pauses until this node has restarted, since it has fewer than three voters"
                )
                return
            if self._system.now() > deadline:
                if may_pause and not voters and self.problem():
                    return
                reason = answer.get("reason") or answer["error"]["message"]
                advice = "repair or retire the other hosts, and repeat the command"
                raise InstallError(f"the cluster cannot lose {node_id} now: {reason}; {advice}")
            self._system.sleep(_PAUSE_SECONDS)

    def set_data_aside(self) -> None:
        """Move the stopped node's data into a subfolder, since its directory may be a file system of its own."""
        paths = [each for each in self.data.glob("*") if not each.name.startswith((_ASIDE, "lost+found"))]
        if paths:
            folder = self.data / f"{_ASIDE}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
            folder.mkdir(exist_ok=True)
            for path in paths:
                path.rename(folder / path.name)
            self._system.say(f"the old data is in {folder}")

    def _property(self, name: str, unit: str = _UNITS[0]) -> str:
        return self._system.run("systemctl", "show", "--value", "--property", name, unit).strip()
