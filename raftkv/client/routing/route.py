"""What a client knows about the addresses of its cluster, and which one the next attempt uses.

A :class:`Route` does no I/O. Its callers report requests, responses and failures through its methods, and only read its
attributes. :mod:`raftkv.client.routing.retry` decides whether there is another attempt.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Final, NamedTuple

from raftkv.client.routing.history_comparison import HistoryComparison
from raftkv.client.routing.policy import Backoff, RetryPolicy

AVOIDED_SECONDS: Final = 3.0  #: how long an address is tried last after it failed
_UNPROVEN_SECONDS: Final = 30.0  # the same for an advertised address that has never worked, as behind a tunnel
_SILENT_SECONDS: Final = 1.0  # without a response, after which a cancellation counts as a failure of the address
_BRIEF_SECONDS: Final = 0.04  # a call that is cancelled sooner has given its node no time to respond
_WAITED_SECONDS: Final = 0.5  # unless cancelled calls have waited this long in all, as after a queue of their caller
NOT_VERIFIED: Final = "the server at this address did not show that it belongs to the cluster"
_MAX_HANDSHAKE_DOUBLINGS: Final = 3
# The checks of the members need new connections. The first ones must not delay clients that start together, so they
# come late and spread out. After a change of the members, a given address may go soon.
_FIRST_CHECK_SECONDS: Final = (10.0, 60.0)
_LATER_CHECK_SECONDS: Final = (0.4, 0.8)
_BETWEEN_CHECKS: Final = RetryPolicy(first_backoff_seconds=2.0, max_backoff_seconds=30.0)
_LATE_SECONDS: Final = 10.0  # after a late handshake, new calls get its limit; more than the back-off between calls


class LateHandshakes(dict[str, int]):
    """For each address whose last handshake has timed out, how often the limit of the next one is doubled.

    A frozen node looks like one that many clients connect to. A short limit leaves the former quickly. But with equal
    limits, the latter reaches each client just before that leaves, and serves none; see ``docs/decisions/dialing.md``.
    """

    def factor(self, address: str, random: Random) -> float:
        """Draw the limit of the next handshake, as a multiple of ``connect_timeout``."""
        return 2.0 ** self[address] * (0.5 + 0.5 * random.random()) if address in self else 1.0

    def timed_out(self, address: str) -> None:
        """Double the limit at an address, up to the maximum."""
        self[address] = min(self.get(address, 0) + 1, _MAX_HANDSHAKE_DOUBLINGS)

    def reset(self, address: str) -> None:
        """Note that an address has responded. The limits of the others become short again, but stay random."""
        self.pop(address, None)
        self.update(dict.fromkeys(self, 0))


class NamedLeader(NamedTuple):
    """A leader as a response names it. The client may be unable to use its address."""

    history: str
    term: int
    address: str


class Members:
    """The members as the nodes list them, and when the client has to check them in the background.

    :ivar id: changes with their addresses; empty until a node with a leader has reported one.
    :ivar source: the address that has reported it last.
    :ivar is_outdated: whether ``listed`` belongs to an earlier id.
    :ivar due: when to plan a check, which reads the list or asks the listed addresses that have not responded yet.
    """

    def __init__(self) -> None:
        self.id = ""
        self.source = ""
        self.listed: tuple[str, ...] = ()
        self.is_outdated = False
        self.due = math.inf
        self._planned = -math.inf
        self._delay_seconds = _FIRST_CHECK_SECONDS
        self._pauses = Backoff(_BETWEEN_CHECKS)

    def heard(self, address: str, members_id: str) -> None:
        """Note the id that a node reports."""
        self.source = address
        if members_id != self.id:
            if self.id:
                self._delay_seconds = _LATER_CHECK_SECONDS
            self.id, self.is_outdated, self._pauses = members_id, True, Backoff(_BETWEEN_CHECKS)
            self.due = min(self.due, self._planned + 1)  # a node that lags behind can make the ids alternate

    def update(self, listed: Sequence[str], random: Random) -> None:
        """Replace the list. Each client puts it into another order, to spread the watches."""
        self.listed, self.is_outdated = tuple(sorted(listed, key=lambda _: random.random())), False

    def end_checks(self) -> None:
        """Note that all listed addresses are in use. No check is due then, unless the list is outdated."""
        if not self.is_outdated:
            self.due = math.inf

    def plan_check(self, now: float, random: Random) -> float | None:
        """Return the seconds until the next check, or ``None`` if none is due.

        It replaces a check that has not begun. Another one follows unless it reaches all members.
        """
        if now < self.due:
            return None
        seconds = random.uniform(*self._delay_seconds)
        self._delay_seconds = _LATER_CHECK_SECONDS
        self._planned, self.due = now, self._pauses.next_attempt(now + seconds, random)
        return seconds


class Route:
    """The addresses of a cluster, in the order in which to try them.

    An address that a node advertises may lead elsewhere from the client's machine. So the given addresses define the
    cluster, and each connection to another one has to show the same history first; see :meth:`history_to_verify`.
    So does a given address after its member has left, since any cluster can get that address next. If it has left
    the list, but shows the same node as a listed address, only the advertised address has changed, and it stays given.
    A member's address joins the given ones only after it has responded, since each unreachable one would delay calls.

    :param addresses: those that the user gave; at least one.
    :param follow_leader: whether to use the addresses that the leader and the other members advertise. Set it to
        ``False`` if clients cannot reach them.
    :param may_be_empty: for a subclass that finds addresses itself.
    :ivar source_problem: why it has found none, or no newer ones.
    :ivar history: the identity of the cluster's history; empty until a given address has reported one.
    :ivar foreign: an address that has led to the cluster earlier, and has failed that check since a leader was last
        named; empty if there is none.
    :ivar replacements: how often another history has replaced it.
    :ivar named: the leader of the highest term that was heard, even if it has failed since; ``None`` at first.
    """

    refusal_seconds = 0.0  #: for how long all addresses have to refuse a certificate before a call ends

    def __init__(self, addresses: Sequence[str], *, follow_leader: bool = True, may_be_empty: bool = False) -> None:
        if not addresses and not may_be_empty:
            raise ValueError("at least one address is needed")
        self.addresses = tuple(dict.fromkeys(addresses))
        self.source_problem = ""
        self._follow_leader = follow_leader
        self.members = Members()
        self._unlisted: set[str] = set()  # given addresses that were listed earlier; a proxy's never is
        self._former: set[str] = set()  # those of them that have not shown the node of a listed address
        self._checked_nodes: dict[str, str] = {}  # by address; only of this history, and since the last list
        self._current = 0
        self._leader: str | None = None
        self._leader_term = 0
        self._avoided_until: dict[str, float] = {}
        self._outage_until = -math.inf
        self.history = ""
        self.foreign = ""
        self.replacements = 0
        self.named: NamedLeader | None = None
        self._late = LateHandshakes()  # with which a new call over HTTP begins, up to the time `_late_until`
        self._late_until = 0.0
        self._unanswered_since: dict[str, float] = {}  # when the first HTTP request after the last response was sent
        # How long cancelled calls have waited since then, and when the last one ended.
        self._cancelled_waits: dict[str, tuple[float, float]] = {}
        self._node_ids: dict[str, str | None] = {}  # by address; a given name and an advertised one can share a node
        self._warn: Callable[[str], None] = lambda _: None
        self._history_source = ""  # the address that has introduced it
        self.comparison = HistoryComparison()
        self._is_compared = False
        self._advertised: frozenset[str] = frozenset()  # those of `addresses` that were not given
        self._proven: set[str] = set()  # addresses that have responded

    def on_other_cluster(self, warn: Callable[[str], None]) -> None:
        """Call a function with a message whenever another history replaces the client's."""
        self._warn = warn

    def has_responded(self, address: str) -> bool:
        """Return whether an address has ever responded for the client's cluster."""
        return address in self._proven

    def is_given(self, address: str) -> bool:
        """Return whether an address comes from the user or the user's source, and its member has not left."""
        return address in self.addresses and address not in self._advertised and address not in self._former

    def history_to_verify(self, address: str) -> str:
        """Return the history that the server at an address has to show before it gets a request; empty for any."""
        return "" if self.is_given(address) else self.history

    def not_verified(self, address: str) -> None:
        """Note that the server at an address has not shown that history."""
        if address in self.addresses:
            self.foreign = address

    def add_advertised(self, addresses: Iterable[str]) -> None:
        """Also use the advertised addresses of members, if they can be verified."""
        if self.history:
            added = tuple(address for address in dict.fromkeys(addresses) if address not in self.addresses)
            self._advertised |= frozenset(added)
            self.addresses += added

    def replace_given(self, addresses: Sequence[str]) -> None:
        """Use the addresses of the user's source in place of the given ones. If they differ, begin with the first."""
        if list(addresses) != self.given:
            self._use(addresses)
            self._current = 0

    @property
    def given(self) -> list[str]:
        """The addresses from the user or the user's source, including those of former members."""
        return [address for address in self.addresses if address not in self._advertised]

    @property
    def unreached(self) -> list[str]:
        """The addresses that need a check: of unused members, and all without a known node if a given one has left."""
        if self._unlisted:
            return [each for each in (*self.members.listed, *sorted(self._unlisted)) if each not in self._checked_nodes]
        return [address for address in self.members.listed if address not in self.addresses]

    def list_members(self, listed: Sequence[str], random: Random) -> None:
        """Note the addresses of all members."""
        left = set(self.members.listed).difference(listed)
        self._proven -= left
        self._unlisted = (self._unlisted | left).difference(listed)
        self._checked_nodes.clear()  # a member can move, and another cluster get its address
        self.members.update(listed, random)
        self._use(self.given)

    def reached(self, address: str, history: str, node_id: str | None = None) -> None:
        """Note the history and the node that the check of an address has found."""
        self._node_ids[address] = node_id
        if history != self.history:  # other clusters have the same IDs
            return
        if node_id:
            self._checked_nodes[address] = node_id
        if address in self.members.listed:
            self._proven.add(address)
        self._use(self.given)

    def _use(self, given: Sequence[str]) -> None:
        """Use these addresses, and after them those of the members that have responded."""
        current = self.addresses[self._current] if self.addresses else None
        learned = [each for each in dict.fromkeys(self.members.listed) if each in self._proven and each not in given]
        self.addresses, self._advertised = (*given, *learned), frozenset(learned)
        self._unlisted.intersection_update(given)
        members = {self._checked_nodes.get(address) for address in self.members.listed} - {None}
        self._former = {address for address in self._unlisted if self._checked_nodes.get(address) not in members}
        self._current = self.addresses.index(current) if current in self.addresses else len(self.addresses) - 1
        if current in self._former:
            self._rotate()
        if self._unlisted.issuperset(self.unreached):  # a removed node may never respond
            self.members.end_checks()

    def _rotate(self) -> None:
        """Prefer the next address, if possible that of another member. Two given ones may be proxies of one node."""
        old, following = self.addresses[self._current], self._current + 1
        node_id = self._node_ids.get(old)

        def is_useless(new: str) -> bool:
            is_alias = (
                node_id is not None and node_id == self._node_ids.get(new) and bool({old, new} & self._advertised)
            )
            return new == old or is_alias or new in self._former

        best = min(self.addresses[following:] + self.addresses[:following], key=is_useless)
        self._current = self.addresses.index(best)

    def take_uncompared(self) -> Sequence[str]:
        """Return the given addresses whose history the client should compare in the background; once for each."""
        if self._is_compared or not self.history or self.comparison.is_due:
            return ()
        self._is_compared = True
        return [address for address in self.given if address != self._history_source]

    def begin_comparison(self) -> Sequence[str]:
        """Return all given addresses, for a comparison that calls wait for."""
        self._is_compared = True
        self.comparison.begin(self.given)
        return self.given

    def needs_peers(self, address: str) -> bool:
        """Return whether the addresses have to be compared before a call, if the node at one is a cluster of one."""
        if len(self.addresses) - len(self._advertised) < 2:
            self.comparison.exempt(address)
        return not self.comparison.is_checked(address)

    @property
    def leader(self) -> str | None:
        """The leader's address according to the latest information, or ``None``."""
        return self._leader

    @property
    def preferred(self) -> str:
        """The address that the next call uses: the leader's, if it is known."""
        leader = self._leader
        return leader if leader and leader not in self._avoided_until else self.addresses[self._current]

    def find_addresses(self, now: float) -> bool:
        """Return whether there are addresses, which the other methods need. If not, call it again a moment later."""
        return True

    def candidates(self, now: float, *, prefer_leader: bool) -> list[str]:
        """Return all addresses, best first."""
        ordered = [*self.addresses[self._current :], *self.addresses[: self._current]]
        if self._leader is not None and prefer_leader:
            ordered = [self._leader, *(address for address in ordered if address != self._leader)]
        # The sort is stable: addresses that failed recently move to the end, in the same order.
        return sorted(ordered, key=lambda address: (self.has_failed(address, now), address in self._former))

    def has_failed(self, address: str, now: float) -> bool:
        """Return whether an address has failed recently, and has not responded since."""
        return self._avoided_until.get(address, now) > now

    def has_outage(self, now: float) -> bool:
        """Return whether an attempt has failed recently, and no node has served the client since."""
        return now < self._outage_until

    def choose(self, now: float, *, prefer_leader: bool, backoff_until: Mapping[str, float] | None = None) -> str:
        """Return the best address whose back-off is over; the best of all if there is none."""
        if prefer_leader and self._leader and not backoff_until and self._leader not in self._avoided_until:
            return self._leader
        candidates, until = self.candidates(now, prefer_leader=prefer_leader), backoff_until or {}
        return next((address for address in candidates if until.get(address, now) <= now), candidates[0])

    def sent(self, address: str, now: float) -> None:
        """Note an HTTP request that its node should answer promptly."""
        if address not in self._unanswered_since:
            self._unanswered_since[address] = now

    def responded(self, address: str) -> None:
        """Note an HTTP response which shows that an address serves calls."""
        self._outage_until = -math.inf
        self._unanswered_since.pop(address, None)
        if self._cancelled_waits:
            self._cancelled_waits.pop(address, None)

    def heard(
        self,
        address: str,
        *,
        leader: str | None,
        term: int,
        history: str = "",
        members_id: str = "",
        node_id: str | None = None,
    ) -> None:
        """Note the leader that a response contains.

        A partitioned node can report an old leader, so the highest term wins. But a response from the current leader's
        address always counts: otherwise a new cluster at the same addresses, which starts at term 1, would be ignored.

        :param address: the node that responded.
        :param leader: the leader's address that it returned; ``None`` if it does not know a leader.
        :param term: the node's term; 0 if unknown.
        :param history: the node's; empty if it reports none. Likewise ``members_id``.
        """
        self._node_ids[address] = node_id
        if history and history != self.history and not self._adopt(address, history, has_leader=leader is not None):
            if address == self._leader:
                self._leader, self._leader_term = None, 0
            return
        self._avoided_until.pop(address, None)
        self._proven.add(address)
        if self._late:
            self._late.reset(address)
        if leader is not None and (self.named is None or term > self.named.term or self.history != self.named.history):
            self.named = NamedLeader(self.history, term, leader)
        if term < self._leader_term and address != self._leader:
            return
        if leader is not None and not (self._follow_leader and history) and leader not in self.addresses:
            leader = None
        self._leader = leader
        self._leader_term = term
        if leader is not None and history and members_id and self._follow_leader:
            self.members.heard(address, members_id)
            self.foreign = ""

    def _adopt(self, address: str, history: str, *, has_leader: bool) -> bool:
        """Continue with another history if this address may introduce it; return whether it may."""
        if not self.is_given(address):
            return False
        comparison = self.comparison
        if comparison.is_rival(history) or comparison.refusal:
            comparison.note(address, history, has_leader=has_leader)
            if comparison.refusal:
                return False
        if self.history:
            if not has_leader and address != self._history_source:
                return False  # such as a node that a recovery has left behind
            other = "before" if address == self._history_source else self._history_source
            self._warn(
                f"{address} leads to another cluster (history {history}) than {other} "
                f"({self.history}); unless the cluster was restored or recovered, correct the client's addresses"
            )
            comparison.restart()
            self._is_compared = False
            self.replacements += 1
            self._leader, self._leader_term, self._current = None, 0, self.addresses.index(address)
            self._proven.clear()
            self.members, self._unlisted = Members(), set()
            self._use(self.given)
        self.history, self._history_source = history, address
        comparison.note(address, history, has_leader=has_leader)
        return True

    def failed(self, address: str, now: float) -> None:
        """Note that an address failed. Others are tried first for a while."""
        self._outage_until = now + AVOIDED_SECONDS
        self._avoided_until = {other: until for other, until in self._avoided_until.items() if until > now}
        is_plausible = address in self.given or address in self._proven
        self._avoided_until[address] = now + (AVOIDED_SECONDS if is_plausible else _UNPROVEN_SECONDS)
        if address == self._leader:
            self._leader = None
            self._leader_term = 0
        # Many calls can fail at the same address at once; only the first of them advances the rotation.
        if address == self.addresses[self._current]:
            self._rotate()

    def late_handshakes(self, now: float) -> LateHandshakes | None:
        """Return a copy of the limits with which a new call begins; ``None`` if no handshake was late recently."""
        if not self._late:
            return None
        if now > self._late_until:
            self._late.clear()
            return None
        return LateHandshakes(self._late)

    def handshake_factor(self, address: str, random: Random) -> float:
        """Draw the limit of a handshake that belongs to no call, as a multiple of ``connect_timeout``."""
        return self._late.factor(address, random)

    def handshake_timed_out(self, address: str, now: float, own: LateHandshakes | None) -> LateHandshakes:
        """Double a call's limit at an address, and let new calls begin with that; return the call's limits.

        :param own: the limits that the call has used, if any.
        """
        own = own or LateHandshakes({**self._late, address: 0})  # calls that fail together double the limit only once
        own.timed_out(address)
        self._late[address], self._late_until = own[address], now + _LATE_SECONDS
        return own

    def cancelled(self, address: str, now: float, *, began: float) -> None:
        """Note that a caller has cancelled an attempt. With a short limit of its own, no attempt would ever fail.

        :param began: when the call began.
        """
        since = self._unanswered_since.get(address, now)
        waited, counted_until = self._cancelled_waits.get(address, (0.0, since))
        waited += now - max(began, counted_until)  # calls that overlap count once
        self._cancelled_waits[address] = waited, now
        if (now - began >= _BRIEF_SECONDS or waited >= _WAITED_SECONDS) and now >= since + _SILENT_SECONDS:
            self.failed(address, now)
            following = self.addresses[self._current]
            node_id = None if self.is_given(address) else self._node_ids.get(address)  # given ones may be two proxies
            if node_id and node_id == self._node_ids.get(following):
                self.failed(following, now)
            # The next address may be in the same failed zone, so it gets one call and not another second.
            self._unanswered_since.setdefault(self.addresses[self._current], since)


class Refusals:
    """The addresses at which a certificate was refused."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._since: dict[str, float] = {}

    def is_final(self, address: str, now: float) -> bool:
        """Note a refusal, and return whether further attempts are useless."""
        self._since.setdefault(address, now)
        route = self._route
        others = [each for each in route.addresses if each not in self._since]
        is_everywhere = all(not route.is_given(each) and route.has_failed(each, now) for each in others)
        return is_everywhere and now >= min(self._since.values()) + route.refusal_seconds
