"""Repairs the log of a node that found damage at its start, with entries from the other members.

The node does not participate in Raft meanwhile: it neither votes nor leads nor follows, since it does not know which
entries it had acknowledged (B41, B42). :mod:`raftkv.persistence.log_repair` finds the missing entries and writes the
new log; this module asks the other members, and decides when to stop.

**Entries that no member has.** The repair gives them up when a majority of the voters, not counting this node, has
answered that it does not have them. That majority can elect a leader without this node, and the leader has all
committed entries. This node then continues without a vote until it has caught up with that leader. If fewer voters have
answered, one of the others may have the entry, and the node continues to ask.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from zope.interface import implementer

from raftkv.config import NodeConfig
from raftkv.engine.engine_directory import SavedStates
from raftkv.errors import DamagedLog, NoLeader, ProtocolViolation, RaftKVError, Removed
from raftkv.interfaces import (
    EntriesAnswer,
    EntriesRequest,
    Identity,
    IForwarder,
    IPeerReceiver,
    IPeerTransport,
    IStorage,
)
from raftkv.kvstore.commands import may_change_users
from raftkv.persistence.disk_reserve import DiskReserve
from raftkv.persistence.log_repair import LogRepair
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotFile, ISnapshotSink, ISnapshotSource
from raftkv.protocols.rpc_port.log_entries_call import (
    LOG_ENTRIES,
    MAX_ANSWER_BYTES,
    MAX_ENTRIES,
    decode_answer,
    decode_request,
    encode_answer,
    encode_request,
)
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, Message, SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.quorum import VoteResult, vote_result
from raftkv.server.environment import Environment
from raftkv.server.node_identity import (
    identity_of,
    initial_configuration,
    joined_cluster,
    load_history,
    load_or_create_identity,
)
from raftkv.server.unavailable_node import UnavailableNode
from raftkv.snapshot.snapshot_directory import SnapshotDirectory

_FIRST_WAIT_SECONDS = 0.1
_LONGEST_WAIT_SECONDS = 4.0


class LogEntriesSource:
    """Sends entries to members whose logs are damaged, from a node whose log is not.

    Any log is a valid source, also that of a node in quarantine or of a removed one.

    :param is_removed: returns whether this node was removed from the cluster.
    """

    def __init__(self, *, node: RaftNode, storage: IStorage, is_removed: Callable[[], bool]) -> None:
        self._node = node
        self._storage = storage
        self._is_removed = is_removed

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {LOG_ENTRIES: self._answer}

    def _answer(self, arguments: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        request = decode_request(arguments)
        node = self._node
        previous_term = node.term_at(request.first - 1)
        if node.term_at(request.anchor_index) != request.anchor_term or previous_term is None:
            if self._is_removed():
                return fail(Removed())  # later entries were not sent to this node, so it proves nothing
            # A node that may have lost entries cannot say that it never had one.
            return succeed(encode_answer(EntriesAnswer(is_damaged=node.may_lack_entries)))
        stop = min(request.stop, request.first + MAX_ENTRIES, node.stable_index + 1)
        if stop <= request.first:
            # Either only the previous term is requested, or the entries are not on our disk yet, and the caller asks
            # again.
            known = EntriesAnswer(previous_term=previous_term) if request.first == request.stop else EntriesAnswer()
            return succeed(encode_answer(known))
        answer: Deferred[dict[str, Any]] = Deferred()
        self._storage.read(request.first, stop, MAX_ANSWER_BYTES, partial(self._read, request, previous_term, answer))
        return answer

    def _read(
        self,
        request: EntriesRequest,
        previous_term: int,
        answer: Deferred[dict[str, Any]],
        entries: Sequence[Entry],
    ) -> None:
        # The log may have been truncated since. If it still has the anchor, the entries before it are the same.
        if not entries or self._node.term_at(request.anchor_index) != request.anchor_term:
            answer.callback(encode_answer(EntriesAnswer()))
        else:
            answer.callback(encode_answer(EntriesAnswer(previous_term=previous_term, entries=tuple(entries))))


@implementer(IPeerReceiver)
class LogRepairService(Service):
    """Asks the other members until the log is complete, or it is known that no member has the missing entries.

    :param repair: the log.
    :param known: configurations that may be in force, the latest one last.
    :param transport: connects to the other members, to learn their addresses.
    :param repaired: called once, when the new log is written.
    :param fatal: called instead, with the error that makes it impossible.
    :param may_have_accounts: whether the cluster may be closed.
    :ivar waiting: stands in for the node on the client ports.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        repair: LogRepair,
        identity: Identity,
        known: Sequence[Configuration],
        transport: IPeerTransport,
        forwarder: IForwarder,
        clock: IReactorTime,
        repaired: Callable[[], None],
        fatal: Callable[[BaseException], None],
        may_have_accounts: bool = False,
    ) -> None:
        self._repair = repair
        self.identity = identity
        self.transport = transport
        self._node_id = identity.node_id
        self._configuration = known[-1]
        self._members = {name: member for configuration in known for name, member in configuration.members.items()}
        self._forwarder = forwarder
        self._clock = clock
        self._repaired = repaired
        self._fatal = fatal
        self._asking: Deferred[None] | None = None
        self.waiting = UnavailableNode(
            identity=identity,
            role="repairing",
            reason=self._reason,
            seconds=clock.seconds,
            may_have_accounts=may_have_accounts,
            answered_calls={LOG_ENTRIES: self._answer},
        )

    def _reason(self) -> str:
        return f"its log is damaged, and {len(self._repair.missing())} entries are requested from the other members"

    def startService(self) -> None:
        super().startService()
        self.transport.start(self)
        self.transport.set_members(replace(self._configuration, members=self._members))
        self._asking = ensureDeferred(self._ask())
        self._asking.addErrback(self._failed)

    def stopService(self) -> Deferred[None]:
        super().stopService()
        if self._asking is not None:
            self._asking.cancel()
        return succeed(None)

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make: requests for log entries are answered, all others fail."""
        return self.waiting.calls()

    def _answer(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        request = decode_request(arguments)
        request = replace(request, stop=min(request.stop, request.first + MAX_ENTRIES))
        return encode_answer(self._repair.answer(request, max_bytes=MAX_ANSWER_BYTES))

    def _failed(self, failure: Any) -> None:
        if not failure.check(CancelledError):
            self._fatal(failure.value)

    async def _ask(self) -> None:
        missing = self._repair.missing()
        self._log.warn(
            "{node_id}: {reason}; {count} entries are missing or in doubt, and are requested from the other members",
            node_id=self._node_id,
            reason=self._repair.first_damage,
            count=len(missing),
        )
        wait_seconds = _FIRST_WAIT_SECONDS
        lacking: set[str] = set()
        while (request := self._repair.request()) is not None:
            helped = False
            for name in sorted(self._members):
                answer = await self._ask_one(name, request) if name != self._node_id else None
                if answer is None:
                    continue
                if self._repair.take(request, answer):
                    helped = True
                    break
                if not answer.is_damaged:
                    lacking.add(name)
            if helped:
                lacking.clear()
                wait_seconds = _FIRST_WAIT_SECONDS
            elif self._can_do_without_us(lacking):
                break
            else:
                self._log.warn(
                    "{node_id}: no reachable member has entry {index} of term {term}; members without it: {peer}",
                    node_id=self._node_id,
                    index=request.anchor_index,
                    term=request.anchor_term,
                    peer=", ".join(sorted(lacking)) or "none",
                )
                await deferLater(self._clock, wait_seconds)
                wait_seconds = min(2 * wait_seconds, _LONGEST_WAIT_SECONDS)
        self._finish(len(missing))

    def _finish(self, missing: int) -> None:
        lost = self._repair.missing()
        last_index = self._repair.write()
        if lost or self._repair.end_is_lost:
            self._log.warn(
                "{node_id}: the log now ends with entry {index}, and later entries are lost, so that this node has no "
                "vote until a leader of a later term has brought it up to date",
                node_id=self._node_id,
                index=last_index,
            )
        else:
            self._log.info(
                "{node_id}: the log is whole again, {count} entries came from other members",
                node_id=self._node_id,
                count=missing,
            )
        self._repaired()

    def _can_do_without_us(self, others: set[str]) -> bool:
        """Return whether these members, which lack the entry, too, can elect a leader without this node."""
        configuration = self._configuration
        votes = dict.fromkeys(others - {self._node_id}, True)
        return vote_result(configuration.voters, configuration.outgoing_voters, votes) is VoteResult.WON

    async def _ask_one(self, name: str, request: EntriesRequest) -> EntriesAnswer | None:
        """Return the response of a member; ``None`` if there is none."""
        met = self.transport.known_peers().get(name)
        address = met.rpc_addr if met is not None else self._members[name].rpc_addr
        if not address:
            return None
        try:
            value = await self._forwarder.call(address, LOG_ENTRIES, encode_request(request))
            return decode_answer(request, value)
        except (RaftKVError, ProtocolViolation) as error:
            self._log.debug("no log entries from {peer}: {reason}", peer=name, reason=error)
            return None

    def received(self, messages: Sequence[Message]) -> None:
        """Ignore messages, as if they were lost."""

    def peer_unreachable(self, peer: str) -> None:
        """Nothing to do."""

    def peer_closed(self, peer: str) -> None:
        """Nothing to do."""

    def snapshot_sent(self, peer: str, index: int, delivered: bool) -> None:
        """Nothing to do: this node sends none."""


@implementer(ISnapshotSource, ISnapshotSink)
class NoSnapshots:
    """No snapshots are sent or accepted during a repair."""

    def newest(self) -> Deferred[ISnapshotFile | None]:
        return succeed(None)

    def begin(self, meta: SnapshotMeta, size: int, digest: str) -> Deferred[int]:
        return fail(NoLeader())

    def write(self, offset: int, data: bytes) -> Deferred[None]:
        return fail(NoLeader())

    def finish(self) -> Deferred[SnapshotMeta]:
        return fail(NoLeader())

    def abort(self) -> None:
        """Nothing to do."""


def assemble_repair(
    config: NodeConfig, environment: Environment, damage: DamagedLog, *, repaired: Callable[[], None]
) -> LogRepairService:
    """Assemble the repair of a damaged log. Blocks; starts nothing.

    :param damage: the error of :func:`raftkv.server.node.assemble`.
    :param repaired: called once, when the node can be assembled again.
    :raises raftkv.errors.DamagedLog: entries are missing, and there are no other members.
    :raises raftkv.errors.CorruptData: other files are damaged, too.
    """
    joined = joined_cluster(environment.disk)
    meta = load_or_create_identity(
        config, joined, environment.disk, make_id=environment.make_id, settings=environment.log_settings
    )
    snapshots = SnapshotDirectory(
        environment.disk, cluster_id=meta.cluster_id, unreadable=environment.unreadable, keyring=environment.keyring
    )
    saved = SavedStates(environment.disk, snapshots)
    newest = saved.newest_meta()
    DiskReserve(
        environment.disk, size_bytes=config.disk_reserve_bytes
    ).release()  # the log is rewritten, and needs the space
    repair = LogRepair(
        environment.disk,
        meta.log_identity,
        snapshot=newest,
        settings=environment.log_settings,
    )
    known = [initial_configuration(config, joined, meta)]
    known += [newest.configuration] if newest is not None else []
    known += [Configuration.decode(entry.payload) for entry in repair.configurations()]
    others = {name for configuration in known for name in configuration.members} - {config.node_id}
    is_alone = known[-1].voters == {config.node_id}
    if (is_alone and repair.end_is_lost) or (not others and repair.missing()):
        raise damage
    history = load_history(environment.disk, meta, joined)
    identity = identity_of(config, meta.cluster_id, meta.incarnation, history)
    nothing = NoSnapshots()
    transport = environment.transport(identity, nothing, nothing, lambda: repair.term)
    transport.suggest(config.peers)
    return LogRepairService(
        repair=repair,
        identity=identity,
        known=known,
        transport=transport,
        forwarder=environment.forwarder(identity),
        clock=environment.clock,
        repaired=repaired,
        fatal=environment.fatal,
        may_have_accounts=bool(config.auth_initial)
        or (newest is not None and saved.may_have_accounts(newest))
        or repair.has_payload(may_change_users, after_index=newest.index if newest else 0),
    )
