"""The client for Twisted; programs import it from :mod:`raftkv.client`."""

from raftkv.client.deferred.client import (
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
from raftkv.client.deferred.elected_service import ElectedService

__all__ = [
    "Cache",
    "Candidate",
    "ElectedService",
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
