"""The feature level: the version of the replicated format, which is part of the state.

A leader runs all writes at :data:`HIGHEST_LEVEL`. Stored data can have a lower one, and its entries are replayed at
their own level. So an empty state has level 0; :mod:`raftkv.kvstore.old_levels` has the rest.
"""

from typing import Final

ACCOUNTS_LEVEL: Final = 2  #: the first one with accounts, namespaces, and the authors of writes
HIGHEST_LEVEL: Final = 7  #: that this program implements, and announces to other nodes
