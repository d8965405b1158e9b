"""The blocking client, for scripts and for programs with threads. It does not import Twisted."""

from raftkv.client.sync.client import (
    Cache,
    Candidate,
    Election,
    Items,
    KVClient,
    Leaders,
    Leadership,
    Lease,
    LiveSettings,
    Lock,
    Pages,
    Registration,
    Watch,
)

__all__ = [
    "Cache",
    "Candidate",
    "Election",
    "Items",
    "KVClient",
    "Leaders",
    "Leadership",
    "Lease",
    "LiveSettings",
    "Lock",
    "Pages",
    "Registration",
    "Watch",
]
