"""Divides partitions among workers. Each worker computes this from its own copy of the keys, so none coordinates.

- A holder keeps its partitions, free ones go to the smallest share, and shares that differ by two are evened.
- Ties go by the workers' age. So the final sizes do not depend on which moves a copy has seen, and no partition moves
  twice.
"""

from collections.abc import Collection, Mapping
from functools import lru_cache
from itertools import pairwise
from typing import Annotated, Final

import msgspec

from raftkv.client.results import text_bytes
from raftkv.errors import BadRequest

WORKERS: Final = "workers/"  #: follows the prefix in the name of each worker's own election
MAX_PARTITIONS: Final = 4096
_MAX_NAME_BYTES: Final = 200  # so that an offer fits into a value

type Partitions = Annotated[int, msgspec.Meta(ge=0, le=10 * MAX_PARTITIONS)] | tuple[str, ...]


class Offer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a worker's election.

    :ivar partitions: those that it can run: their number, or their names. It is 0 while the worker leaves.
    :ivar resting: whether it takes only the partitions that no other worker can, since its functions have failed.
    """

    partitions: Partitions
    resting: bool = False


def checked_partitions(partitions: object) -> Partitions:
    """Check the argument of ``share``. Names are sorted, so that equal sets make equal offers.

    :raises BadRequest: there are none or too many, or a name is invalid or repeated.
    """
    if isinstance(partitions, int) and not isinstance(partitions, bool):
        count, names = partitions, None
    elif isinstance(partitions, Collection) and not isinstance(partitions, str | bytes):
        count, names = len(partitions), partitions
    else:
        raise TypeError(f"partitions must be a number or a list of names, not {type(partitions).__name__}")
    if not 0 < count <= MAX_PARTITIONS:
        raise BadRequest(f"partitions: found {count:,}, expected from 1 to {MAX_PARTITIONS:,}")
    if names is None:
        return count
    for name in names:
        if not isinstance(name, str):
            raise TypeError(f"partitions: found {name!r}, expected names as str, or the number of partitions")
        if not 0 < len(text_bytes(name, "partitions")) <= _MAX_NAME_BYTES:
            raise BadRequest(f"partitions: found {name!r:.80}, expected a name of 1 to {_MAX_NAME_BYTES} bytes")
        if name.startswith(WORKERS):
            raise BadRequest(f"partitions: found {name!r}, but names that begin with {WORKERS!r} are the workers' own")
    ordered = tuple(sorted(names))
    for name, following in pairwise(ordered):
        if name == following:
            raise BadRequest(f"partitions: {name!r} is repeated")
    return ordered


@lru_cache(maxsize=16)
def read_offer(value: bytes) -> Offer:
    """Return the offer in a value. Another program's value offers nothing."""
    try:
        return msgspec.json.decode(value, type=Offer)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return Offer(0)


@lru_cache(maxsize=16)
def _names(partitions: Partitions) -> tuple[str, ...]:
    return tuple(map(str, range(partitions))) if isinstance(partitions, int) else partitions


def share_of(worker: int, offers: Mapping[int, Offer], holders: Mapping[str, int]) -> list[str]:
    """Return the partitions that a worker should run now: those that it keeps, and then free ones.

    :param offers: by the workers' leases, the oldest worker first.
    :param holders: the lease of each partition that is held. A holder that does not offer it keeps it.
    """
    groups = [_Group(workers, names, holders) for workers, names in _by_workers(offers)]
    sizes = {each: sum(group.counts.get(each, 0) for group in groups) for each in offers}

    def change(group: _Group, whose: int, by: int) -> None:
        group.counts[whose] += by
        sizes[whose] += by

    takers = [[each for each in group.counts if not offers[each].resting] for group in groups]
    for group, healthy in zip(groups, takers, strict=True):
        for _ in group.free:
            change(group, min(healthy or group.counts, key=sizes.__getitem__), 1)
    is_even = False
    while not is_even:
        is_even = True
        for group, healthy in zip(groups, takers, strict=True):
            if healthy:
                taker = min(healthy, key=sizes.__getitem__)
                giver = max(filter(group.counts.get, reversed(group.counts)), key=sizes.__getitem__, default=taker)
                if sizes[giver] - sizes[taker] > 1:
                    change(group, giver, -1)
                    change(group, taker, 1)
                    is_even = False
    return [name for group in groups for name in group.names_of(worker)]


def _by_workers(offers: Mapping[int, Offer]) -> list[tuple[tuple[int, ...], list[str]]]:
    """Group the partitions by the workers that offer them. Those with the fewest workers come first."""
    by_offer: dict[Partitions, tuple[int, ...]] = {}
    for worker, offer in offers.items():
        by_offer[offer.partitions] = (*by_offer.get(offer.partitions, ()), worker)
    by_name: dict[str, tuple[int, ...]] = {}
    for partitions, workers in by_offer.items():
        by_name |= {name: by_name.get(name, ()) + workers for name in _names(partitions)}
    groups: dict[tuple[int, ...], list[str]] = {}
    for name, workers in by_name.items():
        groups.setdefault(workers, []).append(name)
    return sorted(groups.items(), key=lambda group: len(group[0]))


class _Group:
    """Partitions that the same workers offer.

    :ivar counts: how many of them each worker should have.
    """

    def __init__(self, workers: tuple[int, ...], names: list[str], holders: Mapping[str, int]) -> None:
        self.free: list[str] = []
        self._held: dict[int, list[str]] = {worker: [] for worker in workers}
        for name in names:
            if name not in holders:
                self.free.append(name)
            elif (held := self._held.get(holders[name])) is not None:
                held.append(name)
        self.counts = {worker: len(held) for worker, held in self._held.items()}

    def names_of(self, worker: int) -> list[str]:
        """Return a worker's part. Each takes one run of the free ones, which the others' claims do not shift."""
        start = 0
        for each, held in self._held.items():
            lacking = max(0, self.counts[each] - len(held))
            if each == worker:
                return held[: self.counts[each]] + self.free[start : start + lacking]
            start += lacking
        return []
