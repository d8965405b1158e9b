"""The members of the cluster: voters, learners, and joint configurations (section 6).

Defines how configurations change, and which one is in force at each index of the log. The leader decides when a change
may be proposed.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from raftkv.errors import InvariantViolation


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """One member of the configuration.

    :ivar id: its unique id.
    :ivar incarnation: random id of its data directory; empty until the leader has been connected to it.
    :ivar raft_addr: ``host:port`` at which the others reach its Raft port.
    :ivar rpc_addr: the same for its RPC port; empty until then.
    :ivar http_addr: the same for its HTTP port; empty until then.
    """

    id: str
    incarnation: str = ""
    raft_addr: str = ""
    rpc_addr: str = ""
    http_addr: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """The members of a cluster and their roles. It is joint while ``outgoing_voters`` is not empty.

    :ivar members: all members by id.
    :ivar voters: the voters; in a joint configuration, the new ones.
    :ivar outgoing_voters: the old voters of a joint configuration, else empty.
    :ivar learners: members that replicate the log but do not vote.
    :ivar learners_next: outgoing voters that become learners at the end of the joint configuration.
    :ivar promoting: learners that the leader makes voters when they have caught up.
    :ivar standbys: those of ``promoting`` that have been replaced, and are promoted only in place of another voter.
    :ivar arrivals: members in the order in which they joined; the others are older. Like ``standbys``, it only advises
        the leader. A comparison ignores both.
    """

    members: Mapping[str, Member] = field(default_factory=dict)
    voters: frozenset[str] = frozenset()
    outgoing_voters: frozenset[str] = frozenset()
    learners: frozenset[str] = frozenset()
    learners_next: frozenset[str] = frozenset()
    promoting: frozenset[str] = frozenset()
    standbys: frozenset[str] = field(default=frozenset(), compare=False)
    arrivals: tuple[str, ...] = field(default=(), compare=False)

    @property
    def is_joint(self) -> bool:
        """Whether agreement needs majorities of both sides."""
        return bool(self.outgoing_voters)

    def is_voter(self, member: str) -> bool:
        """Return whether a member is a voter on either side (a candidate uses this for its own vote, B9)."""
        return member in self.voters or member in self.outgoing_voters

    def is_only_voter(self, member: str) -> bool:
        """Return whether a member is the only voter, on both sides."""
        return self.voters | self.outgoing_voters == {member}

    def validate(self) -> None:
        """Check that the fields are consistent.

        :raises ValueError: they are not; the message says why.
        """
        if not self.voters:
            raise ValueError("a configuration needs at least one voter")
        placed = self.voters | self.outgoing_voters | self.learners
        if placed != self.members.keys():
            odd = ", ".join(sorted(placed ^ self.members.keys()))
            raise ValueError(f"members without a role, or roles without a member: {odd}")
        for name, member in self.members.items():
            if not name or member.id != name:
                raise ValueError(f"member {member.id!r} has the key {name!r}")
        if both := self.learners & (self.voters | self.outgoing_voters):
            raise ValueError(f"both voter and learner: {', '.join(sorted(both))}")
        if stray := self.learners_next - (self.outgoing_voters - self.voters):
            raise ValueError(f"only outgoing voters can become learners: {', '.join(sorted(stray))}")
        if idle := self.promoting - (self.learners | self.learners_next):
            raise ValueError(f"only learners can be promoted: {', '.join(sorted(idle))}")

    def enter_joint(self, target: Configuration) -> Configuration:
        """Return the joint configuration between this one and ``target`` (section 6).

        Learners are added and removed at once, since they do not vote. A voter that becomes a learner remains an
        outgoing voter until the end of the joint configuration.
        """
        demoted = target.learners & self.voters
        return replace(
            target,
            members={**{name: self.members[name] for name in self.voters}, **target.members},
            outgoing_voters=self.voters,
            learners=target.learners - demoted,
            learners_next=demoted,
        )

    def leave_joint(self) -> Configuration:
        """Return the configuration after this joint one."""
        learners = self.learners | self.learners_next
        return replace(
            self,
            members={name: member for name, member in self.members.items() if name in self.voters | learners},
            outgoing_voters=frozenset(),
            learners=learners,
            learners_next=frozenset(),
        )

    def encode(self) -> bytes:
        """Return the payload of a configuration entry: canonical JSON, so equal configurations have equal bytes.

        Fields that early versions do not know are left out if they are empty. ``standbys`` and ``arrivals`` lose the
        names that a change has made obsolete.
        """
        value: dict[str, object] = {
            "version": 1,
            "members": {
                member.id: [member.incarnation, member.raft_addr, member.rpc_addr, member.http_addr]
                for member in self.members.values()
            },
            "voters": sorted(self.voters),
            "outgoing_voters": sorted(self.outgoing_voters),
            "learners": sorted(self.learners),
            "learners_next": sorted(self.learners_next),
        }
        if self.promoting:
            value["promoting"] = sorted(self.promoting)
        if standbys := sorted(self.standbys & self.promoting):
            value["standbys"] = standbys
        if arrivals := [name for name in self.arrivals if name in self.members]:
            value["arrivals"] = arrivals
        return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, payload: bytes) -> Configuration:
        """Return the configuration that :meth:`encode` has encoded.

        :raises ValueError: the payload is malformed or has an unknown version.
        """
        value = json.loads(payload)
        if not isinstance(value, dict) or value.get("version") != 1:
            raise ValueError(f"not a configuration of version 1: {payload[:80]!r}")
        return cls(
            members={
                name: Member(id=name, incarnation=inc, raft_addr=raft, rpc_addr=rpc, http_addr=http)
                for name, (inc, raft, rpc, http) in value["members"].items()
            },
            voters=frozenset(value["voters"]),
            outgoing_voters=frozenset(value["outgoing_voters"]),
            learners=frozenset(value["learners"]),
            learners_next=frozenset(value["learners_next"]),
            promoting=frozenset(value.get("promoting", ())),
            standbys=frozenset(map(str, value.get("standbys", ()))),
            arrivals=tuple(map(str, value.get("arrivals", ()))),
        )


class ConfigurationHistory:
    """The configurations in the log, by the index of their entry.

    A server uses the latest configuration in its log, committed or not (section 6). If its entry is truncated, the
    previous one is in force again. After a compaction, the last one of the compacted entries is kept (B21).

    :ivar changed: whether the configuration in force has changed since a reader set this to false.
    """

    def __init__(self, configuration: Configuration, index: int) -> None:
        """Start with a committed configuration.

        :param index: index of its entry; 0 for the initial one, which has no entry.
        """
        self._history: list[tuple[int, Configuration]] = [(index, configuration)]
        self.changed = False

    @property
    def current(self) -> Configuration:
        """The configuration in force."""
        return self._history[-1][1]

    @property
    def current_index(self) -> int:
        """Index of the entry with the configuration in force; 0 for the initial one."""
        return self._history[-1][0]

    def at(self, index: int) -> tuple[Configuration, int]:
        """Return the last configuration in the log up to ``index``, and the index of its entry.

        :raises InvariantViolation: the log up to ``index`` was compacted.
        """
        for at, configuration in reversed(self._history):
            if at <= index:
                return configuration, at
        raise InvariantViolation(f"the configuration as of {index} was compacted; the oldest is {self._history[0][0]}")

    def since(self, index: int) -> list[Configuration]:
        """Return the last configuration in the log up to ``index``, and all after it."""
        _, oldest = self.at(index)
        return [configuration for at, configuration in self._history if at >= oldest]

    def append(self, index: int, configuration: Configuration) -> None:
        """Add a configuration, whose entry was appended at ``index``. It is in force at once."""
        if index <= self.current_index:
            raise InvariantViolation(f"configuration {index} cannot follow configuration {self.current_index}")
        self._history.append((index, configuration))
        self.changed = True

    def truncate_from(self, index: int) -> None:
        """Remove the configurations whose entries are truncated."""
        kept = [held for held in self._history if held[0] < index]
        if not kept:
            raise InvariantViolation(f"the configuration {self._history[0][0]} would be truncated at {index}")
        if len(kept) < len(self._history):
            self._history = kept
            self.changed = True

    def compact(self, index: int) -> None:
        """Remove the configurations before the last one up to ``index``."""
        oldest = max((at for at, _ in self._history if at <= index), default=0)
        self._history = [held for held in self._history if held[0] >= oldest]

    def restore(self, configuration: Configuration, index: int) -> None:
        """Replace all configurations by the committed one of a snapshot."""
        self._history = [(index, configuration)]
        self.changed = True
