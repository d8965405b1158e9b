"""The older part of the audit trail of accounts: changes that later ones have displaced from the replicated table.

That table has the last changes of any kind, and every user can fill it with tokens. Its size is part of the format, so
the displaced changes are kept beside it. Like the authors of revisions, they are in snapshots, but not in the digest.
"""

from bisect import bisect_left
from collections import deque
from typing import Final, NamedTuple

from raftkv.kvstore.callers import Signature

MAX_DISPLACED: Final = 10_000  #: changes of tokens, and as many other changes
TOKEN_ACTIONS: Final = ("add_token", "revoke_token")  #: the only changes that need no administrator


class AccountChange(NamedTuple):
    """A change in the audit trail.

    :ivar number: counts the changes, from 1.
    :ivar revision: of the store at that time; the change has none of its own.
    :ivar action: such as ``set_user``.
    :ivar name: of the user, role or namespace, or the id of the token.
    """

    number: int
    revision: int
    wall_ms: int
    author: Signature
    action: str
    name: str


class DisplacedChanges:
    """Keeps the changes of tokens apart from all others, and shares their space equally among their authors.

    :ivar changes: by number; only for reading.
    """

    def __init__(self) -> None:
        self.changes: list[AccountChange] = []
        self._of_tokens: dict[str, deque[AccountChange]] = {}  # by the name of the author
        self._others: deque[AccountChange] = deque()

    def add(self, change: AccountChange) -> None:
        """Add a change with a higher number than all others."""
        self.changes.append(change)
        if change.action not in TOKEN_ACTIONS:
            self._others.append(change)
            if len(self._others) > MAX_DISPLACED:
                self._discard_first(self._others)
            return
        by_author = self._of_tokens
        by_author.setdefault(change.author[0], deque()).append(change)
        if len(self.changes) - len(self._others) > MAX_DISPLACED:
            # Of equal lists, the one with the oldest change: the order of the dictionary must not matter (B40).
            name = max(by_author, key=lambda each: (len(by_author[each]), -by_author[each][0].number))
            self._discard_first(by_author[name])
            if not by_author[name]:
                del by_author[name]

    def _discard_first(self, group: deque[AccountChange]) -> None:
        del self.changes[bisect_left(self.changes, group.popleft())]
