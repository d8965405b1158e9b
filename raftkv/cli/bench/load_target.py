"""The cluster under load: finds its leader, follows leader changes, and deletes the generated keys.

Deleting a range is one step of the state machine, in which the cluster does nothing else for some microseconds per key.
So keys are deleted a page at a time, and only those with names that a load generates.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Final, Literal, Protocol

from raftkv.cli.bench.load import is_load_key
from raftkv.client import Cluster, DeletedRange, Member, Page, Status
from raftkv.client.sync import KVClient
from raftkv.errors import NoLeader, RaftKVError

Via = Literal["native", "http", "client"]

_POLL_SECONDS: Final = 0.5
PAGE_KEYS: Final = 1000  #: at most so many keys are deleted in one step


class NoAddress(Exception):
    """The cluster does not know an address of the leader; the message is for users."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadTarget:
    """A cluster and its leader.

    :ivar leader: id of the node under load.
    :ivar members: all members of the cluster.
    :ivar forwarded: the HTTP address that takes all requests if the advertised ones cannot be reached; else empty.
    """

    cluster_id: str
    leader: str
    term: int
    members: tuple[Member, ...]
    forwarded: str = ""

    def address(self, via: Via) -> str:
        """Return the leader's address for an interface.

        :raises NoAddress: it is unknown.
        """
        member = next(each for each in self.members if each.id == self.leader)
        found = self.forwarded or address_of(member, via)
        if not found:
            raise NoAddress(
                f"{self.leader} leads, but the cluster does not know its {'HTTP' if via == 'http' else 'RPC'} address"
            )
        return found

    def has_address(self, via: Via) -> bool:
        """Return whether the leader's own address for an interface is known."""
        return any(address_of(each, via) for each in self.members if each.id == self.leader)

    def others(self, via: Via) -> tuple[str, ...]:
        """Return the known addresses of the other members."""
        if self.forwarded:
            return ()
        return tuple(found for each in self.members if each.id != self.leader and (found := address_of(each, via)))


def target_of(cluster: Cluster) -> LoadTarget:
    """Return the cluster with its leader.

    :raises raftkv.errors.NoLeader: it has none.
    """
    known = {member.id for member in cluster.members}
    if cluster.leader is None or cluster.leader not in known:
        raise NoLeader
    return LoadTarget(cluster_id=cluster.cluster_id, leader=cluster.leader, term=cluster.term, members=cluster.members)


def address_of(member: Member, via: Via) -> str:
    """Return the address of a member for an interface; empty if it is unknown."""
    return member.http_addr if via == "http" else member.rpc_addr


class LeaderChangeDetector:
    """Detects leader changes from the status of any node.

    A node that was cut off may still report a former leader, so only a later term counts (section 5.1).
    """

    def __init__(self, target: LoadTarget) -> None:
        self._target = target

    def update(self, status: Status, ask: Callable[[], Cluster]) -> LoadTarget | None:
        """Return the cluster if it has another leader or a later term than last time.

        :param ask: returns the current members, which may have changed too.
        """
        if status.leader is None or status.term <= self._target.term:
            return None
        target = target_of(ask())
        if target.term <= self._target.term:
            return None
        self._target = target
        return target


class LeaderPoller:
    """Asks for the leader twice a second, in its own thread.

    :param client: is closed at the end.
    :param changed: called in that thread after each leader change.
    """

    def __init__(self, client: KVClient, target: LoadTarget, changed: Callable[[LoadTarget], None]) -> None:
        self._client = client
        self._detector = LeaderChangeDetector(target)
        self._changed = changed
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run, name="leader-watch", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and wait for it."""
        self._ends.set()
        self._client.close()
        self._thread.join()

    def _run(self) -> None:
        while not self._ends.wait(_POLL_SECONDS):
            try:
                target = self._detector.update(self._client.status(), self._client.cluster)
            except RaftKVError:
                continue  # no leader is known at the moment
            if target is not None:
                self._changed(target)


class Ranges(Protocol):
    """The methods of a client that are used here."""

    def page(self, *, start: str, end: str, limit: int, keys_only: bool) -> Page:
        """Read a page of a range."""

    def delete_range(self, *, start: str, end: str) -> DeletedRange:
        """Delete a range."""


def load_key_ranges(keys: Iterable[str], prefix: str) -> Iterator[tuple[str, str]]:
    """Yield the ranges that have only generated keys.

    :param keys: all keys of a part of the store, in order.
    :return: the first key of each range and its exclusive end.
    """
    for is_ours, group in groupby(keys, lambda key: is_load_key(key, prefix)):
        if is_ours:
            names = list(group)
            yield names[0], f"{names[-1]}\0"


def delete_load_keys(client: Ranges, prefix: str, deleted: Callable[[int], None] = lambda _: None) -> int:
    """Delete every key that a load with this prefix may have written; return how many there were.

    :param deleted: called after each portion with the total so far.
    """
    start, end = f"{prefix}key", f"{prefix}key:"  # ":" comes after "9"
    total = 0
    while True:
        page = client.page(start=start, end=end, limit=PAGE_KEYS, keys_only=True)
        for first, after in load_key_ranges(page.keys, prefix):
            total += client.delete_range(start=first, end=after).deleted
            deleted(total)
        if page.next is None:
            return total
        start = f"{page.keys[-1]}\0"
