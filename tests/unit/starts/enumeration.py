"""All starts of three nodes, and what must hold after each. :mod:`tests.unit.starts.advice` has the operator."""

from collections.abc import Iterator
from functools import cache
from itertools import combinations_with_replacement, product
from typing import NamedTuple

from raftkv.offline.archive_replay import RebuiltState
from raftkv.offline.backup_restore import restore
from raftkv.testing.disk import MemoryDisk
from tests.unit.starts.machines import LOG, NAMES, Machines, config_of

#: "foreign" is of a cluster at other addresses, "twin" of one that was founded from the same files as "current".
DIRECTORIES = ("empty", "current", "lagging", "alone", "recovered", "restored", "foreign", "twin")
SETTINGS = ("peers", "join", "discovery", "none")
_NEXT_SECONDS = 1.5  # in which a single node elects itself
_LATE_SECONDS = 4.0  # longer than empty nodes wait for a silent peer


class Case(NamedTuple):
    """One start.

    :ivar settings: of the nodes with data, and of the empty ones.
    :ivar late: the node that starts after the others.
    """

    directories: tuple[str, ...]
    settings: tuple[str, str]
    has_snapshot: bool
    late: str


def all_cases() -> Iterator[Case]:
    """Yield one of each set of equivalent cases, such as those that differ only in the names of the nodes."""
    for directories in combinations_with_replacement(DIRECTORIES, len(NAMES)):
        kinds = set(directories)
        if kinds & {"lagging", "twin"} and "current" not in kinds:
            continue  # these two differ from "current" only beside it
        if directories.count("lagging") > 1:
            continue  # a write reaches a majority, so these would be old copies, which no node can detect
        settings = [(each, each) for each in SETTINGS]
        if "empty" not in kinds:
            settings.remove(("discovery", "discovery"))  # like "join", it only says that there are other nodes
        elif len(kinds) > 1:
            settings.append(("none", "peers"))  # only the probes of raft.peers depend on the other node's file
        snapshots = (False, True) if kinds - {"empty", "restored", "recovered"} else (True,)
        late = dict(zip(directories, NAMES, strict=True)).values()
        yield from (Case(directories, *rest) for rest in product(settings, snapshots, late))


@cache
def _prepared(kind: str, has_snapshot: bool) -> dict[tuple[str, str], tuple[MemoryDisk, set[str]]]:
    """Run the nodes of a kind; return their directories and keys, by kind and name."""
    machines, found = Machines(kind), {}
    site = ".far" if kind == "foreign" else ""
    hosts = {name: name + site for name in NAMES}
    machines.start(*(config_of(name, "none" if kind == "alone" else "peers", site) for name in NAMES))
    machines.run(6)
    for stage in ("lagging", "current") if kind == "current" else (kind,):
        for host in hosts.values():
            machines.write(host, f"{stage} {host}")
        for name, host in hosts.items():
            if has_snapshot:
                machines.call(host, lambda node: node.backups.take("linearizable"))
                assert machines.node(host).status()["snapshot_index"]
            found[stage, name] = (machines.disks[host].copy(), machines.keys(host))
    for name in NAMES if kind == "current" else ():
        node, keys, disk = machines.node(name), machines.keys(name), MemoryDisk(name)
        backup = RebuiltState(store=node.state(), cluster_id=node.identity.cluster_id, term=node.status()["term"])
        machines.recover(name)
        config = config_of(name, "peers")
        restore(disk, backup, config=config, margin=1000, token="", make_id=machines.make_id, settings=LOG)
        found["recovered", name], found["restored", name] = (machines.disks[name], keys), (disk, keys)
    return found


def start(case: Case) -> tuple[Machines, set[str]]:
    """Start the nodes, and check where that ends; return them with all keys that must not be lost."""
    machines, keys, configs = Machines(case), set(), {}
    kinds = dict(zip(NAMES, case.directories, strict=True))
    for name, kind in kinds.items():
        configs[name] = config_of(name, case.settings[kind == "empty"])
        if kind != "empty":
            origin = kind if kind in ("alone", "foreign", "twin") else "current"
            disk, held = _prepared(origin, case.has_snapshot)[kind, name]
            machines.disks[name] = disk.copy()
            keys |= held
    second, first = (name for name in NAMES if name != case.late)
    machines.start(configs[first])
    machines.run(_NEXT_SECONDS)
    machines.start(configs[second])
    machines.run(_LATE_SECONDS)
    machines.start(configs[case.late])
    machines.run(6, machines.is_one_cluster)

    ready = [name for name in NAMES if machines.are_ready(name)]
    if case.settings[1] != "none" and any(kinds[name] != "empty" for name in (first, second)):
        assert all(map(machines.keys, ready)), f"an empty cluster was founded beside a node with data: {machines}"
    leaders = [name for name in ready if machines.node(name).status()["role"] == "leader"]
    if len(leaders) > 1 and not any(config.is_alone for config in configs.values()):
        assert any(machines.node(name).status()["alarms"] for name in NAMES), f"two clusters, no alarm: {machines}"
    for name in leaders:
        machines.write(name, f"written at {name}")
        keys.add(f"written at {name}")
    return machines, keys
