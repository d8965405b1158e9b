"""An operator who knows only what ``raftkv doctor`` and a refused node print, and does what they say."""

import re
from collections.abc import Iterable

from raftkv.cli.cluster_checks import check_cluster
from raftkv.cli.given_nodes import GivenNode, check_given_nodes
from raftkv.membership.joining import JoinRefused
from tests.unit.starts.enumeration import Case, start
from tests.unit.starts.machines import NAMES, Machines, config_of


def failures(cases: Iterable[Case]) -> list[str]:
    """Run cases to their end, and describe those that fail."""
    found = []
    for case in cases:
        try:
            machines, keys = start(case)
            follow_advice(machines, keys)
        except Exception as error:
            found.append(f"{case}: {error!r}")
    return found


def follow_advice(machines: Machines, keys: set[str]) -> None:
    """Require that the advice leads to one cluster, and that each key is in it or in an export."""
    exported: set[str] = set()
    for _ in range(4):
        if machines.is_one_cluster():
            break
        exported |= _act(machines, _doctor(machines))
        try:
            machines.run(15, machines.is_one_cluster)
        except JoinRefused as refusal:
            _name_peers(machines, str(refusal))
    machines.settle()
    assert machines.run(5, lambda: all(machines.node(name).status().get("history_id") for name in NAMES))
    [kept] = {frozenset(machines.keys(name)) for name in NAMES}
    assert keys <= kept | exported, f"lost: {keys - kept - exported}"


def _name_peers(machines: Machines, refusal: str) -> None:
    """Follow the advice of a refused join, and start the refused nodes again."""
    [name] = re.findall(r"write all nodes into raft.peers of (n\d), and restart it", refusal)
    machines.errors.clear()
    refused = [each.config for host, each in machines.running.items() if host != name]
    machines.start(config_of(name, "peers"), *refused)
    machines.run(15, machines.is_one_cluster)


def _doctor(machines: Machines) -> str:
    statuses = {name: machines.node(name).status() for name in NAMES}
    given = [GivenNode(url="url", status=statuses[name], reason=machines.node(name).is_ready()[1]) for name in NAMES]
    findings = list(check_given_nodes(given))
    members = [name for name in NAMES if statuses[name]["cluster_id"]]
    for name in members[:1]:
        asked = members if any("would_bootstrap" in statuses[each]["alarms"] for each in members) else [name]
        findings += check_cluster(machines.node(name).local_cluster(), {each: statuses[each] for each in asked})
    return "\n".join(f"{each.message} -> {each.advice}" for each in findings if each.result == "problem")


def _act(machines: Machines, report: str) -> set[str]:
    """Follow the first advice that applies; return the exported keys."""
    with_data = [name for name in NAMES if f"{name} at url has not found" not in report]
    if found := re.search(r"lead to \d clusters: (.*) -> .*raftkv recover.*raftkv export.*empty.*raft\.join", report):
        return _keep_one(machines, [re.findall(r"(n\d) at", side) for side in found[1].split(";")])
    if found := re.search(r"restart (.*) with the same raft.peers as (n\d).* by raft.join", report):
        if machines.random.random() < 0.5:
            machines.start(config_of(found[2], "join"))
        else:
            machines.stop(*found[1].split(" and "))
            machines.run(4)
            machines.start(*(config_of(name, "peers") for name in found[1].split(" and ")))
    elif not with_data and "For a new cluster, give all nodes the same raft.peers" in report:
        machines.start(*(config_of(name, "peers") for name in NAMES))
    elif re.search(r"there is none, so writes fail -> .*raftkv recover", report):
        _recover(machines, with_data)
    for name in re.findall(r"(n\d): would_bootstrap: .* -> write all voters into raft.peers .*reload", report):
        machines.running[name].file = config_of(name, "peers")
    return set()


def _recover(machines: Machines, names: list[str]) -> str:
    name = max(names, key=lambda each: machines.node(each).status()["last_index"])
    config = machines.running[name].file  # with the edits that earlier advice asked for
    machines.recover(name)
    machines.start(config)
    assert machines.run(10, lambda: machines.are_ready(name)), machines
    return name


def _keep_one(machines: Machines, sides: list[list[str]]) -> set[str]:
    machines.random.shuffle(sides)  # each choice must work
    kept, *others = [next(filter(machines.are_ready, side), "") or _recover(machines, side) for side in sides]
    exported = {key for name in others for key in machines.keys(name)}
    emptied = [name for side in sides[1:] for name in side]
    machines.wipe(*emptied)
    machines.start(*(config_of(name, "join", join=(f"{kept}:8081",)) for name in emptied))
    return exported
