"""What the calls of the clients need from a port: a request for each checked call."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any, Protocol, TypeVar

from raftkv.client.model import (
    Counter,
    DeletedRange,
    GrantedLease,
    LeaseInfo,
    LeasePage,
    Page,
    RevokedLease,
    TransactionResult,
)
from raftkv.client.requests import Transaction
from raftkv.client.results import (
    Deleted,
    Record,
    Written,
)
from raftkv.client.validation import (
    CheckedFence,
    Condition,
    Edges,
    Pair,
    Reading,
)

T_co = TypeVar("T_co", covariant=True)


class Request(Protocol[T_co]):
    """An encoded call, which can also decode its response."""

    def send(self, sender: Any, timeout: float | None, /) -> Awaitable[T_co]:
        """Send it, with retries.

        :param sender: the engine of an HTTP client, or the dispatcher of the native client.
        """
        ...


class Encoder(Protocol):
    """Encodes checked calls: :mod:`raftkv.client.operations` for HTTP, :mod:`raftkv.client.native.encoding` for RPC."""

    def get_text(self, key: bytes, reading: Reading) -> Request[str | None]: ...
    def get_bytes(self, key: bytes, reading: Reading) -> Request[bytes | None]: ...
    def get_record(self, key: bytes, reading: Reading) -> Request[Record | None]: ...
    def put(
        self, key: bytes, value: bytes, condition: Condition, lease: int | None, ttl: float | None, fence: CheckedFence
    ) -> Request[Written]: ...
    def put_together(self, pairs: Sequence[Pair], fence: CheckedFence) -> Request[list[Written]]: ...
    def delete(self, key: bytes, condition: Condition, fence: CheckedFence) -> Request[Deleted]: ...
    def increment(self, key: bytes, by: int, ttl: float | None, fence: CheckedFence) -> Request[Counter]: ...
    def transaction(self, whole: Transaction, fence: CheckedFence) -> Request[TransactionResult]: ...
    def compact(self, revision: int) -> Request[int]: ...
    def page(
        self,
        edges: Edges,
        reading: Reading,
        *,
        limit: int | None,
        continue_from: str | None,
        reverse: bool,
        keys_only: bool,
        delimiter: bytes | None,
    ) -> Request[Page]: ...
    def count(self, edges: Edges, reading: Reading) -> Request[int]: ...
    def delete_range(self, edges: Edges, fence: CheckedFence) -> Request[DeletedRange]: ...
    def grant_lease(self, ttl: float) -> Request[GrantedLease]: ...
    def keep_alive(self, lease: int) -> Request[GrantedLease]: ...
    def revoke_lease(self, lease: int) -> Request[RevokedLease]: ...
    def lease_info(self, lease: int, limit: int | None) -> Request[LeaseInfo]: ...
    def leases(self, limit: int, continue_from: str | None) -> Request[LeasePage]: ...
