"""The caller of a write, and its author: the caller as an entry of the log records it."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

# Numbers of the users that every cluster has; part of the format.
ANONYMOUS_USER: Final = 0  #: requests without credentials
CONTROL_USER: Final = -1  #: requests on a control socket, with all rights
NODE_USER: Final = -2  #: the writes of a node itself, such as the end of a lease, with all rights

DEFAULT_NAMESPACE: Final = "default"

# In place of a caller's password version: it is an administrator while the cluster is open.
SETUP_WHILE_OPEN: Final = -2
SETUP_FIRST_ADMINISTRATOR: Final = -3  #: and only while there is no administrator


class Caller(NamedTuple):
    """The authenticated sender of a request.

    :ivar user: the number of the user.
    :ivar token: the id of the token that the user has sent; empty for other credentials.
    :ivar address: the client's host, for the audit trail.
    :ivar namespace: the name of the request's namespace.
    :ivar password_version: of the password that the receiving node has verified; -1 for other credentials.
        Or a ``SETUP_`` value.
    :ivar is_etcd: whether the request came through etcd's API, so that ``namespace`` must be the one of its user.
    """

    user: int
    token: str = ""
    address: str = ""
    namespace: str = DEFAULT_NAMESPACE
    password_version: int = -1
    is_etcd: bool = False


ANONYMOUS: Final = Caller(ANONYMOUS_USER)
NODE: Final = Caller(NODE_USER)

CallerRuns = Sequence[tuple[Caller, int]]  #: the callers of consecutive commands, each with its number of commands

#: Number of the user, id of the token, address, number of the namespace, and whether the user is an administrator.
Author = tuple[int, str, str, int, bool]
AuthorRuns = Sequence[tuple[Author, int]]
NODE_AUTHOR: Final[Author] = (NODE_USER, "", "", 0, True)

Signature = tuple[str, str, str]  #: an author in the audit trail: name of the user, id of the token, address
Authorship = tuple[int, int, Signature]  #: a first revision, its Unix time in milliseconds, and its author


class RevisionAuthors:
    """The author of each revision in the history, except for those of old entries.

    Like the history, they are part of snapshots, but not of the digest.

    :ivar note: adds the author of a revision and of all following ones.
    """

    __slots__ = ("_runs", "note")

    def __init__(self) -> None:
        self._runs: list[Authorship] = []
        self.note = self._runs.append

    @property
    def first_revision(self) -> int | None:
        """The oldest revision with a known author; it may be compacted."""
        return self._runs[0][0] if self._runs else None

    def of(self, revision: int) -> Authorship:
        """Return the author of a revision that is not before :attr:`first_revision`."""
        return self._runs[self._place(revision)]

    def compact(self, revision: int) -> None:
        """Remove the authors of the revisions before this one."""
        del self._runs[: max(self._place(revision), 0)]

    def _place(self, revision: int) -> int:
        return bisect_right(self._runs, revision, key=lambda run: run[0]) - 1

    def withdraw(self) -> None:
        """Undo the last :attr:`note`."""
        self._runs.pop()

    def clear(self) -> None:
        """Remove all authors."""
        self._runs.clear()

    def capture(self) -> Iterator[Authorship]:
        """Yield the current authors, even if writes follow before they are read."""
        return iter(self._runs.copy())

    def restore(self, runs: Iterable[Authorship]) -> None:
        """Add authors of a snapshot.

        :raises ValueError: they are malformed or out of order.
        """
        shared: dict[Signature, Signature] = {}
        for revision, wall_ms, signature in runs:
            is_valid = tuple(map(type, (revision, wall_ms, *signature))) == (int, int, str, str, str)
            if not is_valid or (self._runs and revision <= self._runs[-1][0]):
                raise ValueError(f"the author of revision {revision!r} is malformed or out of order")
            self.note((revision, wall_ms, shared.setdefault(signature, signature)))
