"""Servers announce their addresses while they run, and callers choose one without a request."""

import random


def announce(client, service, address):
    """Announce a server during a ``with`` block. If it dies, it disappears within ten seconds."""
    return client.register(f"services/{service}/{address}", address, ttl=10)


def open_directory(client, service):
    """Return the servers of a service, for a ``with`` block."""
    return client.cache(f"services/{service}/")


def choose(directory):
    """Return the address of any server, or ``None``."""
    return random.choice([*directory.values()] or [None])
