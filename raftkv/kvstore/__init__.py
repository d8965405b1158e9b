"""The replicated state machine: commands in, results out. It is pure and deterministic.

===================== ==============================================================================================
``store``             :class:`Store`, which applies entries and reads the state
``commands``          commands and results as tuples, and the payload of a log entry
``command_table``     one row for each command: keys, rights, space
``command_checks``    checks commands before they are proposed
``feature_levels``    the version of the replicated format
``old_levels``        only for old data: entries that lower it
``records``           the current records of the keys, and the effects of puts and deletes
``history``           the changes of each revision, deleted keys, and the times of revisions
``ordered_keys``      the keys in order
``ranges``            pages of a range, at the current revision or an earlier one
``transactions``      transactions and increments; ``counters`` has the arithmetic
``leases``, ``locks`` the leases and locks, and their deadlines
``lease_commands``    the commands for leases and locks; ``lease_forecast`` knows some results in advance
``sessions``          the results of each client's last writes, so that a repeated write is not applied again
``accounts``          users, roles, tokens and namespaces; ``account_commands``, ``account_changes`` and
                      ``account_documents`` have their commands, the effects of these, and their JSON form
``rights``            the rights that roles grant; ``authorization`` compares them with those that a command needs
``lease_rights``      who may use a lease
``namespaces``        the prefixes of keys; ``quotas`` and ``rate_limits`` have the limits
``callers``           the callers of writes and the authors of revisions
``displaced_changes`` the older part of the audit trail of accounts
``digest``            a 64-bit digest of the state, to compare nodes
``snapshot_chunks``   a snapshot of the state as chunks, while writes continue
``store_restorer``    a store from these chunks
``overlay``           recent changes over the records of a storage engine; ``commit_chunks`` has its commits
===================== ==============================================================================================

The package imports only the standard library (without clocks, randomness and I/O), msgpack, crc32c,
``raftkv.errors`` and ``raftkv.common.key_text``.
"""

from raftkv.kvstore.ordered_keys import prefix_end
from raftkv.kvstore.snapshot_chunks import SnapshotError, SnapshotHeader, SnapshotView
from raftkv.kvstore.store import Store
from raftkv.kvstore.store_restorer import Restorer

__all__ = ["Restorer", "SnapshotError", "SnapshotHeader", "SnapshotView", "Store", "prefix_end"]
