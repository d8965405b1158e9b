"""Founds a new cluster, after making sure that it does not exist yet.

An empty data directory does not prove that a node is new: it may have voted and acknowledged entries, and lost its disk
(B24). So the node asks the others in ``raft.peers``. If any of them has data (a term, a vote or a log), the cluster
exists, and this node joins it as a learner. Otherwise it founds the cluster together with all of them, or with a
majority if that is allowed, and records the incarnations of all that it has met. A node that refuses to answer may have
data, so it prevents the founding. Nodes with and without a key for their files found no cluster together. A node that
is known to have had data abstains: it may join, but neither founds a cluster nor counts for the others.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from twisted.application.service import Service
from twisted.internet import defer
from twisted.internet.defer import CancelledError, Deferred, DeferredList, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from raftkv.errors import TO_DO, RaftKVError
from raftkv.interfaces import FoundingReport, Identity, Joined, Standing
from raftkv.monitoring.alarms import HISTORY_ADVICE
from raftkv.protocols.raft_port.state_probe import ProbeRefused
from raftkv.raft.configuration import Configuration, Member

_UNSURE = "it is founding the cluster without this node, or waits for a node with data; its log says which"
_STRANGER = "it has data, and does not know this node at this address"
_WITHOUT_KEY = "it has no active key in encryption.keyFile, but this node has one"
_ROUND_SECONDS = 0.2  #: first interval between two rounds of requests
_LONGEST_ROUND_SECONDS = 2.0
_NORMAL_WAIT_SECONDS = 60.0  # for the other nodes of a new cluster; a longer wait gets a warning


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """The cluster is new: start it with this configuration."""

    configuration: Configuration


@dataclass(frozen=True, slots=True, kw_only=True)
class Rejoin:
    """The cluster exists: join it at these RPC addresses.

    :ivar peers: the nodes that have data.
    """

    peers: tuple[str, ...]
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Wait:
    """No decision is possible yet.

    :ivar reason: the missing responses, as a text for operators.
    :ivar advice: what the operator has to change; empty if it is enough to start the other nodes.
    """

    reason: str
    advice: str = ""


def by_history(nodes: Iterable[Identity]) -> list[list[Identity]]:
    """Group members, the largest group first. One that does not know its history counts for any with its cluster id."""
    groups: dict[tuple[str, str | None], list[Identity]] = {}
    for node in sorted(nodes, key=lambda each: not each.history_id):
        key = (node.cluster_id, node.history_id)
        if not node.history_id:
            key = next((each for each in groups if each[0] == node.cluster_id), key)
        groups.setdefault(key, []).append(node)
    return sorted(groups.values(), key=len, reverse=True)


def join_one(clusters: list[list[Identity]], setting: str) -> Rejoin | Wait:
    """Join the only cluster that a setting leads to. Among several, the operator has to choose."""
    if len(clusters) > 1:
        sides = (", ".join(f"{node.node_id} at {node.raft_addr}" for node in nodes) for nodes in clusters)
        reason = f"the nodes of {setting} belong to different clusters: one is on {'; another on '.join(sides)}"
        return Wait(reason=reason, advice=HISTORY_ADVICE)
    addresses = {node.node_id: node.rpc_addr for node in clusters[0]}
    return Rejoin(peers=tuple(addresses), addresses=tuple(filter(None, addresses.values())))


def wait_for_key(own: Identity, encrypting: Iterable[str]) -> Wait:
    """Return the decision of a node without a key for its files, whose peers have one."""
    return Wait(
        reason=f"{own.node_id} would store the data unencrypted, unlike {', '.join(sorted(encrypting))}",
        advice=f"set encryption.keyFile of {own.node_id} to a copy of that key file, and restart {own.node_id}",
    )


def wait_for_data(reason_to_abstain: str, found: str) -> Wait:
    """Return the decision of a node that has had data, and finds no cluster.

    :param found: the result of its search, as a text for operators.
    """
    reason, _, advice = reason_to_abstain.partition(TO_DO)
    return Wait(reason=f"{reason}: {found}", advice=advice)


def decide(
    own: Identity,
    peers: Mapping[str, str],
    answers: Mapping[str, Standing],
    *,
    silent: Mapping[str, str],
    patient: bool,
    needs_all: bool,
    encrypts: bool,
    reason_to_abstain: str,
    encrypting: Collection[str] = (),
    obstacles: Mapping[str, str] = MappingProxyType({}),
) -> Found | Rejoin | Wait:
    """Decide how a node without data starts.

    :param peers: ``raft.peers``.
    :param answers: the responses of this round, by node.
    :param silent: why the other nodes have not responded.
    :param patient: whether to wait for the other nodes even if a majority has no data.
    :param needs_all: whether a majority is never enough.
    :param encrypts: whether this node has a key for its files.
    :param reason_to_abstain: why it must not found a cluster, with advice; empty if it may.
    :param encrypting: the nodes whose latest response without data, in any round, has reported such a key.
    :param obstacles: the nodes whose latest response, in any round, was a refusal or reported data; with its text.
    """
    clusters = by_history(standing.identity for _, standing in sorted(answers.items()) if standing.holds)
    if clusters and 2 * len(clusters[0]) > len(peers):
        return join_one(clusters[:1], "raft.peers")  # even at a new address: a majority is not one mistyped line
    # The name alone says little, since most clusters have a "node1".
    if inviting := [nodes for nodes in clusters if any(answers[node.node_id].knows_address for node in nodes)]:
        return join_one(inviting, "raft.peers")
    if obstacles := {**obstacles, **{node.node_id: _STRANGER for nodes in clusters for node in nodes}}:
        return _wait_for_operator(own, peers, obstacles)
    if reason_to_abstain:
        others = sorted(peers.keys() - {own.node_id})
        asked = ", ".join(f"{peers[name]} ({silent.get(name, 'empty data directory')})" for name in others)
        return wait_for_data(reason_to_abstain, f"no member answers at {asked}")
    if encrypting and not encrypts:
        return wait_for_key(own, encrypting)
    # A node that is founding the cluster itself, and has not met this one, counts neither for founding nor for joining:
    # alone, it may never get a leader.
    unsure = {
        name: _UNSURE
        for name, standing in answers.items()
        if standing.holds is None or standing.identity.cluster_id != own.cluster_id
    }
    if encrypts:
        unsure |= {name: _WITHOUT_KEY for name, standing in answers.items() if standing.founding.encrypts is False}
    answers = {name: standing for name, standing in answers.items() if name not in unsure}
    silent = {**silent, **unsure}
    missing = sorted(peers.keys() - answers.keys() - {own.node_id})
    needed = len(peers) if needs_all else len(peers) // 2 + 1
    if missing and (patient or len(answers) + 1 < needed):
        reasons = ", ".join(f"{name} at {peers[name]} ({silent.get(name, 'not asked yet')})" for name in missing)
        return Wait(
            reason=f"waiting for an answer of {reasons}: {len(answers) + 1} of {len(peers)} nodes are here with empty "
            f"data directories, and {needed} are needed to found the cluster"
        )
    incarnations = {own.node_id: own.incarnation}
    incarnations.update((name, standing.identity.incarnation) for name, standing in answers.items())
    members = {
        name: Member(id=name, incarnation=incarnations.get(name, ""), raft_addr=peers[name]) for name in sorted(peers)
    }
    return Found(configuration=Configuration(members=members, voters=frozenset(peers)))


def _wait_for_operator(own: Identity, peers: Mapping[str, str], obstacles: Mapping[str, str]) -> Wait:
    found = ", ".join(f"{name} at {peers[name]} ({why})" for name, why in sorted(obstacles.items()))
    return Wait(
        reason=f"no cluster is founded, since there may be one on {found}",
        advice=f"restart {' and '.join(sorted(obstacles))} with the same raft.peers as {own.node_id}, which keeps "
        f"running meanwhile; or replace raft.peers of {own.node_id} by raft.join with the RPC address of a node with "
        f"the data. If an address in raft.peers is wrong, correct it and restart {own.node_id}",
    )


async def ask_all(
    names: Iterable[str], ask: Callable[[str], Deferred[Standing]]
) -> tuple[dict[str, Standing], dict[str, str]]:
    """Ask nodes at once; return their responses, and why the others have not responded.

    :param ask: has its own time limits, since only it can tell a slow lookup from a silent node.
    """
    answers: dict[str, Standing] = {}
    silent: dict[str, str] = {}

    def answered(standing: Standing, name: str) -> None:
        answers[name] = standing

    def not_answered(failure: Failure, name: str) -> None:
        failure.trap(RaftKVError, ValueError, defer.TimeoutError)  # ValueError: a discovered address is invalid
        silent[name] = "no answer" if failure.check(defer.TimeoutError) else str(failure.value)

    questions = []
    for name in sorted(names):
        question = defer.maybeDeferred(ask, name)
        questions.append(question.addCallbacks(answered, not_answered, callbackArgs=(name,), errbackArgs=(name,)))
    for success, outcome in await DeferredList(questions, consumeErrors=True):
        if not success and isinstance(outcome, Failure):
            outcome.raiseException()
    return answers, silent


class ClusterSearch(Service):
    """Carries out the decisions of a node without data. A subclass asks the other nodes, and decides.

    :param own: the identity of this node; its incarnation is on disk already, so that it survives a crash.
    :param founded: called once if the cluster is new.
    :param rejoin: called once instead if it exists; :attr:`addresses` are nodes that know it.
    :ivar reason: the reason for waiting, as a text for operators.
    :ivar needs_operator: whether that reason names a change to make.
    :ivar addresses: RPC addresses of nodes that know the cluster. They are updated, since the first ones to respond may
        go away.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        own: Identity,
        clock: IReactorTime,
        founded: Callable[[Joined], None],
        rejoin: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        self.reason = "asking the other nodes whether the cluster has begun"
        self.needs_operator = False
        self._own = own
        self._clock = clock
        self._began_seconds = clock.seconds()
        self._level = LogLevel.info  # of the line with that reason
        self._founded = founded
        self._rejoin = rejoin
        self._failed = failed
        self._deciding: Deferred[None] | None = None
        self.addresses: tuple[str, ...] = ()
        self._with_data: tuple[str, ...] = ()  # the names of those nodes

    def startService(self) -> None:
        super().startService()
        self._deciding = ensureDeferred(self._decide())
        self._deciding.addErrback(self._ended)

    def stopService(self) -> Deferred[None]:
        super().stopService()
        if self._deciding is not None:
            self._deciding.cancel()
        return succeed(None)

    def _ended(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            self._failed(failure.value if isinstance(failure.value, Exception) else RuntimeError(repr(failure.value)))

    async def _decide(self) -> None:
        raise NotImplementedError

    def _carry_out(self, decision: Found | Rejoin | Wait, cluster_id: str, empty: Iterable[str]) -> bool:
        """Return whether the search is over.

        :param cluster_id: of the cluster that this node would found.
        :param empty: the nodes that have answered that they have no data.
        """
        if not self.running:
            return True  # a cancelled probe counts as unanswered, so its round ends normally
        self.needs_operator = False
        if isinstance(decision, Rejoin):
            self._know(decision)
        elif isinstance(decision, Wait) and decision.advice:
            self.needs_operator = True
            self._wait_for(f"{decision.reason}{TO_DO}{decision.advice}")
        elif self.addresses and set(self._with_data).issubset(empty):
            self.needs_operator = True  # a volume may be missing by mistake
            self._wait_for(
                f"{' and '.join(self._with_data)} had data, but came back with an empty data directory{TO_DO}"
                f"restore that data; or restart {self._own.node_id} and the other waiting nodes to found a new cluster"
            )
        elif self.addresses:
            pass  # the nodes that know the cluster are away now, but it still exists
        elif isinstance(decision, Found):
            self._begin(decision, cluster_id)
            return True
        else:
            self._wait_for(decision.reason)
        return False

    def _know(self, decision: Rejoin) -> None:
        is_new = not self.addresses
        self.addresses = decision.addresses or self.addresses
        self._with_data = decision.peers
        if is_new and self.addresses:
            self._log.info(
                "{node_id} has an empty data directory, but {peer} belong to an existing cluster: "
                "it joins as a learner",
                node_id=self._own.node_id,
                peer=", ".join(decision.peers),
            )
            self._rejoin()

    def _begin(self, decision: Found, cluster_id: str) -> None:
        met = sorted(name for name, member in decision.configuration.members.items() if member.incarnation)
        self._log.info(
            "{node_id} founds cluster {cluster_id} together with {peer}",
            node_id=self._own.node_id,
            cluster_id=cluster_id,
            peer=", ".join(name for name in met if name != self._own.node_id),
        )
        self._founded(
            Joined(
                incarnation=self._own.incarnation,
                cluster_id=cluster_id,
                configuration=decision.configuration,
            )
        )

    def _wait_for(self, reason: str) -> None:
        is_normal = not self.needs_operator and self._clock.seconds() < self._began_seconds + _NORMAL_WAIT_SECONDS
        level = LogLevel.info if is_normal else LogLevel.warn
        if (reason, level) != (self.reason, self._level):
            self.reason, self._level = reason, level
            self._log.emit(level, "{node_id} cannot start yet: {reason}", node_id=self._own.node_id, reason=reason)


class Founding(ClusterSearch):
    """Asks the nodes of ``raft.peers`` until it is clear how this node starts.

    :param ask: asks one peer, given its name and address.
    :param patience_seconds: how long to wait for all peers, although a majority would do.
    :param needs_all: whether to wait for them without a limit.
    :param encrypts: whether this node has a key for its files.
    :param reason_to_abstain: returns why it must not found a cluster at present; empty if it may.
    """

    def __init__(
        self,
        *,
        own: Identity,
        peers: Mapping[str, str],
        ask: Callable[[str, str], Deferred[Standing]],
        clock: IReactorTime,
        patience_seconds: float,
        needs_all: bool,
        encrypts: bool,
        reason_to_abstain: Callable[[], str],
        founded: Callable[[Joined], None],
        rejoin: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        super().__init__(own=own, clock=clock, founded=founded, rejoin=rejoin, failed=failed)
        self._peers = peers
        self._ask = ask
        self._patience_seconds = patience_seconds
        self._needs_all = needs_all
        self._encrypts = encrypts
        self._reason_to_abstain = reason_to_abstain
        # These outlast a silence, since the operator restarts such a node to change its settings.
        self._obstacles: dict[str, str] = {}
        self._encrypting: set[str] = set()

    def report(self) -> FoundingReport:
        """Return the response to the probes of other nodes."""
        abstains = bool(self._obstacles or self.addresses or self._reason_to_abstain())
        return FoundingReport(abstains=abstains, encrypts=self._encrypts)

    def _probe(self, name: str) -> Deferred[Standing]:
        def note(outcome: Standing | Failure) -> Standing | Failure:
            if isinstance(outcome, Failure):
                if outcome.check(ProbeRefused):
                    self._obstacles[name] = outcome.getErrorMessage()
            elif outcome.holds:
                self._obstacles[name] = "it has data, but has stopped answering"
            else:
                self._obstacles.pop(name, None)
                if outcome.founding.encrypts:
                    self._encrypting.add(name)
                elif outcome.founding.encrypts is False:  # a node that has begun does not say it
                    self._encrypting.discard(name)
            return outcome

        asked = self._ask(name, self._peers[name])
        asked.addBoth(note)
        return asked

    async def _decide(self) -> None:
        node_id = self._own.node_id
        self._log.info(
            "{node_id} has an empty data directory, and asks {peer} whether the cluster exists",
            node_id=node_id,
            peer=", ".join(sorted(self._peers.keys() - {node_id})),
        )
        began = self._clock.seconds()
        pause_seconds = _ROUND_SECONDS
        while True:
            answers, silent = await ask_all(self._peers.keys() - {node_id}, self._probe)
            patient = self._clock.seconds() - began < self._patience_seconds
            decision = decide(
                self._own,
                self._peers,
                answers,
                silent=silent,
                patient=patient,
                needs_all=self._needs_all,
                encrypts=self._encrypts,
                reason_to_abstain=self._reason_to_abstain(),
                encrypting=self._encrypting,
                obstacles=self._obstacles,
            )
            empty = (name for name, standing in answers.items() if not standing.holds)
            if self._carry_out(decision, self._own.cluster_id, empty):
                return
            await deferLater(self._clock, pause_seconds)
            pause_seconds = min(1.5 * pause_seconds, _LONGEST_ROUND_SECONDS)
