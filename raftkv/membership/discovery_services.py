"""How a node uses ``discovery.source``: it asks which nodes are there, finds members that moved, and registers itself.

:mod:`raftkv.membership.discovered_founding` decides how a node without data starts.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, DeferredLock, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.common.discovery.source_model import NodeEntry, NodeRegistry, SourceFailed
from raftkv.interfaces import IPeerTransport, Standing
from raftkv.membership.founding import ask_all

QUERY_SECONDS: Final = 1.0  #: between two queries of the source, at first
LATER_QUERY_SECONDS: Final = 30.0
_FIRST_QUERIES: Final = 60
RENEWAL_SECONDS: Final = 10.0  #: of a registration; a third of its lease

_log = Logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSurvey:
    """The result of asking all known addresses once.

    :ivar listed: the Raft addresses in the source.
    :ivar problem: why there are none.
    :ivar answers: by address.
    :ivar silent: why the other addresses have not responded.
    """

    listed: tuple[str, ...] = ()
    problem: str = ""
    answers: Mapping[str, Standing] = field(default_factory=dict)
    silent: Mapping[str, str] = field(default_factory=dict)

    def silent_nodes(self) -> list[str]:
        """Return the listed addresses without an answer, except those of an IP version that no node uses."""
        answering = [address for address in self.listed if address in self.answers]
        versions = {address.startswith("[") for address in answering or self.listed}
        return [each for each in self.listed if each not in self.answers and each.startswith("[") in versions]


#: Gets the members that were unreachable when a survey began, and its result.
Surveyed = Callable[[set[str], NodeSurvey], None]


class NodeFinder:
    """Asks the nodes that a source lists, and limits the rate of queries to the source.

    :param source: its name, for messages.
    :param look_up: returns its Raft addresses, or fails with :exc:`SourceFailed`.
    :param ask: sends a state probe to an address.
    """

    def __init__(
        self,
        source: str,
        *,
        look_up: Callable[[], Deferred[tuple[str, ...]]],
        ask: Callable[[str], Deferred[Standing]],
        clock: IReactorTime,
    ) -> None:
        self._source = source
        self._look_up = look_up
        self._ask = ask
        self._clock = clock
        self._listed: tuple[str, ...] = ()
        self._problem = ""
        self._queries = 0
        self._queried_at = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether the next survey queries the source, instead of using its last answer."""
        interval_seconds = QUERY_SECONDS if self._queries < _FIRST_QUERIES else LATER_QUERY_SECONDS
        return self._clock.seconds() >= self._queried_at + interval_seconds

    def reset(self) -> None:
        """Return to the short interval."""
        self._queries = 0

    async def survey(self, more: Iterable[str] = ()) -> NodeSurvey:
        """Ask the listed addresses, and some more."""
        if self.is_due:
            self._queries += 1
            self._queried_at = self._clock.seconds()
            try:
                self._listed, self._problem = await self._look_up(), ""
            except SourceFailed as error:
                self._listed, self._problem = (), f"discovery.source {self._source}: {error}"
        answers, silent = await ask_all({*self._listed, *more}, self._ask)
        return NodeSurvey(listed=self._listed, problem=self._problem, answers=answers, silent=silent)


class MemberSearch(Service):
    """Looks for new addresses of the members that the transport cannot reach, and only while there are any."""

    def __init__(
        self,
        *,
        cluster_id: str,
        transport: IPeerTransport,
        finder: NodeFinder,
        clock: IReactorTime,
        surveyed: Surveyed | None,
    ) -> None:
        self._surveyed = surveyed
        self._cluster_id = cluster_id
        self._transport = transport
        self._finder = finder
        self._clock = clock
        self._logged = ""
        self._searching: Deferred[None] | None = None

    def startService(self) -> None:
        super().startService()
        self._searching = ensureDeferred(self._run())
        self._searching.addErrback(self._ended)

    def stopService(self) -> None:
        super().stopService()
        if self._searching is not None:
            self._searching.cancel()

    def _ended(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            _log.failure("the search for members failed", failure)

    async def _run(self) -> None:
        missing: set[str] = set()
        while self.running:
            await deferLater(self._clock, QUERY_SECONDS)
            before, missing = missing, set(self._transport.problems())
            if missing - before:
                self._finder.reset()
                self._logged = ""
            if missing and self._finder.is_due:
                survey = await self._finder.survey()
                self._suggest(missing, survey)
                if self._surveyed is not None:
                    self._surveyed(missing, survey)

    def _suggest(self, missing: set[str], survey: NodeSurvey) -> None:
        found = set()
        for address, answer in survey.answers.items():
            name = answer.identity.node_id
            if name in missing and answer.identity.cluster_id == self._cluster_id:
                self._transport.suggest({name: address})
                found.add(name)
        reason = survey.problem or f"discovery.source lists {', '.join(survey.listed)}"
        if missing != found and reason != self._logged:
            self._logged = reason
            _log.warn(
                "found no new address of {peer}: {reason}", peer=", ".join(sorted(missing - found)), reason=reason
            )


class SourceRegistration(Service):
    """Keeps this node registered while it runs. A failure of the source is logged, and has no other effect.

    :param entry: returns the current registration, which a reload can change.
    :param run_blocking: calls a function in a thread.
    """

    def __init__(
        self,
        registry: NodeRegistry,
        *,
        entry: Callable[[], NodeEntry],
        run_blocking: Callable[[Callable[[], None]], Deferred[Any]],
        clock: IReactorTime,
    ) -> None:
        self._registry = registry
        self._entry = entry
        # One call at a time, so that a slow registration cannot follow the removal.
        self._run: Callable[[Callable[[], None]], Deferred[Any]] = partial(DeferredLock().run, run_blocking)
        self._clock = clock
        self._problem: str | None = None

    def startService(self) -> None:
        super().startService()
        self._renewals = LoopingCall(lambda: ensureDeferred(self._register()))
        self._renewals.clock = self._clock
        self._renewals.start(RENEWAL_SECONDS).addErrback(partial(_log.failure, "the registration failed"))

    def stopService(self) -> Deferred[None]:
        super().stopService()
        if self._renewals.running:
            self._renewals.stop()
        return ensureDeferred(self._deregister())

    async def _register(self) -> None:
        before = self._problem
        try:
            await self._run(partial(self._registry.register, self._entry()))
        except SourceFailed as error:
            self._problem = str(error)
            if self._problem != before:
                _log.warn("cannot register with discovery.source, and will try again: {reason}", reason=error)
        else:
            self._problem = ""
            if self._problem != before:
                _log.info("registered with discovery.source")

    async def _deregister(self) -> None:
        try:
            await self._run(self._registry.deregister)
        except SourceFailed as error:
            _log.warn("the registration with discovery.source stays until it expires: {reason}", reason=error)
