"""Finds the key that the log names for a slow request, in the forms of all ports."""

from typing import Any

from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import TXN, innermost


def first_key(request: Any) -> bytes | None:
    """Return the first key, start of a range or name of a lock in a request; ``None`` if it has none.

    :param request: a key, a valid command, a message of etcd's API, or ``None``.
    """
    if request is None or isinstance(request, bytes):
        return request
    if isinstance(request, tuple):
        command = innermost(request)
        if command[0] != TXN:
            return next((command[place] for place, _, _ in ROWS[command[0]].keys), None)
        _, _, compares, success, failure, *_ = command
        return next((key for _, _, key, _, _ in compares), None) or first_key(next(iter(success or failure), None))
    if getattr(request, "compare", None):
        return first_key(request.compare[0])
    key = getattr(request, "key", None)
    return key if isinstance(key, bytes) else None
