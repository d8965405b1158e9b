"""Runs one seed in this process, and writes its counts and faults to ``result.json`` in its folder."""

import faulthandler
import json
import os
import signal
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random

from raftkv.errors import RaftKVError, RequestTimeout
from tests.tools.rehearsal import actions, checks, lost_majority, monitors  # noqa: F401 (they register their functions)
from tests.tools.rehearsal.cluster import Cluster, used_disk, used_memory
from tests.tools.rehearsal.cluster_setup import CALL_SECONDS, MIB, Setup
from tests.tools.rehearsal.journal import Fault, Journal, TimedOut, counted, verdict
from tests.tools.rehearsal.ledger import Batch
from tests.tools.rehearsal.machine import Stalls, processor_seconds
from tests.tools.rehearsal.modest_tenant import check_tenants, start_tenants
from tests.tools.rehearsal.scenario import ACTIONS, BACKGROUND, Rehearsal, Step

RESULT_FILE = "result.json"
_PAUSE_SECONDS = (2, 12)  # before each action: the longer one while the rehearsal has used more than its share
_CORE_SHARE = 0.35

_FEATURES = {name: counted(f"cluster with {name}") for name in Setup.draw(0).features()}


def _allowed_actions(seed: int) -> list[str]:
    return [name for name, (_, needs) in ACTIONS.items() if needs(Setup.draw(seed))]


def first_actions(seed: int) -> list[str]:
    """Return the actions that a seed runs however slow the machine is. The seeds 1 to 10, 11 to 20 and so on share
    all actions among them."""
    first = seed - (seed - 1) % 10
    random, allowed = Random(f"shares {first}"), {each: _allowed_actions(each) for each in range(first, first + 10)}
    able = {name: [each for each in allowed if name in allowed[each]] for name in ACTIONS}
    shares: dict[int, list[str]] = {each: [] for each in allowed}
    for name in sorted(ACTIONS, key=lambda name: (len(able[name]), random.random())):
        shares[min(able[name], key=lambda each: (len(shares[each]), random.random()))].append(name)
    return shares[seed]


def drawn_actions(seed: int) -> Iterator[str]:
    """Yield actions forever. None is repeated before all have run."""
    random, names, first = Random(f"actions {seed}"), _allowed_actions(seed), first_actions(seed)
    yield from sorted(names, key=lambda name: (name not in first, random.random()))
    while True:
        yield from random.sample(names, len(names))


def _perform(run: Rehearsal, name: str, step: Step) -> bool:
    """Run a step of the operator, and return whether it succeeded."""
    run.journal.activity = name
    memory, disk = (
        " ".join(f"{used(node) // MIB:3}" for node in run.cluster.nodes) for used in (used_memory, used_disk)
    )
    run.journal.say(f"{name:<30} MiB of memory {memory}, of disk {disk}")
    try:
        step(run)
    except (Fault, RaftKVError, OSError) as error:
        if not run.ending.is_set():
            failure = f"{name} has failed", str(error) if isinstance(error, Fault) else repr(error)
            if isinstance(error, TimedOut | RequestTimeout | TimeoutError):
                run.journal.late(*failure, CALL_SECONDS)
            else:
                run.journal.fault(*failure)
            run.cluster.wait_ready(*run.cluster.nodes)
        return False
    return True


def check_at_end(run: Rehearsal) -> None:
    """Check the data and the watches. A check that could not be completed is repeated, since it may find a fault."""
    for _ in range(3):
        if _perform(run, "the last check of the data", lambda run: checks.check_data(run, *run.cluster.nodes)):
            break
    _perform(run, "the last check of the watches", checks.check_watches)


def _rehearse(cluster: Cluster, journal: Journal, seed: int, seconds: float, chosen: Sequence[str]) -> None:
    began = time.monotonic()
    cluster.found()
    run = Rehearsal(
        cluster=cluster,
        journal=journal,
        random=Random(seed),
        client=cluster.client(*cluster.nodes),
        base=Batch(prefix="base/", count=500, value_bytes=200, seed=seed),
    )
    try:
        for function in BACKGROUND:
            run.spawn(function)
        actions.load(run, run.base)
        if cluster.setup.accounts:
            start_tenants(run)
        end = time.monotonic() + seconds
        checks.note_levels(run)
        least = len(chosen or first_actions(seed))
        for done, name in enumerate(chosen or drawn_actions(seed)):
            is_costly = not chosen and processor_seconds() > _CORE_SHARE * (time.monotonic() - began)
            if not run.pause(_PAUSE_SECONDS[is_costly]) or (time.monotonic() > end and done >= least):
                break
            journal.count(f"action: {name}", _perform(run, name, ACTIONS[name][0]))
        if not run.ending.is_set():
            if cluster.setup.accounts:
                check_tenants(run, 0 if chosen else seconds)
            check_at_end(run)
        if not run.ending.is_set() and not chosen:
            _perform(run, "the last check of the levels", actions.free_space)
    finally:
        run.ending.set()
        checks.check_logs(run)


def main(seed: int, seconds: float, program: Path, folder: Path, chosen: Sequence[str]) -> None:
    """Run a seed until its end or SIGTERM, and end the process."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    stacks = (folder / "threads.out").open("w")  # shows where a client or the operator hangs
    faulthandler.register(signal.SIGTERM, stacks, chain=True)
    setup, journal, began = Setup.draw(seed), Journal(seed, Stalls()), time.monotonic()
    journal.stalls.start()
    features = [name for name, is_drawn in setup.features().items() if is_drawn]
    journal.say(f"a cluster with {', '.join(features)}")
    journal.counts.update(_FEATURES[name] for name in features)
    with ExitStack() as cleanup:
        try:
            _rehearse(Cluster(setup, folder, program, journal, cleanup), journal, seed, seconds, chosen)
        except KeyboardInterrupt:
            journal.doubt("interrupted", "the last checks did not run")
        except Exception as error:
            journal.fault(
                "the rehearsal cannot continue", str(error) if isinstance(error, Fault) else traceback.format_exc()
            )
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    journal.conclude()
    journal.say(
        f"{verdict(journal.faults, journal.doubts)}; {processor_seconds():.0f} s of processor time; "
        f"the machine stalled for {journal.stalls.since(began):.0f} s"
    )
    result = {"counts": journal.counts, "faults": journal.faults, "doubts": journal.doubts}
    (folder / RESULT_FILE).write_text(json.dumps(result, indent=1))
    if journal.faults:
        faulthandler.dump_traceback(stacks)
    os._exit(0)  # the clients' threads may be waiting for nodes that are gone


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), Path(sys.argv[3]), Path(sys.argv[4]), sys.argv[5:])
