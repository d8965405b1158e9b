"""Operations on leases, locks and elections."""

import os
import socket
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from raftkv.client.model import (
    ElectionInfo,
    GrantedLease,
    HeldLock,
    LeaseInfo,
    LeaseLike,
    LeasePage,
    LockInfo,
    RevokedLease,
    Unlocked,
)
from raftkv.client.operations.answers import Answer
from raftkv.client.operations.json_codec import encode_json
from raftkv.client.operations.operation import (
    JSON_HEADERS,
    Operation,
    Query,
    path_segment,
    query_string,
    value_fields,
)
from raftkv.client.operations.wire_types import (
    WireElection,
    WireGranted,
    WireLease,
    WireLeases,
    WireLocks,
    decode,
    decode_field,
)
from raftkv.client.results import name_bytes, text_bytes, value_bytes
from raftkv.client.validation import lease_number, positive, seconds_number


def grant_lease(ttl: float) -> Operation[GrantedLease]:
    """Grant a lease."""
    return Operation(
        method="POST",
        target="/v1/leases",
        headers=JSON_HEADERS,
        body=encode_json({"ttl": ttl}),
        read=lambda answer: decode(WireGranted, answer.body).to_result(),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
    )


def keep_alive(lease: int, *, queues: bool = True) -> Operation[GrantedLease]:
    """Reset the remaining time of a lease.

    It has no sequence number: with one, a repeated request would return the recorded response, and not extend the
    lease.

    :param queues: whether it waits for admission.
    """
    return Operation(
        method="POST",
        lease=lease,
        target=f"/v1/leases/{lease}/keepalive",
        read=lambda answer: decode(WireGranted, answer.body).to_result(),
        is_write=True,
        idempotent=True,
        prefer_leader=True,
        queues=queues,
    )


def revoke_lease(lease: int) -> Operation[RevokedLease]:
    """End a lease, and with it all its keys and locks."""
    return Operation(
        method="DELETE",
        lease=lease,
        target=f"/v1/leases/{lease}",
        read=lambda answer: decode(RevokedLease, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
    )


def lease_info(lease: int, limit: int | None) -> Operation[LeaseInfo]:
    """Read the remaining time and the keys of a lease.

    :param limit: the maximum number of keys to return.
    """
    query: Query = [] if limit is None else [("limit", str(limit))]
    return Operation(
        method="GET",
        lease=lease,
        target=f"/v1/leases/{lease}" + query_string(query),
        read=lambda answer: decode(WireLease, answer.body).to_result(),
        prefer_leader=True,
    )


def leases(limit: int, continue_from: str | None) -> Operation[LeasePage]:
    """Read a page of all leases."""
    return _list("/v1/leases", limit, continue_from, lambda answer: decode(WireLeases, answer.body).to_result())


def _list[T](
    path: str, limit: int, continue_from: str | None, read: Callable[[Answer], T], prefix: str = ""
) -> Operation[T]:
    query: Query = [("limit", str(limit))]
    if prefix:
        query.append(("prefix", prefix.encode()))
    if continue_from is not None:
        query.append(("continue", continue_from))
    return Operation(method="GET", target=path + query_string(query), read=read, prefer_leader=True)


def lock(
    name: str | bytes,
    *,
    ttl: float | None = None,
    lease: LeaseLike | None = None,
    wait: float = 0.0,
    label: str | None = "",
) -> Operation[HeldLock]:
    """Acquire a lock.

    :param ttl: the time to live of the new lease, in seconds.
    :param lease: hold it with this lease instead.
    :param wait: seconds to wait for it.
    :param label: names the holder; ``None``: host and process id.
    """
    return _ask("/v1/locks/", name, {}, ttl=ttl, lease=lease, wait=wait, label=label)


def unlock(name: str | bytes, *, token: int | None = None) -> Operation[Unlocked]:
    """Release a lock.

    :param token: the holder's token; ``None`` releases the lock regardless of its holder.
    """
    encoded = name_bytes(name)
    query: Query = [("force", "true")] if token is None else [("token", str(positive("token", token)))]
    return Operation(
        method="DELETE",
        target="/v1/locks/" + path_segment(encoded) + query_string(query),
        read=lambda answer: decode(Unlocked, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        lock=encoded,
    )


def lock_info(name: str | bytes) -> Operation[LockInfo]:
    """Read the state of a lock."""
    encoded = name_bytes(name)
    return Operation(
        method="GET",
        target="/v1/locks/" + path_segment(encoded),
        read=lambda answer: decode(LockInfo, answer.body),
        prefer_leader=True,
        lock=encoded,
    )


def locks(limit: int, continue_from: str | None, prefix: str = "") -> Operation[WireLocks]:
    """Read a page of the locks that are held, and whose names have a prefix."""
    return _list("/v1/locks", limit, continue_from, lambda answer: decode(WireLocks, answer.body), prefix)


def campaign(
    name: str | bytes,
    value: str | bytes,
    *,
    ttl: float | None = None,
    lease: LeaseLike | None = None,
    wait: float = 0.0,
    label: str | None = "",
) -> Operation[HeldLock]:
    """Campaign in an election; the parameters are those of :func:`lock`.

    :param value: the value to publish once elected.
    """
    document = dict(value_fields(value_bytes(value)))
    return _ask("/v1/elections/", name, document, ttl=ttl, lease=lease, wait=wait, label=label)


def proclaim(name: str | bytes, value: str | bytes, *, token: int) -> Operation[int]:
    """Publish another value as the leader. The result is the revision."""
    encoded = name_bytes(name)
    return Operation(
        method="PUT",
        target=f"/v1/elections/{path_segment(encoded)}?token={positive('token', token)}",
        headers=JSON_HEADERS,
        body=encode_json(value_fields(value_bytes(value))),
        read=lambda answer: decode_field("revision", int, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        lock=encoded,
    )


def resign(name: str | bytes, *, token: int) -> Operation[Unlocked]:
    """Resign as the leader of an election."""
    encoded = name_bytes(name)
    return Operation(
        method="DELETE",
        target=f"/v1/elections/{path_segment(encoded)}?token={positive('token', token)}",
        read=lambda answer: decode(Unlocked, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        lock=encoded,
    )


def election_info(name: str | bytes) -> Operation[ElectionInfo]:
    """Read the state of an election."""
    encoded = name_bytes(name)
    return Operation(
        method="GET",
        target="/v1/elections/" + path_segment(encoded),
        read=lambda answer: decode(WireElection, answer.body).to_result(),
        prefer_leader=True,
        lock=encoded,
    )


def _ask(
    path: str,
    name: str | bytes,
    document: dict[str, Any],
    *,
    ttl: float | None,
    lease: LeaseLike | None,
    wait: float,
    label: str | None,
) -> Operation[HeldLock]:
    encoded = name_bytes(name)
    number = 0 if lease is None else lease_number(lease)
    if number:
        document["lease"] = number
    elif ttl is not None:
        document["ttl"] = seconds_number("ttl", ttl)
    if seconds_number("wait", wait, at_least=0) > 0:
        document["wait"] = round(wait, 3)
    return Operation(
        method="POST",
        target=path + path_segment(encoded),
        headers={**JSON_HEADERS, **_label_header(label)},
        body=encode_json(document),
        read=lambda answer: decode(HeldLock, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        lock=encoded,
        lease=number,
        queues=wait <= 0,
        wait_seconds=wait,
    )


def _label_header(label: str | None) -> dict[str, str]:
    """Return the header for a label; without one, it names this process."""
    if label is None:
        return {"X-Label": quote(f"{socket.gethostname()}:{os.getpid()}", safe=":", errors="replace") + ";default"}
    encoded = text_bytes(label, "label")
    return {"X-Label": quote(encoded, safe=":")} if encoded else {}
