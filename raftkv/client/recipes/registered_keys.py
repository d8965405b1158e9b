"""Attaches a client's own writes of a registered key to the lease of the registration.

A write without a lease would detach the key, which would then outlive the program.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from raftkv.client.model import TransactionResult
from raftkv.client.requests import Put, Transaction, TransactionOperation
from raftkv.client.results import key_bytes, value_bytes
from raftkv.errors import LeaseNotFound


class Registered(Protocol):
    """What a write needs of a :class:`~raftkv.client.recipes.lease_program.RegistrationProgram`."""

    async def lease_for_write(self) -> int: ...
    async def has_lost_lease(self) -> bool: ...
    def remember(self, value: bytes, revision: int) -> None: ...


class RegisteredKeys(dict[bytes, Registered]):
    """The running registrations of one client, by key. A pickled copy is empty."""

    def __reduce__(self) -> tuple[type[RegisteredKeys], tuple[()]]:
        return RegisteredKeys, ()

    async def transact(
        self, whole: Transaction, send: Callable[[Transaction], Awaitable[TransactionResult]]
    ) -> TransactionResult:
        """Run a transaction, in which each put of a registered key that names no lease gets the registration's."""
        keys = {key_bytes(put.key) for put in _puts(whole) if put.lease is None}
        concerned = {key: self[key] for key in keys if key in self}
        result = await with_leases(concerned, lambda leases: send(_attached(whole, leases)))
        for put in _puts(whole, result):
            if put.lease is None and (registration := concerned.get(key_bytes(put.key))):
                registration.remember(value_bytes(put.value), result.revision)
        return result


async def with_leases[T](
    registrations: Mapping[bytes, Registered], send: Callable[[Mapping[bytes, int]], Awaitable[T]]
) -> T:
    """Send a write, given the lease for each key. Repeat it once with new leases if one has ended unnoticed."""

    async def attempt() -> T:
        return await send({key: await each.lease_for_write() for key, each in registrations.items()})

    try:
        return await attempt()
    except LeaseNotFound:
        if True not in [await each.has_lost_lease() for each in registrations.values()]:
            raise
    return await attempt()


def _puts(whole: Transaction, result: TransactionResult | None = None) -> Iterator[Put]:
    """Yield the puts of a transaction; with its result, only those that ran."""
    branch: Iterable[TransactionOperation] = (
        (*whole.success, *whole.failure) if result is None else whole.success if result.succeeded else whole.failure
    )
    for index, each in enumerate(branch):
        if isinstance(each, Put):
            yield each
        elif isinstance(each, Transaction):
            inner = None if result is None else result.results[index]
            yield from _puts(each, inner if isinstance(inner, TransactionResult) else None)


def _attached(whole: Transaction, leases: Mapping[bytes, int]) -> Transaction:
    def attach(operations: Sequence[TransactionOperation]) -> Iterator[TransactionOperation]:
        for each in operations:
            if isinstance(each, Put) and each.lease is None:
                yield replace(each, lease=leases.get(key_bytes(each.key)))
            else:
                yield _attached(each, leases) if isinstance(each, Transaction) else each

    return replace(whole, success=[*attach(whole.success)], failure=[*attach(whole.failure)]) if leases else whole
