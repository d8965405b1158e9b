"""Keeps the leases of clients whose keepalives are committed, but wait for earlier entries to be applied.

A keepalive counts from the time in its entry. A client that sends the next one only after the response would lose its
lease during a long command, and a client without a response must assume that it has. So a keepalive is answered before
it is applied if its result is certain, and is repeated for the client otherwise. Cluster time runs on, so other leases
end on time. See ``docs/decisions/long-commands.md``.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.callers import Caller
from raftkv.kvstore.command_table import only_renews
from raftkv.kvstore.commands import KEEPALIVE, SESSION, innermost
from raftkv.kvstore.lease_forecast import LeaseForecast
from raftkv.raft.messages import EntryKind
from raftkv.raft.node import RaftNode
from raftkv.server.requests.write_batches import PendingWrite

# The forecast reads at most this much in a tick: about 20 ms of work.
_READ_COMMANDS: Final = 20_000
_READ_BYTES: Final = 32 * 1024 * 1024
# Shares of a lease's time to live after which a keepalive is repeated: while it waits, and once more at its response.
_WAITING_SHARE: Final = 0.5
_ANSWERED_SHARE: Final = 0.1


@dataclass(slots=True)
class _Delayed:
    """Equal keepalives of one caller, which share their repeats.

    :ivar indexes: for each log index, how many of them still wait. They can be answered in any order.
    :ivar renewed: when the last one arrived or was repeated, on the monotonic clock.
    """

    indexes: dict[int, int]
    renewed: float


class DelayedKeepalives:
    """The delayed keepalives that one node has proposed, also in an earlier term.

    :param writes_at: returns the pending writes of a committed entry, in the order of their commands.
    :param answer: answers the write at a position of this list before its entry is applied.
    :param submit: accepts commands, like :meth:`raftkv.server.requests.proposals.Proposals.submit`.
    """

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        writes_at: Callable[[int], Sequence[PendingWrite]],
        answer: Callable[[int, int, Sequence[Result]], None],
        submit: Callable[..., None],
    ) -> None:
        self._node = node
        self._store = store
        self._writes_at = writes_at
        self._answer = answer
        self._submit = submit
        self._commit_index = 0  # at the last tick
        self._collected_index = 0
        self._delayed: dict[tuple[Caller, Command], _Delayed] = {}
        self._forecast: LeaseForecast | None = None

    def tick(self, now: float) -> None:
        """Answer or repeat the keepalives, if entries have waited since the last tick."""
        store = self._store()
        is_late, self._commit_index = store.applied_index < self._commit_index, self._node.commit_index
        if is_late:
            self._collect(store)
            if self._delayed:
                self._look_ahead(store)
        else:
            self._forecast = None
        self._repeat(store, now)

    def keeps_accounts(self, index: int) -> bool:
        """Return whether the entries up to an index are known to change neither accounts nor the feature level."""
        forecast = self._look_ahead(self._store())
        return forecast.index >= index and not forecast.changes_accounts

    def _collect(self, store: Store) -> None:
        for index in range(max(self._collected_index, store.applied_index) + 1, self._commit_index + 1):
            for write in self._writes_at(index):
                for key in _keepalives_of(write):
                    delayed = self._delayed.setdefault(key, _Delayed({}, write.arrived))
                    delayed.indexes[index] = delayed.indexes.get(index, 0) + 1
                    delayed.renewed = write.arrived
        self._collected_index = self._commit_index

    def _look_ahead(self, store: Store) -> LeaseForecast:
        """Read further committed entries, as far as they are in memory, and answer the writes with certain results."""
        forecast = self._forecast
        if forecast is None or not forecast.is_valid_for(store):
            forecast = self._forecast = LeaseForecast(store)
        last_command = forecast.commands + _READ_COMMANDS
        for entry in self._node.committed_entries(forecast.index + 1, _READ_BYTES):
            if results := forecast.read(entry.payload if entry.kind is EntryKind.COMMANDS else None):
                self._answer_certain(entry.index, results)
            if forecast.commands >= last_command:
                break
        return forecast

    def _answer_certain(self, index: int, results: Mapping[int, Result]) -> None:
        stop = 0
        for position, write in enumerate(self._writes_at(index)):
            start, stop = stop, stop + len(write.proposed)
            if only_renews(write.commands) and all(place in results for place in range(start, stop)):
                for key in _keepalives_of(write):
                    if (delayed := self._delayed.get(key)) and index in delayed.indexes:
                        delayed.indexes[index] -= 1
                        if not delayed.indexes[index]:
                            del delayed.indexes[index]
                        if not delayed.indexes:
                            del self._delayed[key]
                self._answer(index, position, [results[place] for place in range(start, stop)])

    def _repeat(self, store: Store, now: float) -> None:
        for (caller, command), delayed in [*self._delayed.items()]:
            # Also with an error, if this node has stopped applying: the lease of a dead client must still end.
            for each in [i for i in delayed.indexes if i <= store.applied_index or not self._writes_at(i)]:
                del delayed.indexes[each]
            if is_answered := not delayed.indexes:
                del self._delayed[caller, command]
            lease = store.lease(innermost(command)[2])
            share = _ANSWERED_SHARE if is_answered else _WAITING_SHARE
            if lease is not None and now - delayed.renewed >= share * lease.ttl_ms / 1000:
                delayed.renewed = now
                self._submit((command,), _repeated, caller=caller)


def _keepalives_of(write: PendingWrite) -> list[tuple[Caller, Command]]:
    """Return the keepalives of a client's write with their callers; without sessions, which would ignore a repeat."""
    if write.done is _repeated or not any(innermost(command)[0] == KEEPALIVE for command in write.commands):
        return []
    callers = (caller for caller, count in write.callers for _ in range(count))
    return [
        (caller, command[4] if command[0] == SESSION else command)
        for caller, command in zip(callers, write.commands, strict=True)
        if innermost(command)[0] == KEEPALIVE
    ]


def _repeated(outcome: Sequence[Result] | RaftKVError) -> None:
    """Ignore the outcome of a repeat: the client gets that of its own keepalive."""
