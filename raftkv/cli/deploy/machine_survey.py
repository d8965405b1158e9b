"""What the machines of a folder have, and whether ``raftkv deploy`` may change them. It contacts no machine."""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from raftkv.cli.deploy.folder_record import Record, node_id_of
from raftkv.cli.deploy.machine.installer import Difference
from raftkv.cli.deploy.machine.node_service import StoredCluster
from raftkv.cli.failures import Failure

#: A running node takes these without any other change; so does it with the peers in ``node.yaml``.
MEMBER_FILES: Final = ("ca.crt", "tls.crt", "tls.key", "crl.pem")


@dataclass(frozen=True, kw_only=True)
class Machine:
    """A :class:`~raftkv.cli.deploy.machine.installer.Survey`, and what follows from it."""

    difference: Difference
    edition: str
    is_foreign: bool
    program_id: str | None
    is_damaged: bool
    version: str | None
    has_program: bool
    stored: StoredCluster | None
    is_marked: bool
    is_removed: bool
    is_running: bool
    is_enabled: bool
    status: Mapping[str, Any]
    cluster: Mapping[str, Any]
    config: str
    key_copies: list[str]

    @property
    def members(self) -> dict[str, Mapping[str, Any]]:
        """The members that its node knows, by id."""
        return {each["id"]: each for each in self.cluster.get("members", ())}

    @property
    def is_equal(self) -> bool:
        """Whether the node runs with the folder's files and program."""
        found = self.difference
        is_up = self.is_running and self.is_enabled and "error" not in self.status
        return is_up and not (
            found["files"] or found["is_other_program"] or found["is_pending"] or found["unconfirmed"]
        )

    @property
    def needs_restart(self) -> bool:
        """Whether a reload is not enough for the changes."""
        return self.difference["needs_restart"] or self.difference["is_other_program"] or "error" in self.status

    def changes(self, program: str) -> list[str]:
        """Return what differs from the folder, except the certificates, the members and the first accounts.

        :param program: the name of the folder's.
        """
        found = self.difference
        present = f"{self.version} ({self.program_id})" if self.program_id else "no program"
        present = f"damaged {present}" if self.is_damaged else present
        return [
            *([f"{present} -> {program}"] if found["is_other_program"] else []),
            *(f"{key} ({old} -> {new})" for key, (old, new) in found["settings"].items()),
            *found["unconfirmed"],
            *(name for name in found["files"] if name not in (*MEMBER_FILES, "node.yaml", "accounts.yaml")),
            *(["a change that is not complete"] if found["is_pending"] else []),
            *([] if self.is_enabled else ["the start at a boot"]),
            *(["the node does not answer"] if self.is_running and "error" in self.status else []),
        ]


def is_same_cluster(one: StoredCluster, other: StoredCluster) -> bool:
    """Return whether two data directories belong together. A restored one has no history id before its start."""
    histories = {one["history_id"], other["history_id"]} - {""}
    return one["cluster_id"] == other["cluster_id"] and len(histories) < 2


def existing_cluster(record: Record, holders: Mapping[str, StoredCluster], *, adopts: bool) -> StoredCluster:
    """Return the one cluster that some present hosts have, if it is the folder's, or was recovered from that.

    :param adopts: whether to accept any cluster.
    """
    known = StoredCluster(cluster_id=record.cluster_id, history_id=record.history_id, former_cluster_id="")
    groups: list[list[str]] = []
    for host in sorted(holders, key=lambda host: not holders[host]["history_id"]):
        group = next((each for each in groups if is_same_cluster(holders[each[0]], holders[host])), None)
        if group is None:
            groups.append(group := [])
        group.append(host)

    def origin(hosts: list[str]) -> str:
        if is_same_cluster(holders[hosts[0]], known):
            return "the folder's last cluster"
        is_derived = any(holders[host]["former_cluster_id"] == record.cluster_id != "" for host in hosts)
        return "recovered or restored from it" if is_derived else ""

    if len(groups) > 1:
        sides = "; ".join(
            f"{', '.join(each)} ({origin(each) or 'unknown to the folder, or damaged'})" for each in groups
        )
        raise Failure(
            f"the machines have different clusters: {sides}",
            "failed",
            advice="give --empty HOST for each machine that is to lose its data; see 'Two histories' in the manual",
        )
    if record.cluster_id and not origin(groups[0]) and not adopts:
        raise Failure(
            f"{', '.join(groups[0])} did not get their data from this folder's cluster; were all disks replaced?",
            "failed",
            advice="restore a backup with --restore FILE, or keep the present data with --adopt",
        )
    return holders[groups[0][0]]


def refuse_lost_majority(members: Mapping[str, Mapping[str, Any]], empty: Iterable[str]) -> None:
    """Fail if half of the voters have no data, since no leader can be elected then."""
    voters = [name for name, each in members.items() if each["role"] == "voter"]
    lost = [host for host in empty if node_id_of(host) in voters]
    if lost and 2 * len(lost) >= len(voters):
        message = f"the majority is lost: {len(lost)} of {len(voters)} voters have no data ({', '.join(lost)})"
        raise Failure(message, "no_leader", advice="see 'Lost majority' in the manual")


def refuse_skipped_release(machines: Mapping[str, Machine], version: str) -> None:
    """Fail if a running node is more than one minor release from a version, since the two would refuse each other.

    Such nodes are accepted if more nodes already run that version, since they have only missed an upgrade.
    """

    def is_far(present: str) -> bool:
        old, new = (re.match(r"(\d+)\.(\d+)", each) for each in (present, version))
        return bool(old and new and old[1] == new[1] and abs(int(old[2]) - int(new[2])) > 1)

    running = {host: each.version or "" for host, each in machines.items() if each.is_running}
    far = [f"{present} on {host}" for host, present in sorted(running.items()) if is_far(present)]
    if far and len(far) >= list(running.values()).count(version):
        raise Failure(
            f"{version} skips a release from {', '.join(far)}",
            "failed",
            advice="deploy each minor release in turn, or first stop these nodes with 'systemctl stop raftkv'; "
            "see 'From an older release' in the manual",
        )


def refuse_unknown_voters(members: Mapping[str, Mapping[str, Any]], hosts: Collection[str]) -> None:
    """Fail if the files that the folder would write omit a voter. Learners may have files of their own."""
    known = set(map(node_id_of, hosts))
    if unknown := [name for name, each in members.items() if each["role"] == "voter" and name not in known]:
        message = f"the cluster has voters that the folder lacks: {', '.join(unknown)}"
        raise Failure(message, "failed", advice="add their hosts with 'raftkv init', or run 'raftkv member remove'")
