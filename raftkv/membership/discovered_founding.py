"""Lets a node without data found or join a cluster with the nodes that ``discovery.source`` lists.

Each node may see another part of the source, and that part may change. So it is not enough that all expected nodes
report the same set: a node could report two sets in turn, and both would be founded (B96). There are two steps:

1. If all nodes of a set report this set, a node *promises* it, on disk.
2. If all of them have promised it, the node founds the cluster.

A node promises one set in each *attempt*, and a set includes the attempt of each node. The node begins its next attempt
only if its set cannot get all promises. So two sets with a common node are never both founded.
"""

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from raftkv.interfaces import FoundingReport, Identity, Joined, Standing
from raftkv.membership.discovery_services import QUERY_SECONDS, NodeFinder, NodeSurvey
from raftkv.membership.founding import (
    ClusterSearch,
    Found,
    Rejoin,
    Wait,
    by_history,
    join_one,
    wait_for_data,
    wait_for_key,
)
from raftkv.raft.configuration import Configuration, Member

_ROUND_SECONDS: Final = 0.1  # after the report of this node has changed, since those of the others are about to


@dataclass(frozen=True, slots=True, kw_only=True)
class Founder:
    """One node of a set."""

    node_id: str
    incarnation: str
    attempt: int
    raft_addr: str


def cluster_id_of(founders: Iterable[Founder]) -> str:
    """Return the id of the cluster that a set would found. It does not depend on addresses."""
    text = json.dumps(sorted((each.node_id, each.incarnation, each.attempt) for each in founders))
    return hashlib.sha256(b"raftkv discovered cluster 1\n" + text.encode()).hexdigest()[:32]


class FoundingAgreement:
    """The decisions of one node, without timers or connections.

    :param expect: the number of founders; 0 if the node only joins.
    :param encrypts: whether the node has a key for its files.
    :param reason_to_abstain: returns why it must not found a cluster at present; empty if it may.
    :param stored: the last argument of ``store``, if there was one.
    :param store: writes a JSON object to disk, durably.
    :ivar report: the response to the probes of other nodes.
    :ivar founders: the set that was promised last.
    """

    def __init__(
        self,
        own: Identity,
        *,
        expect: int,
        encrypts: bool,
        reason_to_abstain: Callable[[], str],
        stored: Mapping[str, Any] | None,
        store: Callable[[dict[str, Any]], None],
    ) -> None:
        self.own = own
        self.report = FoundingReport(encrypts=encrypts)
        if stored:
            self.report = replace(self.report, attempt=stored["attempt"], promised=stored["promised"])
        self.founders = tuple(Founder(**each) for each in stored["founders"]) if stored else ()
        self._expect = expect
        self._reason_to_abstain = reason_to_abstain
        self._store = store
        self._has_seen_cluster = False
        self._declined: set[str] = set()

    def decide(self, survey: NodeSurvey) -> Found | Rejoin | Wait:
        """Make the next step."""
        self.report = replace(self.report, seen="")
        members = []
        for address, answer in sorted(survey.answers.items()):
            if self.founders and answer.identity.cluster_id == cluster_id_of(self.founders):
                return self._found()  # that node has seen all promises, and may need the vote of this one
            if answer.identity.cluster_id and address in survey.listed:
                members.append(answer.identity)
        if clusters := by_history(members):
            self._has_seen_cluster |= len(clusters) == 1  # then this node asks to join it
            return join_one(clusters, "discovery.source")
        found = survey.problem or f"no member answers at {_described(survey.listed, survey)}"
        if self._has_seen_cluster or not self._expect:
            why = "one has existed" if self._expect else "discovery.expect is not set"
            return Wait(reason=f"waiting for a cluster to join, since {why}: {found}")
        if self.report.promised:
            return self._collect_promises(survey)
        if reason := self._reason_to_abstain():  # it reports no set, so no set with it is promised
            return wait_for_data(reason, found)
        waiting = self._choose_set(survey)
        self._decline_other_sets(survey)
        return waiting

    def _decline_other_sets(self, survey: NodeSurvey) -> None:
        """Begin the next attempt if a node has promised a set that this one does not see, which releases that node."""
        promised = {answer.founding.promised for answer in survey.answers.values()} - {"", self.report.seen}
        if promised - self._declined and not self.report.promised:
            self._declined = promised
            self._change(FoundingReport(attempt=self.report.attempt + 1), self.founders)

    def _choose_set(self, survey: NodeSurvey) -> Wait:
        answers = {address: survey.answers[address] for address in survey.listed if address in survey.answers}
        encrypting = {answer.identity.node_id for answer in answers.values() if answer.founding.encrypts}
        if encrypting and not self.report.encrypts:
            return wait_for_key(self.own, encrypting)  # the others wait until this node reports their set
        if obstacle := survey.problem or self._obstacle(survey, answers):
            return Wait(reason=obstacle)
        nodes = {answer.identity.node_id: answer for answer in answers.values()}
        founders = tuple(
            Founder(
                node_id=name,
                incarnation=answer.identity.incarnation,
                attempt=answer.founding.attempt,
                raft_addr=answer.identity.raft_addr,
            )
            for name, answer in sorted(nodes.items())
        )
        seen = cluster_id_of(founders)
        self.report = replace(self.report, seen=seen)
        del nodes[self.own.node_id]
        if others := [name for name, each in nodes.items() if seen not in (each.founding.seen, each.founding.promised)]:
            return Wait(reason=f"waiting until {', '.join(sorted(others))} report the same {self._expect} nodes")
        self._change(replace(self.report, promised=seen), founders)
        return Wait(reason="waiting until all founders have confirmed")

    def _obstacle(self, survey: NodeSurvey, answers: Mapping[str, Standing]) -> str:
        """Return why the listed nodes are not a set of founders; empty if they are one."""
        incarnations = {self.own.node_id: self.own.incarnation}
        for address, answer in answers.items():
            node = answer.identity
            if incarnations.setdefault(node.node_id, node.incarnation) != node.incarnation:
                return f"two nodes have the raft.nodeID {node.node_id}, one of them at {address}"
        found = (
            f"found {len(incarnations)} of {self._expect} nodes (discovery.expect): {', '.join(sorted(incarnations))}"
        )
        if silent := survey.silent_nodes():  # they may belong to a cluster
            return f"{found}; waiting for an answer of {_described(silent, survey)}"
        if all(answer.identity.node_id != self.own.node_id for answer in answers.values()):
            return f"{found}; discovery.source does not list this node, and must also list nodes that are not ready"
        if len(incarnations) > self._expect:
            return f"{found}; stop the additional ones until the cluster is founded"
        return found if len(incarnations) < self._expect else ""

    def _collect_promises(self, survey: NodeSurvey) -> Found | Wait:
        empty = [answer for answer in survey.answers.values() if not answer.identity.cluster_id]
        reports = {answer.identity.incarnation: answer.founding for answer in empty}
        reports[self.own.incarnation] = self.report
        absent = {each.node_id for each in self.founders if each.incarnation not in reports}
        # Some have lost their disks, and none of the others has founded the cluster.
        has_failed = bool(absent) and absent <= {answer.identity.node_id for answer in empty}
        missing = []
        for founder in self.founders:
            report = reports.get(founder.incarnation, FoundingReport())
            if report.promised != self.report.promised:
                missing.append(f"{founder.node_id} at {founder.raft_addr}")
                has_failed |= bool(report.promised) or report.attempt > founder.attempt
        if not missing:
            return self._found()
        if has_failed:
            self._change(FoundingReport(attempt=self.report.attempt + 1), self.founders)
            return Wait(reason="the set of founders has changed")
        return Wait(reason=f"waiting until these founders have confirmed: {', '.join(missing)}")

    def _change(self, report: FoundingReport, founders: tuple[Founder, ...]) -> None:
        self._store({"attempt": report.attempt, "promised": report.promised, "founders": [*map(asdict, founders)]})
        self.report, self.founders = replace(report, encrypts=self.report.encrypts), founders

    def _found(self) -> Found:
        members = {
            each.node_id: Member(id=each.node_id, incarnation=each.incarnation, raft_addr=each.raft_addr)
            for each in self.founders
        }
        return Found(configuration=Configuration(members=members, voters=frozenset(members)))


def _described(addresses: Iterable[str], survey: NodeSurvey) -> str:
    return ", ".join(f"{address} ({survey.silent.get(address, 'empty data directory')})" for address in addresses)


class DiscoveredFounding(ClusterSearch):
    """Asks the nodes of the source until it is clear how this node starts."""

    def __init__(
        self,
        *,
        agreement: FoundingAgreement,
        finder: NodeFinder,
        clock: IReactorTime,
        founded: Callable[[Joined], None],
        rejoin: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        super().__init__(own=agreement.own, clock=clock, founded=founded, rejoin=rejoin, failed=failed)
        self.reason = "asking discovery.source for the other nodes"
        self._agreement = agreement
        self._finder = finder

    async def _decide(self) -> None:
        agreement, pause_seconds = self._agreement, _ROUND_SECONDS
        while True:
            survey = await self._finder.survey(each.raft_addr for each in agreement.founders)
            if not self.running:
                return  # the node has joined, and nothing more may be stored
            before = agreement.report
            decision = agreement.decide(survey)
            empty = (each.identity.node_id for each in survey.answers.values() if not each.identity.cluster_id)
            if self._carry_out(decision, cluster_id_of(agreement.founders), empty):
                return
            pause_seconds = min(1.5 * pause_seconds, QUERY_SECONDS) if agreement.report == before else _ROUND_SECONDS
            await deferLater(self._clock, pause_seconds)
