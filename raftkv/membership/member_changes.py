"""Reads requests to change the members, and computes the next configuration.

It consists of functions without side effects. :mod:`~raftkv.membership.membership_service` decides when a change can
start and when it is finished.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from raftkv.common.host_port import split_address
from raftkv.errors import BadRequest, Conflict, NotFound
from raftkv.raft.configuration import Configuration, Member

_MEMBER_FIELDS: Final = frozenset(("id", "raft_addr", "rpc_addr", "http_addr", "role"))
_CHANGE_FIELDS: Final = frozenset(("add", "remove", "promote", "demote", "force"))
_ID: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}")
_MAX_NAMED: Final = 64  # maximum length of a list

SILENT_TIMEOUTS: Final = 3  #: silent election timeouts after which a member may be gone, and can be replaced


@dataclass(frozen=True, slots=True, kw_only=True)
class NewMember:
    """A member to add.

    :ivar role: its final role; a voter starts as a learner that is promoted later. ``None`` makes a new member a voter,
        and does not change the role of an existing one: a request that only repeats a member or its address must not
        make it a voter (B25).
    """

    member: Member
    role: Literal["voter", "learner"] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberChange:
    """All changes of one request, which are applied together or not at all.

    :ivar force: whether to apply them even if the quorum would be lost.
    """

    add: tuple[NewMember, ...] = ()
    remove: tuple[str, ...] = ()
    promote: tuple[str, ...] = ()
    demote: tuple[str, ...] = ()
    force: bool = False


# -- reading a request ------------------------------------------------------------------------------------------------


def parse_change(document: Mapping[str, Any]) -> MemberChange:
    """Parse the body of ``POST /v1/cluster/members``: one member to add, or lists of changes.

    :raises BadRequest: a field is missing, unknown or invalid; the message names it.
    """
    if "id" in document:
        force = _flag(document)
        rest = {name: value for name, value in document.items() if name != "force"}
        return MemberChange(add=(_new_member(rest, ""),), force=force)
    _refuse_unknown(document, _CHANGE_FIELDS, "")
    added = document.get("add", ())
    if not isinstance(added, (list, tuple)):
        raise BadRequest("add: expected a list of members")
    if len(added) > _MAX_NAMED:
        raise BadRequest(f"add: {len(added)} members; at most {_MAX_NAMED} in one change")
    change = MemberChange(
        add=tuple(_new_member(item, f"add[{number}].") for number, item in enumerate(added)),
        remove=_names(document, "remove"),
        promote=_names(document, "promote"),
        demote=_names(document, "demote"),
        force=_flag(document),
    )
    _refuse_contradictions(change)
    return change


def _new_member(value: Any, where: str) -> NewMember:
    if not isinstance(value, Mapping):
        raise BadRequest(f"{where.rstrip('.')}: expected an object with id and raft_addr")
    _refuse_unknown(value, _MEMBER_FIELDS, where)
    role = value.get("role")
    if role not in ("voter", "learner") and "role" in value:
        raise BadRequest(f'{where}role: expected "voter" or "learner", found {str(role)[:80]!r}')
    member = Member(
        id=checked_id(value.get("id"), f"{where}id"),
        raft_addr=checked_address(value.get("raft_addr"), f"{where}raft_addr"),
        rpc_addr=checked_address(value.get("rpc_addr", ""), f"{where}rpc_addr", optional=True),
        http_addr=checked_address(value.get("http_addr", ""), f"{where}http_addr", optional=True),
    )
    return NewMember(member=member, role=role)


def checked_id(value: Any, field: str) -> str:
    """Return a valid member id.

    :raises BadRequest: it is invalid.
    """
    if value is None:
        raise BadRequest(f"{field}: missing")
    if not isinstance(value, str) or not _ID.fullmatch(value):
        raise BadRequest(
            f"{field}: expected 1 to 128 letters, digits, '.', '_' and '-', not beginning with '.' or '-', "
            f"found {str(value)[:80]!r}"
        )
    return value


def checked_address(value: Any, field: str, *, optional: bool = False) -> str:
    """Return a valid address.

    :raises BadRequest: it is invalid.
    """
    if value is None or (value == "" and not optional):
        raise BadRequest(f"{field}: missing")
    if value == "":
        return ""
    try:
        split_address(value)
    except ValueError:
        raise BadRequest(f"{field}: expected host:port, found {str(value)[:80]!r}") from None
    return str(value)


def _names(document: Mapping[str, Any], field: str) -> tuple[str, ...]:
    value = document.get(field, ())
    if not isinstance(value, (list, tuple)):
        raise BadRequest(f"{field}: expected a list of member ids")
    if len(value) > _MAX_NAMED:
        raise BadRequest(f"{field}: {len(value)} members; at most {_MAX_NAMED} in one change")
    return tuple(checked_id(item, f"{field}[{number}]") for number, item in enumerate(value))


def _flag(document: Mapping[str, Any]) -> bool:
    value = document.get("force", False)
    if not isinstance(value, bool):
        raise BadRequest("force: expected true or false")
    return value


def _refuse_unknown(document: Mapping[str, Any], known: Collection[str], where: str) -> None:
    for name in document:
        if name not in known:
            raise BadRequest(f"{where}{str(name)[:80]}: unknown field; known here: {', '.join(sorted(known))}")


def _refuse_contradictions(change: MemberChange) -> None:
    seen: dict[str, str] = {}
    lists = {
        "add": tuple(new.member.id for new in change.add),
        "remove": change.remove,
        "promote": change.promote,
        "demote": change.demote,
    }
    for field, names in lists.items():
        for name in names:
            if name in seen:
                raise BadRequest(
                    f"{field}: {name} is listed in {seen[name]} too; expected each member only once in a change"
                )
            seen[name] = field
    if not seen:
        raise BadRequest("nothing to change: expected id and raft_addr, or one of add, remove, promote, demote")


# -- the next configuration -------------------------------------------------------------------------------------------


def next_configuration(
    change: MemberChange, configuration: Configuration, *, caught_up: Collection[str]
) -> Configuration:
    """Return the configuration after a change; the same one if there is nothing to do.

    A change that has already been made succeeds, because a client may repeat a request after a time-out. Only the
    removal of an unknown member is an error, since the name may be misspelt.

    :param configuration: the one in force; not joint.
    :param caught_up: learners that can become voters at once; others are promoted later.
    :raises NotFound: it names an unknown member.
    :raises Conflict: a new member differs from an existing one, or there would be no voters.
    """
    members, voters = dict(configuration.members), set(configuration.voters)
    learners, promoting = set(configuration.learners), set(configuration.promoting)
    for field in ("remove", "promote", "demote"):
        for name in getattr(change, field):
            if name not in members:
                raise NotFound(f"{field}: there is no member {name}")
    for name in change.remove:
        del members[name]
        for role in (voters, learners, promoting):
            role.discard(name)
    for new in change.add:
        _add(new, members, voters, learners, promoting)
    for name in change.promote:
        if name in learners and (change.force or name in caught_up):
            learners.discard(name)
            promoting.discard(name)
            voters.add(name)
        elif name in learners:
            promoting.add(name)
    for name in change.demote:
        voters.discard(name)
        promoting.discard(name)
        learners.add(name)
    if not voters:
        raise Conflict("no voter would be left; a cluster needs at least one, even with force")
    return replace(
        configuration,
        members=members,
        voters=frozenset(voters),
        learners=frozenset(learners),
        promoting=frozenset(promoting),
        standbys=configuration.standbys.difference(change.promote),
    )


def _add(new: NewMember, members: dict[str, Member], voters: set[str], learners: set[str], promoting: set[str]) -> None:
    wanted = new.member
    known = members.get(wanted.id)
    if known is not None:
        members[wanted.id] = _same_member(known, wanted)
        if new.role == "voter" and wanted.id in learners:
            promoting.add(wanted.id)
        elif new.role == "learner" and (wanted.id in voters or wanted.id in promoting):
            raise Conflict(f"{wanted.id} is a voter already, or is being promoted; demote it to make it a learner")
        return
    _refuse_taken_address(wanted, members)
    members[wanted.id] = wanted
    learners.add(wanted.id)
    if new.role != "learner":
        promoting.add(wanted.id)


def _same_member(known: Member, wanted: Member) -> Member:
    """Return a member with the additional details of a repeated request.

    :raises Conflict: the request is about a different member with this name.
    """
    if wanted.incarnation and known.incarnation and wanted.incarnation != known.incarnation:
        raise Conflict(
            f"{known.id} is a member already, with another data directory; remove that member first, "
            "or choose another raft.nodeID"
        )
    # The member itself, identified by its incarnation, may have a new address; other clients cannot change it.
    is_itself = bool(wanted.incarnation) and wanted.incarnation == known.incarnation
    if wanted.raft_addr != known.raft_addr and not is_itself and known.raft_addr:
        raise Conflict(f"{known.id} is a member already, at {known.raft_addr}")
    return Member(
        id=known.id,
        incarnation=known.incarnation or wanted.incarnation,
        raft_addr=wanted.raft_addr or known.raft_addr,
        rpc_addr=wanted.rpc_addr or known.rpc_addr,
        http_addr=wanted.http_addr or known.http_addr,
    )


def without_vote(name: str, configuration: Configuration) -> Configuration:
    """Return a configuration in which a member is a learner until it has caught up."""
    demoted = next_configuration(MemberChange(demote=(name,)), configuration, caught_up=())
    return replace(demoted, promoting=demoted.promoting | {name})


def with_joined_node(member: Member, configuration: Configuration, *, gone: Collection[str] = ()) -> Configuration:
    """Return the next configuration on the way to one that contains this very node; the same one if it already does.

    A new node becomes a learner that is promoted later. If the name belongs to a member with another data directory,
    that member has lost its disk, and its earlier votes no longer count (B24). It is replaced in two steps, each of
    which is safe. First, the old member loses its vote by joint consensus; its name still stands for the old
    incarnation, so the new one has no vote on either side. Then the remaining learner gets the new incarnation. A
    founder whose incarnation is not in the log is replaced in the same way.

    :param configuration: the one in force; not joint.
    :param gone: members whose address the node may have.
    :raises Conflict: there would be no voters, or the address belongs to another member.
    """
    known = configuration.members.get(member.id)
    if known is not None and known.incarnation == member.incarnation:
        return next_configuration(MemberChange(add=(NewMember(member=member),)), configuration, caught_up=())
    if member.id in configuration.voters:
        return without_vote(member.id, configuration)
    _refuse_taken_address(member, {name: each for name, each in configuration.members.items() if name not in gone})
    joined = replace(configuration, members={**configuration.members, member.id: member})
    return without_vote(member.id, joined) if known is None else joined


def _refuse_taken_address(wanted: Member, members: Mapping[str, Member]) -> None:
    for other in members.values():
        if other.raft_addr == wanted.raft_addr and other.id != wanted.id:
            raise Conflict(
                f"raft_addr: {wanted.raft_addr} is the address of {other.id}; use another one. If {other.id} has "
                "moved, start it at its new address first. If it has lost its data, run "
                f"'raftkv member remove {other.id}', and try again before you remove any other member"
            )


def with_incarnation(member: Member, configuration: Configuration) -> Configuration:
    """Return a configuration with the incarnation and the addresses of a member that was added by name.

    :raises NotFound: there is no such member.
    :raises Conflict: it has another incarnation.
    """
    known = configuration.members.get(member.id)
    if known is None:
        raise NotFound(f"there is no member {member.id}")
    if known.incarnation not in ("", member.incarnation):
        raise Conflict(f"{member.id} is known with another data directory")
    return replace(configuration, members={**configuration.members, member.id: member})


def refuse_loss_of_quorum(target: Configuration, healthy: Collection[str]) -> None:
    """Reject a change after which the healthy voters would have no majority.

    :param healthy: members that were heard from within an election timeout.
    :raises Conflict: fewer than a majority of the new voters are healthy; the message names the others.
    """
    silent = sorted(target.voters - set(healthy))
    needed = len(target.voters) // 2 + 1
    if len(target.voters) - len(silent) < needed:
        raise Conflict(
            f"the quorum would be lost: of {len(target.voters)} voters {needed} are needed, and {', '.join(silent)} "
            "do not respond; first start them, or remove those that will not return"
        )
