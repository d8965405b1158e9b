"""The process of a node under ``twistd``: reactor, clock, signals, log output, pid file and listening sockets.

:mod:`raftkv.daemon.composition` builds a node on them, and :mod:`raftkv.daemon.workers` are its optional processes for
HTTP. The other modules do not depend on Raft.
"""
