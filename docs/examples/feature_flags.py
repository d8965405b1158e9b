"""Feature flags that are read from memory, and switched off if the cluster has been silent for a minute."""

from zlib import crc32

from raftkv.client import StaleCache


def open_flags(client):
    """Return the flags, for a ``with`` block. Each value is a percentage of the users."""
    return client.cache("shop/flags/", max_stale=60)


def is_enabled(flags, name, user):
    """Return whether a user gets a feature."""
    try:
        return crc32(f"{name}/{user}".encode()) % 100 < int(flags.get(name, "0"))
    except StaleCache, ValueError:  # a mistyped percentage must not fail every request
        return False
