"""Servers announce their addresses while they run, and callers choose one without a request."""

import json
import random


def announce(client, service, address):
    """Announce a server during a ``with`` block. If it dies, it disappears within ten seconds."""
    return client.register_service(service, address=address, ttl=10, start_within=2)


def open_directory(client, service):
    """Return the servers of a service, for a ``with`` block."""
    return client.cache(f"services/{service}/", start_within=2)


def choose(directory):
    """Return the address of any server, or ``None``."""
    if not (servers := list(directory.values())):
        return None
    server = json.loads(random.choice(servers))
    return ("[{address}]:{port}" if ":" in server["address"] else "{address}:{port}").format_map(server)
