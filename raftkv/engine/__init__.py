"""Storage engines, which keep the records of a node on its disk. Everything here blocks.

A **table** has the records at one index of the log, and never changes. A **commit** is a file that names a table and
has the rest of the state. :mod:`raftkv.server.snapshots.engine_state_store` writes and loads them.
"""
