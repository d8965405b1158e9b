"""Keeps a node within ``limits.maxMemoryBytes``. Start with :mod:`raftkv.server.memory.memory_monitor`.

The other modules bound what can grow faster than the monitor reacts: deletes, ended leases, results and sessions.
"""
