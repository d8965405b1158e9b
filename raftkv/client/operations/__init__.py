"""The operations of the HTTP API: for each, the request and how to read its response. There is no I/O here.

A new endpoint needs a function here, and a method in :mod:`raftkv.client.api.calls` or ``key_calls``. This package is
the :class:`~raftkv.client.api.key_calls.Encoder` for HTTP.
"""

from raftkv.client.operations.cluster_operations import (
    change_members,
    cluster,
    login,
    request,
    status,
    transfer_leadership,
)
from raftkv.client.operations.key_operations import (
    compact,
    count,
    delete,
    delete_range,
    get_bytes,
    get_record,
    get_text,
    increment,
    page,
    poll,
    put,
    watch,
)
from raftkv.client.operations.lease_operations import (
    campaign,
    election_info,
    grant_lease,
    keep_alive,
    lease_info,
    leases,
    lock,
    lock_info,
    locks,
    proclaim,
    resign,
    revoke_lease,
    unlock,
)
from raftkv.client.operations.operation import Operation
from raftkv.client.operations.transaction_operations import get_many, put_together, transaction

__all__ = [
    "Operation",
    "campaign",
    "change_members",
    "cluster",
    "compact",
    "count",
    "delete",
    "delete_range",
    "election_info",
    "get_bytes",
    "get_many",
    "get_record",
    "get_text",
    "grant_lease",
    "increment",
    "keep_alive",
    "lease_info",
    "leases",
    "lock",
    "lock_info",
    "locks",
    "login",
    "page",
    "poll",
    "proclaim",
    "put",
    "put_together",
    "request",
    "resign",
    "revoke_lease",
    "status",
    "transaction",
    "transfer_leadership",
    "unlock",
    "watch",
]
