"""Checks of a running cluster, from the documents ``/v1/cluster`` and ``/v1/cluster/status``."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from raftkv.config.node_config import WAIVERS
from raftkv.errors import LOST_MAJORITY_ADVICE, OTHER_HISTORY, PROCESS_SILENT, TO_DO
from raftkv.monitoring.alarms import (
    ALARMS,
    DISK_ADVICE,
    HISTORY_ADVICE,
    KEYS_ADVICE,
    PAUSE_ADVICE,
    SILENT_ADVICE,
    SLOW_ADVICE,
    THRESHOLD_ADVICE,
)
from raftkv.monitoring.fault_tolerance import STUCK_ADVICE, TOLERANT_VOTERS, FaultTolerance
from raftkv.persistence.key_file import NO_KEY, needs_keys

Statuses = Mapping[str, Mapping[str, Any]]

TOLERANCE_CHECK: Final = "can lose a node"

_SPACE_ADVICE = "free disk space, or use a larger disk"
_GIB: Final = 1024**3
_MAX_CLOCK_DIFFERENCE_SECONDS: Final = 2.0  # the statuses may arrive up to a second apart
_SLOW_LOG_WRITE_SECONDS: Final = 0.1
_MOST_OPEN_FILES: Final = 0.8  # share of the limit
_LEAST_FREE_SPACE: Final = 0.1  # share of the disk, but not more than the next one
_ENOUGH_FREE_BYTES: Final = 10 * _GIB
_MOST_OF_QUOTA: Final = 0.9  # not 1, since a write can be too large for the bytes that are left
_SHOWN_SLOW_REQUESTS: Final = 10
_SHOWN_QUOTAS: Final = 10
_RECORD_BYTES: Final = 350  # memory of a key besides its name and value, with the reserve for its delete
_SMALLEST_KEY_BYTES: Final = 3  # there are millions of these


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """The result of one check.

    :ivar check: what was checked, in a word or two.
    :ivar message: the state that was found.
    :ivar advice: what the operator can do; empty if nothing is wrong.
    """

    check: str
    result: Literal["ok", "warning", "problem"]
    message: str
    advice: str = ""


def ok(check: str, message: str) -> Finding:
    """Return the result of a check that found nothing wrong."""
    return Finding(check=check, result="ok", message=message)


def warning(check: str, message: str, advice: str) -> Finding:
    """Return the result of a check that found a risk."""
    return Finding(check=check, result="warning", message=message, advice=advice)


def problem(check: str, message: str, advice: str) -> Finding:
    """Return the result of a check that found something wrong."""
    return Finding(check=check, result="problem", message=message, advice=advice)


def waiting_node(name: str, reason: str) -> Finding:
    """Return the problem of a node without data, from the reason in its ``/health/ready``."""
    reason, _, advice = reason.partition(TO_DO)
    advice = advice or (
        "start the other nodes. For a new cluster, give all nodes the same raft.peers, or the same discovery settings; "
        f"for a running one, put the RPC address of a member into raft.join; {LOST_MAJORITY_ADVICE}"
    )
    return problem("cluster", f"{name} has not found its cluster: {reason}", advice)


def check_tolerance(tolerance: FaultTolerance) -> Iterator[Finding]:
    """Yield whether the cluster can lose a node, and each voter that lags. Other checks report the other causes."""
    if tolerance.can_lose_node:
        yield ok(TOLERANCE_CHECK, str(tolerance))
    elif 0 < len(tolerance.voters) < TOLERANT_VOTERS:
        yield warning(TOLERANCE_CHECK, str(tolerance), f"to survive a failure, run {TOLERANT_VOTERS} voters")
    else:
        yield warning(TOLERANCE_CHECK, str(tolerance), "do not stop a working voter until the answer is yes")
    for name, voter in tolerance.voters.items():
        if voter.state == "stuck":
            yield problem("progress", f"{name} {voter.reason}", STUCK_ADVICE)
        elif voter.state == "behind":
            yield warning("progress", f"{name} {voter.reason}", "wait; if this lasts, read its log and the leader's")


def check_cluster(cluster: Mapping[str, Any], statuses: Mapping[str, Mapping[str, Any] | None]) -> Iterator[Finding]:
    """Yield the results of all checks.

    :param cluster: ``/v1/cluster``.
    :param statuses: ``/v1/cluster/status``: the status of each member, ``None`` if it does not answer.
    """
    answers = {name: status for name, status in statuses.items() if status is not None}
    silent = sorted(set(statuses) - set(answers))
    running = _refused_by(answers, answers)  # a node that refuses a handshake is running
    former = {member["id"] for member in cluster.get("members", ()) if member.get("former")}
    if missing := [name for name in silent if name not in running | former]:
        lost_majority = list(_majority(cluster, missing))
        advice = _advice_for_missing(missing, answers, can_remove=not lost_majority)
        yield problem("members", f"no answer from {_and(missing)}", advice)
        yield from lost_majority
    elif former.issuperset(silent):
        yield ok("members", f"{'the only node answers' if len(answers) == 1 else f'all {len(answers)} nodes answer'}")
    if histories := _histories(answers):
        yield problem("histories", histories, HISTORY_ADVICE)
    if cluster.get("leader") is None:
        advice = _advice_without_leader(cluster, answers)
        yield problem("leader", "there is none, so writes fail", "choose one history" if histories else advice)
    else:
        yield ok("leader", f"{cluster['leader']} leads in term {cluster['term']}")
    yield from _surplus(cluster, answers)
    yield _versions(answers)
    yield from _programs(answers)
    yield from _ports(answers, silent)
    yield from _access(answers)
    yield from _alarms(answers)
    yield from _snapshots(answers)
    yield from _encryption(answers)
    yield from _machines(answers)
    yield from _slow_requests(answers)
    yield from _pauses(answers)


def check_full_quotas(namespaces: Mapping[str, Counter[str]]) -> Iterator[Finding]:
    """Yield a warning with the quotas that are full or nearly full, the fullest first.

    :param namespaces: by name, the numbers in their documents.
    """
    shares = {
        f"{name} uses {used:,} of {quota:,} (--max-{resource.replace('_', '-')})": used / quota
        for name, numbers in namespaces.items()
        for resource, used in numbers.items()
        if (quota := numbers[f"max_{resource}"]) and used / quota > _MOST_OF_QUOTA
    }
    if full := sorted(shares, key=shares.__getitem__, reverse=True):
        more = f"; and {len(full) - _SHOWN_QUOTAS} more" if len(full) > _SHOWN_QUOTAS else ""
        advice = "requests that exceed a quota are refused; raise it with raftkv namespace set, or use less"
        yield warning("full quotas", "; ".join(full[:_SHOWN_QUOTAS]) + more, advice)


def check_quotas(namespaces: Mapping[str, Counter[str]], statuses: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield whether the namespaces with ``max_bytes`` can use their quotas before the memory of a node is full.

    :param namespaces: by name, the numbers in their documents.
    """
    limited = {name: each for name, each in namespaces.items() if each["max_bytes"]}
    rooms = {
        name: max(machine["memory_full_bytes"] - machine.get("memory_used_bytes", 0), 0)
        for name, status in statuses.items()
        if status and "memory_full_bytes" in (machine := status.get("machine") or {})
        if (status.get("engine") or {}).get("name", "memory") == "memory"
    }
    if not limited or not rooms:
        return
    growth_bytes, node = sum(map(_growth_bytes, limited.values())), min(rooms, key=rooms.__getitem__)
    message = (
        f"they allow {growth_bytes / 1024**2:,.0f} MiB more, at {_RECORD_BYTES} bytes for each key besides its size; "
        f"{node} is full after {rooms[node] / 1024**2:,.0f} MiB"
    )
    if growth_bytes <= rooms[node]:
        yield ok("quotas", message)
    elif uncounted := [name for name, each in limited.items() if not each["max_keys"]]:
        advice = f"small keys can fill the cluster: run raftkv namespace set --max-keys for {_and(uncounted[:10])}"
        yield warning("quotas", message, advice)
    else:
        yield warning("quotas", message, "lower --max-bytes or --max-keys of the namespaces, or add memory")


def _growth_bytes(namespace: Counter[str]) -> int:
    """Return the memory that a namespace can add within its quotas."""
    size_bytes = max(namespace["max_bytes"] - namespace["bytes"], 0)
    keys = size_bytes // _SMALLEST_KEY_BYTES
    if namespace["max_keys"]:
        keys = min(keys, max(namespace["max_keys"] - namespace["keys"], 0))
    return size_bytes + keys * _RECORD_BYTES


def _voters(cluster: Mapping[str, Any]) -> list[str]:
    return [member["id"] for member in cluster.get("members", ()) if member.get("role") == "voter"]


def _surplus(cluster: Mapping[str, Any], answers: Statuses) -> Iterator[Finding]:
    """Any node may lead, so the lowest ``discovery.voters`` counts."""
    sizes = {name: status["discovery_voters"] for name, status in answers.items() if "discovery_voters" in status}
    standbys = (member["id"] for member in cluster.get("members", ()) if member.get("standby"))
    count = len(answers.keys() & {*_voters(cluster), *standbys})
    if sizes and count > (size := min(sizes.values())):
        names = _and([name for name in sizes if sizes[name] == size])
        yield warning(
            "voters",
            f"{count} voters and standbys run, but discovery.voters is {size} on {names}; a replacement leaves only "
            f"{size} with a vote, so {(size + 1) // 2} failures can stop the cluster",
            "this is normal during a replacement: finish it promptly. Otherwise raise discovery.voters on all nodes, "
            "and restart them one at a time",
        )


def _advice_without_leader(cluster: Mapping[str, Any], answers: Statuses) -> str:
    """Recovery can lose writes, so it is not advised while a majority runs with its data."""
    voters = _voters(cluster)
    voting = [name for name in voters if name in answers and _can_vote(answers[name])]
    if len(voting) <= len(voters) // 2:
        return f"start nodes until a majority runs; {LOST_MAJORITY_ADVICE}"
    if slow := [name for name in voting if _has_slow_disk(answers[name])]:
        return (
            f"a majority runs, but the disk is slow on {_and(slow)}: {DISK_ADVICE}; "
            "until then, raise raft.electionTimeout on all nodes"
        )
    return "a majority runs; if this lasts, check the connections between the nodes, their alarms and their logs"


def _can_vote(status: Mapping[str, Any]) -> bool:
    is_voter = status.get("role") in ("leader", "follower", "candidate")
    return is_voter and "log_incomplete" not in status.get("alarms", ())


def _has_slow_disk(status: Mapping[str, Any]) -> bool:
    """The alarm alone is not enough, since it ends between two slow writes."""
    seconds: float = (status.get("machine") or {}).get("log_write_seconds") or 0.0
    return seconds >= _SLOW_LOG_WRITE_SECONDS or "disk_stalled" in status.get("alarms", ())


def _advice_for_missing(missing: list[str], answers: Statuses, *, can_remove: bool) -> str:
    texts = (text for status in answers.values() for text in status.get("unreachable", ()))
    connected = {text.partition(" ")[0] for text in texts if PROCESS_SILENT in text}
    advice = [f"{name} is connected, but {PROCESS_SILENT}: {SILENT_ADVICE}" for name in missing if name in connected]
    if down := [name for name in missing if name not in connected]:
        names = _and(down) if advice else "these nodes"
        advice.append(f"start {names}, or check that the other nodes can reach their RPC ports")
        if can_remove:
            advice.append("if one is gone for good, run raftkv member remove with its name")
    return "; ".join(advice)


def _majority(cluster: Mapping[str, Any], missing: list[str]) -> Iterator[Finding]:
    voters = _voters(cluster)
    lost = [name for name in voters if name in missing]
    present, needed = len(voters) - len(lost), len(voters) // 2 + 1
    if lost and present < needed and cluster.get("leader") is None:
        found = f"lost: only {present} of {len(voters)} voters can be reached, and an election needs {needed}"
        yield problem("majority", found, f"start or reconnect at least {needed - present} of {_and(lost)}")


def _slow_requests(answers: Statuses) -> Iterator[Finding]:
    """Yield the latest ones of all nodes, grouped by cause."""
    found = [{**each, "node": name} for name, status in answers.items() for each in status.get("slow_requests", ())]
    found = sorted(found, key=lambda each: each["age"])[:_SHOWN_SLOW_REQUESTS]
    for cause in dict.fromkeys(each["waited_for"] for each in found):
        group = [each for each in found if each["waited_for"] == cause]
        for each in group:
            times = f"{each['count']:,} times, last " if each["count"] > 1 else ""
            message = (
                f"{each['node']}, {times}{each['age']:.0f} s ago: {each['operation']} by {each['user'] or '-'} from "
                f"{each['client']} took {each['duration']:g} s ({each['size_bytes']:,} bytes, result {each['result']})"
                f"; it waited for {each['reason']}"
            )
            advice = SLOW_ADVICE.get(cause, SLOW_ADVICE["unknown"])
            yield warning("slow requests", message, advice if each is group[-1] else "")
    if not found and any("slow_requests" in status for status in answers.values()):
        yield ok("slow requests", "none recently")


def _pauses(answers: Statuses) -> Iterator[Finding]:
    for name, status in answers.items():
        for each in status.get("pauses", ()):
            message = f"the process of {name} {each['reason']} for {each['duration']:g} s, {each['age']:.0f} s ago"
            if each["count"] > 1:
                message += f"; {each['count']:,} times recently, for up to {each['longest']:g} s"
            yield warning("pauses", message, PAUSE_ADVICE.get(each["cause"], SILENT_ADVICE))


def _histories(answers: Statuses) -> str:
    """Return which members refuse each other because of their histories; empty if none do."""
    others = next(filter(None, (_refused_by([name], answers) for name in answers)), None)
    if others is None:
        return ""
    sides = (_refused_by(others, answers).union(answers) - others, others)
    first, second = (_and([_with_revision(name, answers) for name in sorted(side)]) for side in sides)
    return f"one is on {first}, and another on {second}"


def _refused_by(names: Iterable[str], answers: Statuses) -> set[str]:
    """Return the members that these nodes cannot connect to because of their histories."""
    texts = (text for name in names for text in answers.get(name, {}).get("unreachable", ()))
    return {text.partition(" ")[0] for text in texts if OTHER_HISTORY in text}


def _with_revision(name: str, answers: Statuses) -> str:
    """A node without a leader has not applied its log, so the revision alone would hide its data."""
    if name not in answers:
        return name
    return f"{name} ({answers[name].get('last_index')} log entries, revision {answers[name].get('revision')} applied)"


def _versions(answers: Statuses) -> Finding:
    versions = {name: status.get("version", "an unknown version") for name, status in answers.items()}
    if len(set(versions.values())) > 1:
        found = ", ".join(f"{name} runs {version}" for name, version in versions.items())
        return warning("versions", found, "finish the upgrade, one node at a time")
    return ok("versions", f"all nodes run {next(iter(versions.values()), 'nothing')}")


def programs_of(statuses: Mapping[str, Mapping[str, Any] | None]) -> list[str]:
    """Return a text for each program, with its nodes; none if no node reports one, as in an open cluster."""
    nodes: dict[str, list[str]] = {}
    unknown = "not reported"  # by 0.13.0
    for name, status in statuses.items():
        if status and (found := (status.get("machine") or {}).get("program")):
            bundle = f"bundle {found['bundle']}" if found["bundle"] else "no bundle"
            nodes.setdefault(f"{bundle}, Python {found['python']}, OpenSSL {found['openssl']}", []).append(name)
        elif status:
            nodes.setdefault(unknown, []).append(name)
    return [f"{_and(names)}: {text}" for text, names in nodes.items()] if nodes.keys() - {unknown} else []


def _programs(answers: Statuses) -> Iterator[Finding]:
    """Bundles for two architectures have different ids, so only other versions are a warning."""
    found = filter(None, ((status.get("machine") or {}).get("program") for status in answers.values()))
    if len({(each["python"], each["openssl"]) for each in found}) > 1:
        advice = "the nodes with the older versions may lack repairs; give all nodes the newest program"
        yield warning("programs", "; ".join(programs_of(answers)), advice)
    elif texts := programs_of(answers):
        yield ok("programs", "; ".join(texts))


def _ports(answers: Statuses, silent: Sequence[str]) -> Iterator[Finding]:
    advice = "start the other node, or open this port between the machines"
    found = [
        f"{name}: {text}"
        for name, status in answers.items()
        for text in status.get("unreachable", ())
        if text.partition(" ")[0] not in silent and OTHER_HISTORY not in text  # reported already
    ]
    yield from (problem("ports", text, advice) for text in found)
    if not found and len(answers) > 1 and not _histories(answers):
        yield ok("ports", "the nodes that answer can connect to each other")


def _access(answers: Statuses) -> Iterator[Finding]:
    """Yield the nodes that refuse their clients for lack of a login, and each waiver of TLS or of the login."""
    for name, status in answers.items():
        if reason := status.get("missing_login"):
            found, _, advice = reason.partition("; ")
            yield problem("access", f"{name} is not ready: {found}", advice)
    for waiver, effect in WAIVERS.items():
        if names := [name for name, status in answers.items() if waiver in status.get("waivers", ())]:
            advice = "remove the setting, unless you trust all machines that reach the nodes"
            yield warning("access", f"{waiver} on {_and(names)}: {effect}", advice)


def _alarms(answers: Statuses) -> Iterator[Finding]:
    known = {alarm.name: alarm for alarm in ALARMS}
    raised = [(name, alarm) for name, status in answers.items() for alarm in status.get("alarms", ())]
    for name, alarm in raised:
        if alarm == "other_history" and _histories(answers):
            continue  # reported already
        if alarm in known:
            yield problem("alarms", f"{name}: {alarm}: {known[alarm].meaning}", known[alarm].advice)
        else:
            yield problem("alarms", f"{name}: {alarm}", "see the manual of that node's version")
    if not raised:
        yield ok("alarms", "none")


def _snapshots(answers: Statuses) -> Iterator[Finding]:
    for name, status in answers.items():
        if hourly_bytes := status.get("costly_snapshot_bytes_per_hour"):
            found = f"{name} writes {hourly_bytes / _GIB:.1f} GiB of them an hour, since its threshold is small"
            yield warning("snapshots", found, THRESHOLD_ADVICE)


def _encryption(answers: Statuses) -> Iterator[Finding]:
    if differences := list(_key_differences(answers)):
        yield from differences
        return
    if not any(map(needs_keys, answers.values())):
        return
    reported = {name: status["encryption"] for name, status in answers.items() if status.get("encryption")}
    used = {name: sorted({keys["active"], *keys["in_use"]}) for name, keys in reported.items()}
    first, *others = {key for keys in used.values() for key in keys}
    if any("key_file" in status.get("alarms", ()) for status in answers.values()):
        return  # reported as an alarm
    if others:
        found = ", ".join(f"{name} uses {_and(keys)}" for name, keys in used.items())
        yield warning("encryption", found, "reload all nodes with the same key file, and take a snapshot on each")
    else:
        yield ok("encryption", f"the files of {_and(list(used))} have the key {first}")


def _key_differences(answers: Statuses) -> Iterator[Finding]:
    """Compare the check values of the keys."""
    checks = {name: status["key_checks"] for name, status in answers.items() if "key_checks" in status}
    active = {answers[name]["encryption"]["active"] for name in checks} - {NO_KEY}
    for key_id in sorted(set().union(*checks.values())):
        values = {name: each[key_id] for name, each in checks.items() if key_id in each}
        if len(set(values.values())) > 1:
            found = ", ".join(f"{name} {value}" for name, value in values.items())
            yield problem("encryption", f"different keys have the ID {key_id}; check values: {found}", KEYS_ADVICE)
        elif key_id in active and (lacking := [name for name in checks if name not in values]):
            advice = "add its line to the key file there, and reload"
            yield warning("encryption", f"the active key {key_id} is missing on {_and(lacking)}", advice)


def _machines(statuses: Statuses) -> Iterator[Finding]:
    """Check the figures about the machines, of the nodes that report them."""
    machines = {
        name: {**status["machine"], "alarms": status["alarms"]}
        for name, status in statuses.items()
        if status.get("machine")
    }
    if len(machines) > 1:
        yield clocks({name: machine["time"] for name, machine in machines.items()})
    checked = {"log writes": _log_writes, "open files": _open_files, "disk space": _disk_space, "memory": _memory}
    for check, judge in checked.items():
        findings = [finding for name, machine in machines.items() if (finding := judge(check, name, machine))]
        bad = [finding for finding in findings if finding.result != "ok"]
        yield from bad
        if findings and not bad:
            message = ", ".join(finding.message for finding in findings)
            if judge is _memory:
                fullest = max(machines, key=lambda name: machines[name].get("memory_used_bytes", 0))
                message += _memory_holders(fullest, machines[fullest])
            yield ok(check, message)


def clocks(times: Mapping[str, float]) -> Finding:
    """Compare clocks that were read at about the same time.

    :param times: Unix time in seconds, by the name of the machine.
    """
    first, last = min(times, key=lambda name: times[name]), max(times, key=lambda name: times[name])
    difference_seconds = times[last] - times[first]
    if difference_seconds <= _MAX_CLOCK_DIFFERENCE_SECONDS:
        return ok("clocks", f"differ by less than {_MAX_CLOCK_DIFFERENCE_SECONDS:g} s")
    return problem(
        "clocks",
        f"{last} is {difference_seconds:.1f} s ahead of {first}",
        "synchronize the clocks, for instance with chrony: a node that is ahead refuses tokens before their end, "
        "and logs and points in time of backups cannot be compared",
    )


def _log_writes(check: str, name: str, machine: Mapping[str, Any]) -> Finding | None:
    seconds = machine["log_write_seconds"]
    if seconds is None:
        return None
    message = f"{name} {seconds * 1000:.1f} ms"
    if seconds < _SLOW_LOG_WRITE_SECONDS:
        return ok(check, message)
    return problem(check, message, DISK_ADVICE)


def _open_files(check: str, name: str, machine: Mapping[str, Any]) -> Finding | None:
    if machine["open_files"] is None:
        return None
    message = f"{name} {machine['open_files']} of {machine['max_open_files']}"
    if machine["open_files"] < _MOST_OPEN_FILES * machine["max_open_files"]:
        return ok(check, message)
    return problem(
        check, message, "raise the hard limit (ulimit -Hn, LimitNOFILE= of systemd), or use fewer connections"
    )


def _memory(check: str, name: str, machine: Mapping[str, Any]) -> Finding | None:
    used, full, limit = (machine.get(f"memory_{what}_bytes", 0) / 1024**2 for what in ("used", "full", "limit"))
    if not used:
        return None
    message = f"{name} {used:.0f} of {limit:.0f} MiB" if limit else f"{name} {used:.0f} MiB without a limit"
    if "memory_system_limit_bytes" in machine:
        setting, system = (machine[f"memory_{what}_bytes"] / 1024**2 for what in ("setting", "system_limit"))
        message += f"; limits.maxMemoryBytes is {setting:.0f} MiB, but the system allows only {system:.0f} MiB"
        return warning(
            check, message, "lower or remove the setting, or add memory; the node may be killed or throttled"
        )
    if "memory_nearly_full" not in machine["alarms"]:
        return ok(check, message)
    if not full:
        advice = "add memory, or let the application use less; the node refuses no writes without limits.maxMemoryBytes"
        return warning(check, f"{message}, together with the application that embeds it", advice)
    advice = "delete keys and compact, or add memory"
    return warning(check, f"{message}; full at {full:.0f} MiB{_memory_holders(name, machine)}", advice)


def _memory_holders(name: str, machine: Mapping[str, Any]) -> str:
    """Return the end of a message that says what holds the memory of a node, if it reports that."""
    labels = {
        "record": "records",
        "history": "history",
        "deleted": "deleted keys",
        "session": "sessions",
        "buffer": "buffers",
    }
    sizes = {label: machine[field] for part, label in labels.items() if (field := f"memory_{part}_bytes") in machine}
    if not sizes:
        return ""
    rest = "other" if "records" in sizes else "records and other"
    sizes[rest] = max(0, machine["memory_used_bytes"] - sum(sizes.values()))
    return f"; on {name}: {', '.join(f'{label} {size / 1024**2:.0f}' for label, size in sizes.items())} MiB"


def _disk_space(check: str, name: str, machine: Mapping[str, Any]) -> Finding:
    if "disk_nearly_full" in machine["alarms"]:
        return warning(check, f"{name} has only {machine['free_bytes'] // 1024**2} MiB free", _SPACE_ADVICE)
    return disk_space(name, free_bytes=machine["free_bytes"], disk_bytes=machine["disk_bytes"], check=check)


def disk_space(name: str, *, free_bytes: int, disk_bytes: int, check: str = "disk space") -> Finding:
    """Check the free space of a disk."""
    message = f"{name} {free_bytes / _GIB:.1f} GiB free"
    if free_bytes >= min(_LEAST_FREE_SPACE * disk_bytes, _ENOUGH_FREE_BYTES):
        return ok(check, message)
    return warning(check, f"{message} of {disk_bytes / _GIB:.1f} GiB", _SPACE_ADVICE)


def _and(names: list[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
