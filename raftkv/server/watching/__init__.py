"""Watches: they notify clients of changes to keys, from memory or from the history of the store.

- :mod:`~raftkv.server.watching.watch_hub`: :class:`Watches`, all watches of the node.
- :mod:`~raftkv.server.watching.watch`: the state of one watch.
- :mod:`~raftkv.server.watching.watch_index`: finds the watches that a change concerns.
- :mod:`~raftkv.server.watching.event_delivery`: sends new events, and past ones to watches that lag behind.
- :mod:`~raftkv.server.watching.watch_timers`: one timer for the progress notifications and time-outs of all watches.

:mod:`raftkv.interfaces.watches` defines the interface for their clients.
"""

from raftkv.server.watching.watch_hub import Watches

__all__ = ["Watches"]
