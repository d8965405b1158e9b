"""Work on data directories, backups, archives and files of accounts: no cluster is involved.

``raftkv recover``, ``raftkv wal`` and ``raftkv snapshot`` are its command line. A node uses it too:
to finish a recovery, to read its initial accounts, and to check a snapshot. Everything here blocks.
"""
