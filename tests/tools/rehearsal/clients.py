"""Healthy clients of each protocol: they write, read, watch and hold locks at a steady pace, and check the results."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from raftkv import errors
from tests.tools.rehearsal.cluster import FULL_DISK
from tests.tools.rehearsal.cluster_setup import HISTORY_SECONDS, LOCK_SECONDS, LOGIN_SECONDS
from tests.tools.rehearsal.connections import CONNECTIONS, LOST_LOGIN, GivenUp, Held
from tests.tools.rehearsal.journal import OUTAGE, counted
from tests.tools.rehearsal.ledger import Stored
from tests.tools.rehearsal.scenario import Rehearsal, background

PREFIX = "app/"
COMPACTION = "compaction"  #: the disturbance while the operator compacts, or writes more than the history keeps
ENDED_EARLY = "a lease ended before its time to live"
_KEYS = 40  # of each writer
_WRITE_PAUSE_SECONDS = 0.4

_WRITES = {each.name: counted(f"writes: {each.name}") for each in CONNECTIONS}
_EVENTS = {each.name: counted(f"watch events: {each.name}") for each in CONNECTIONS if hasattr(each, "watch")}
_LOCKS = {each.name: counted(f"locks held: {each.name}") for each in CONNECTIONS}
_LOCK_OUTLIVED = counted("lifetime: lease of a lock")


@dataclass
class SharedLock:
    """A lock as its contenders see it.

    :ivar granted: when each token arrived.
    :ivar holders: the tokens that are not released, each with the moment before which its lease cannot end.
    """

    name: str
    granted: dict[int, float] = field(default_factory=dict)
    holders: dict[int, float] = field(default_factory=dict)
    mutex: threading.Lock = field(default_factory=threading.Lock)


@background
def start_clients(run: Rehearsal) -> None:
    """Start two clients of each protocol, which begin at different nodes and compete for one lock."""
    nodes = run.cluster.nodes
    for place, kind in enumerate(CONNECTIONS):
        lock = SharedLock(f"locks/{kind.name}")
        for number in range(2):
            shift = (place + number) % len(nodes)
            connection = kind(run.cluster, run.journal, nodes[shift:] + nodes[:shift], follow_leader=number == 0)
            name = f"{kind.name}-{number}"
            run.spawn(write, connection, f"{PREFIX}{name}/", Random(f"{run.base.seed} write {name}"))
            run.spawn(contend, connection, lock, Random(f"{run.base.seed} lock {name}"))
        if kind.name in _EVENTS:
            run.spawn(watch, connection)


@contextmanager
def judged(run: Rehearsal, what: str) -> Iterator[None]:
    """Record the error of a call as a fault, unless the manual announces it for what the operator is doing."""
    journal, began = run.journal, time.monotonic()
    try:
        yield
    except errors.RaftKVError as error:
        message = f"{what}: {type(error).__name__}: {error}"
        if run.ending.is_set():
            return
        if isinstance(error, errors.LockNotHeld | errors.LeaseNotFound):
            journal.unserved("a healthy client lost its lock", message, LOCK_SECONDS)
        elif isinstance(error, errors.Unauthenticated):
            journal.unserved(LOST_LOGIN, message, LOGIN_SECONDS)
        elif journal.was_disturbed(FULL_DISK, since=began) and isinstance(
            error, errors.DiskFull | errors.OutcomeUnknown
        ):
            journal.count("expected: calls refused on a full disk")
        elif isinstance(error, errors.OutcomeUnknown) and str(errors.Unauthenticated()) in str(error):
            journal.count("expected: writes not repeated with a new login")
        elif isinstance(error, errors.RequestTimeout | errors.OutcomeUnknown):
            journal.unserved("a call had no result", message, time.monotonic() - began)
        elif isinstance(error, errors.NoLeader) and journal.was_disturbed(OUTAGE, since=began):
            journal.count("expected without a majority: no leader")
        else:
            journal.fault("a call was refused", message)


def write(run: Rehearsal, connection: Any, prefix: str, random: Random) -> None:
    """Overwrite a few keys in turn, and read each before it is overwritten."""
    number = 0
    while run.pause(random.uniform(0, 2 * _WRITE_PAUSE_SECONDS)):
        number += 1
        key, value = f"{prefix}{number % _KEYS}", random.randbytes(random.choice((16, 200, 8000)))
        with judged(run, f"{connection.name} on {key}"):
            known = run.ledger.revision
            if problem := run.ledger.problem(key, connection.get(key), known):
                run.journal.fault("an acknowledged write is lost", f"{connection.name}: {problem}")
            run.ledger.sent(key, value)
            try:
                written = Stored(key, value, connection.put(key, value, partial(run.ledger.sent, key, value)))
            except errors.RaftKVError as error:
                if error.outcome == "not_applied" and (problem := run.ledger.refused(key, value)):
                    run.journal.fault("a write is wrong", f"{connection.name}: {problem}")
                raise
            run.ledger.acknowledged(written)
            if written.revision <= known:
                run.journal.fault("a revision is used again", f"{key} got {written.revision} after {known}")
            elif problem := run.ledger.problem(key, written, known):
                run.journal.fault("a write is wrong", f"{connection.name}: {problem}")
            run.journal.count(_WRITES[connection.name])


def watch(run: Rehearsal, connection: Any) -> None:
    """Watch the keys of all writers: each acknowledged write arrives once, in order."""
    journal, watches = run.journal, run.watched.setdefault(connection.name, [])
    while run.pause(0.1):
        last, heard = run.ledger.revision, time.monotonic()
        if not last:
            continue
        watches.append([last])
        with judged(run, f"{connection.name} watch"):
            try:
                for event in connection.watch(PREFIX, last + 1):
                    if problem := _problem_of_event(run, event, last):
                        journal.fault("a watch is wrong", f"{connection.name}: {problem}")
                    last, heard = event.revision, time.monotonic()
                    watches[-1].append(last)
                    journal.count(_EVENTS[connection.name])
            except errors.Compacted as error:
                if journal.was_disturbed(COMPACTION, FULL_DISK, since=heard - HISTORY_SECONDS / 4):
                    journal.count("expected: watches compacted")
                else:
                    journal.late("a watch was compacted", f"{connection.name} at {last}: {error}", HISTORY_SECONDS)


def _problem_of_event(run: Rehearsal, event: Stored, last: int) -> str | None:
    if event.revision <= last:
        return f"revision {event.revision} follows {last}"
    if last < run.ledger.recovered_at < event.revision:
        return f"it continues from revision {last} of the lost cluster without an error"
    if missed := event.revision > last + 1 and run.ledger.revisions(last + 1, event.revision - 1):
        return f"no events for the revisions {sorted(missed)}"
    return run.ledger.problem(event.key, event, event.revision)


def contend(run: Rehearsal, connection: Any, lock: SharedLock, random: Random) -> None:
    """Acquire a lock again and again, and hold it for a moment or for longer than its time to live."""
    while run.pause(random.uniform(1, 3)):
        with judged(run, f"{connection.name} on {lock.name}"):
            asked = time.monotonic()
            if held := connection.acquire(lock.name):
                _hold(run, lock, held, asked, random.choice((2, 5, 1.25 * LOCK_SECONDS)))
                run.journal.count(_LOCKS[connection.name])


def note_holder(run: Rehearsal, lock: SharedLock, token: int, asked: float) -> None:
    """Check the token for a request that was sent at a moment. Only an expired lease explains two holders."""
    with lock.mutex:
        now = time.monotonic()
        if token in lock.granted or any(other > token and at < asked for other, at in lock.granted.items()):
            run.journal.fault("a token does not increase", f"{lock.name} has {token} after {max(lock.granted)}")
        lock.granted[token], lock.holders[token] = now, asked + LOCK_SECONDS
        newest = max(lock.granted)
        for older in [each for each in lock.holders if each < newest]:
            message = f"{lock.name} has the tokens {older} and {newest}"
            if lock.granted[newest] < lock.holders[older]:
                run.journal.fault("a lock has two holders", message)
            else:
                run.journal.unserved("a healthy client lost its lock", message, LOCK_SECONDS)


def _hold(run: Rehearsal, lock: SharedLock, held: Held, asked: float, seconds: float) -> None:
    note_holder(run, lock, held.token, asked)
    safe_until = asked + LOCK_SECONDS
    try:
        end = time.monotonic() + seconds
        while time.monotonic() < end and run.pause(2):
            sent, newest = time.monotonic(), max(lock.granted)
            safe_until = lock.holders[held.token] = max(safe_until, sent + held.confirm())
            if newest > held.token:
                run.journal.fault("a lock has two holders", f"{lock.name} accepts {held.token} after {newest}")
        run.journal.count(_LOCK_OUTLIVED, int(seconds > LOCK_SECONDS))
    except (errors.LockNotHeld, errors.LeaseNotFound) as error:
        if time.monotonic() < safe_until and not isinstance(error, GivenUp):
            run.journal.fault(ENDED_EARLY, f"{lock.name} with the token {held.token}: {error}")
        raise
    finally:
        with lock.mutex:
            lock.holders.pop(held.token, None)
        with suppress(errors.LeaseNotFound):  # the loss of a lock is reported by confirm
            held.release()
