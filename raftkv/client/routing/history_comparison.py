"""Decides whether the given addresses of a client lead to several clusters. The clients ask the nodes.

- Calls are refused while the addresses show different histories, each with a leader. A node without one does not count,
  since a recovery may have left it behind.
- An address that stops responding still counts if it has shown the client's own history. So the client does not move to
  a rival when its cluster fails, but it continues when the rival is shut down.
- A history that is new to the client starts a new comparison, since the cluster may have been restored.
"""

from collections.abc import Collection

from raftkv.common.node_urls import describe_clusters


class HistoryComparison:
    """What the given addresses have shown.

    :ivar refusal: why calls fail; empty if they may be sent.
    :ivar is_due: whether calls have to wait for a comparison of all addresses, from :meth:`begin` to :meth:`end`.
    """

    def __init__(self) -> None:
        self.refusal = ""
        self.is_due = False
        self._checked: set[str] = set()
        self._rivals: set[str] = set()  # histories that had a leader at the same time as the client's own
        self._own = ""
        self._shown: dict[str, str] = {}  # by address; only with a leader
        self._alone: set[str] = set()

    def is_checked(self, address: str) -> bool:
        """Return whether an address may get calls: its node has peers, or a comparison has found no rival."""
        return address in self._checked

    def is_rival(self, history: str) -> bool:
        """Return whether a history has had a leader at the same time as the client's own."""
        return history in self._rivals

    def exempt(self, address: str) -> None:
        """Let an address get calls, since the client has no other one to compare it with."""
        self._checked.add(address)

    def found_peers(self, address: str) -> None:
        """Note that the node at an address has peers. That does not count while a comparison is due."""
        if not self.is_due:
            self._checked.add(address)

    def found_alone(self, address: str) -> None:
        """Note that an address leads to a cluster of one, as each node does whose file lacks its peers."""
        self._alone.add(address)
        self.is_due = True

    def restart(self) -> None:
        """Forget what the addresses have shown, since the client continues with another history."""
        self._shown.clear()
        self._checked.clear()

    def begin(self, given: Collection[str]) -> None:
        """Note that all addresses are asked again."""
        self._shown = {address: own for address, own in self._shown.items() if own == self._own and address in given}

    def note(self, address: str, history: str, *, has_leader: bool) -> None:
        """Note the response of a given address."""
        if not (history and has_leader):
            self._shown.pop(address, None)
            return
        self._shown[address] = history
        self._own = self._own or history
        if len(histories := set(self._shown.values())) > 1:
            self._rivals |= histories - {self._own}
            self._checked.clear()
            self.is_due = True
            self.refusal = describe_clusters([*{each: address for address, each in self._shown.items()}.values()])

    def end(self) -> None:
        """Note that the addresses have responded, or that their time is over."""
        if len(set(self._shown.values())) <= 1:
            self.refusal, self.is_due = "", False
            self._checked |= self._alone
            self.accept()
        self._alone.clear()

    def accept(self) -> None:
        """Make the history that the addresses show the client's own, unless they are in dispute."""
        if self._shown and not self.is_due:
            self._own = next(iter(self._shown.values()))
            self._rivals.discard(self._own)
