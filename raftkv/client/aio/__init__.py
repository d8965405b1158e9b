"""The client for asyncio, for programs without Twisted's reactor. It does not import Twisted."""

from raftkv.client.aio.client import (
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
