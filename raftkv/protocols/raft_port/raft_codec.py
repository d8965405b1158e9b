"""Converts Raft messages to values that msgpack can pack, and back.

A message is an array that starts with the number of its type; these numbers are part of the protocol. ``sender`` and
``to`` are not included, since the handshake has named both nodes. The payload of an entry is one ``bin``, which is
neither interpreted nor packed again.

Raft trusts its input, so decoding checks types exactly (``True`` is not a number), ranges, and rules that every correct
sender follows, such as that the terms of entries never decrease.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from operator import attrgetter, itemgetter
from typing import Any, Final

from raftkv.errors import InvariantViolation, ProtocolViolation
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.disk_condition import Memory, Room
from raftkv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    SnapshotMeta,
    TimeoutNow,
)

# 0 to 9 are reserved for the handshake.
REQUEST_VOTE: Final = 10  # (10, term, last_log_index, last_log_term, pre_vote, leadership_transfer, to_incarnation)
REQUEST_VOTE_RESPONSE: Final = 11  # (11, term, vote_granted, pre_vote)
APPEND_ENTRIES: Final = 12  # (12, term, prev_log_index, prev_log_term, leader_commit, read_round, groups)
APPEND_ENTRIES_RESPONSE: Final = 13  # (13, term, success, match, rejected, hint_index, hint_term, read_round)
HEARTBEAT: Final = 14  # (14, term, commit_index, read_round, lease, sent_at)
HEARTBEAT_RESPONSE: Final = 15  # (15, term, read_round, sent_at, promised_seconds, room)
INSTALL_SNAPSHOT: Final = 16  # (16, term, meta)
READ_INDEX_REQUEST: Final = 17  # (17, term, context, lease)
READ_INDEX_RESPONSE: Final = 18  # (18, term, context, index)
TIMEOUT_NOW: Final = 19  # (19, term)
# On the connection that the receiver has dialed, which is the usual route for them:
RANKED_HEARTBEAT: Final = 50  # (50, the elements of 14, turn, an unused flag)
RANKED_HEARTBEAT_RESPONSE: Final = 51  # (51, the elements of 15, priority, is_fit)
_MEMORY_FACTOR: Final = 16  # room includes the level of the memory, times this
IDLE_HEARTBEAT_RESPONSE: Final = 52  # (52, the elements of 51), from a node without listeners

# Entries are grouped by term and kind: (term, kind, payload, payload, ...). Their indexes follow from prev_log_index.
# A message with more entries than this is sent as several messages (see split), since the limit on the length of arrays
# has to be low.
MAX_ENTRIES: Final = 256

_LIMIT: Final = 2**63  # of indexes, terms and counters
_MAX_INCARNATION: Final = 512  # characters
_MAX_ROOM: Final = max(Room)
_MAX_MEMORY: Final = max(Memory)
_KINDS: Final = {int(kind): kind for kind in EntryKind}

Wire = tuple[Any, ...]


# -- encoding --------------------------------------------------------------------------------------------------------


def encode(message: Message) -> Wire:
    """Return the value for a message.

    :raises InvariantViolation: its entries are not contiguous, or it is not a Raft message.
    """
    encoder = _ENCODERS.get(type(message))
    if encoder is None:
        raise InvariantViolation(f"{type(message).__name__} is not a Raft message")
    return encoder(message)


def encode_ranked(message: Message) -> Wire:
    """Return the value for a message like :func:`encode`, with the fields for the choice of a leader."""
    if type(message) is Heartbeat and message.turn is not None:
        return (RANKED_HEARTBEAT, *_encode_heartbeat(message)[1:], message.turn, False)
    if type(message) is HeartbeatResponse and message.priority is not None:
        code = RANKED_HEARTBEAT_RESPONSE if message.has_listeners else IDLE_HEARTBEAT_RESPONSE
        return (code, *_encode_heartbeat_response(message)[1:], message.priority, message.is_fit)
    return encode(message)


def split(message: AppendEntries) -> list[AppendEntries]:
    """Split a message, if necessary, into several with at most ``MAX_ENTRIES`` entries each.

    A follower handles them like any pipelined messages (section 5.3).
    """
    entries = message.entries
    if len(entries) <= MAX_ENTRIES:
        return [message]
    parts = [replace(message, entries=entries[:MAX_ENTRIES])]
    for start in range(MAX_ENTRIES, len(entries), MAX_ENTRIES):
        before = entries[start - 1]
        part = entries[start : start + MAX_ENTRIES]
        parts.append(replace(message, prev_log_index=before.index, prev_log_term=before.term, entries=part))
    return parts


def encode_snapshot_meta(meta: SnapshotMeta) -> Wire:
    """Return the value for the metadata of a snapshot."""
    return (meta.index, meta.term, meta.configuration.encode(), meta.configuration_index)


def _encoder(code: int, *fields: str) -> Callable[[Any], Wire]:
    """Return the encoder of a message whose elements are its term and some other fields."""
    read = attrgetter("term", *fields)
    return lambda message: (code, *read(message))


def _encode_append_entries(message: AppendEntries) -> Wire:
    return (
        APPEND_ENTRIES,
        message.term,
        message.prev_log_index,
        message.prev_log_term,
        message.leader_commit,
        message.read_round,
        _encode_entries(message.prev_log_index, message.entries),
    )


def _encode_entries(prev_log_index: int, entries: tuple[Entry, ...]) -> list[list[Any]]:
    groups: list[list[Any]] = []
    group: list[Any] = []
    index, term, kind = prev_log_index, -1, -1
    for entry in entries:
        index += 1
        if entry.index != index:
            raise InvariantViolation(f"AppendEntries has entry {entry.index} in the place of entry {index}")
        if entry.term != term or entry.kind != kind:
            term, kind = entry.term, entry.kind
            group = [term, int(kind)]
            groups.append(group)
        group.append(entry.payload)
    return groups


_encode_heartbeat: Final = _encoder(HEARTBEAT, "commit_index", "read_round", "lease", "sent_at")


def _encode_heartbeat_response(message: HeartbeatResponse) -> Wire:
    return (
        HEARTBEAT_RESPONSE,
        message.term,
        message.read_round,
        message.sent_at,
        message.promised_seconds,
        message.room + _MEMORY_FACTOR * message.memory,
    )


def _encode_install_snapshot(message: InstallSnapshot) -> Wire:
    return (INSTALL_SNAPSHOT, message.term, encode_snapshot_meta(message.snapshot))


def _encode_timeout_now(message: TimeoutNow) -> Wire:
    return (TIMEOUT_NOW, message.term)


_ENCODERS: Final[dict[type[Message], Callable[[Any], Wire]]] = {
    RequestVote: _encoder(
        REQUEST_VOTE, "last_log_index", "last_log_term", "pre_vote", "leadership_transfer", "to_incarnation"
    ),
    RequestVoteResponse: _encoder(REQUEST_VOTE_RESPONSE, "vote_granted", "pre_vote"),
    AppendEntries: _encode_append_entries,
    AppendEntriesResponse: _encoder(
        APPEND_ENTRIES_RESPONSE, "success", "match_index", "rejected_index", "hint_index", "hint_term", "read_round"
    ),
    Heartbeat: _encode_heartbeat,
    HeartbeatResponse: _encode_heartbeat_response,
    InstallSnapshot: _encode_install_snapshot,
    ReadIndexRequest: _encoder(READ_INDEX_REQUEST, "context", "lease"),
    ReadIndexResponse: _encoder(READ_INDEX_RESPONSE, "context", "index"),
    TimeoutNow: _encode_timeout_now,
}


# -- decoding --------------------------------------------------------------------------------------------------------


def decode(value: Any, *, sender: str, to: str) -> Message:
    """Return the Raft message for a value.

    :param sender: the member on the other side of the connection.
    :param to: this node.
    :raises ProtocolViolation: a correct member cannot have sent it.
    """
    if type(value) is not tuple or not value or type(value[0]) is not int:
        raise ProtocolViolation("expected a message: an array that starts with its type")
    known = _DECODERS.get(value[0])
    if known is None:
        raise ProtocolViolation(f"unknown message type {value[0]}")
    types, numbers_of, decoder = known
    # This compares the length and all types in C. bool does not pass as int, since type() is exact.
    if tuple(map(type, value)) != types:
        raise ProtocolViolation(f"wrong elements in a message of type {value[0]}")
    numbers = sorted(numbers_of(value))
    if numbers[0] < 0 or numbers[-1] >= _LIMIT:
        number = numbers[0] if numbers[0] < 0 else numbers[-1]
        raise ProtocolViolation(f"the number {number} in a message of type {value[0]}")
    return decoder(value, sender, to)


def decode_snapshot_meta(value: Any) -> SnapshotMeta:
    """Return the metadata of a snapshot.

    :raises ProtocolViolation: the value is malformed.
    """
    if type(value) is not tuple or tuple(map(type, value)) != (int, int, bytes, int):
        raise ProtocolViolation("wrong elements in the metadata of a snapshot")
    index, term, configuration, configuration_index = value
    if not (0 <= configuration_index <= index < _LIMIT and index > 0 and 0 < term < _LIMIT):
        raise ProtocolViolation("impossible numbers in the metadata of a snapshot")
    return SnapshotMeta(
        index=index,
        term=term,
        configuration=decode_configuration(configuration),
        configuration_index=configuration_index,
    )


def decode_configuration(payload: bytes) -> Configuration:
    """Return a configuration after checking every part, since Raft counts votes with it.

    :raises ProtocolViolation: it is malformed.
    """
    try:
        configuration = Configuration.decode(payload)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as broken:
        raise ProtocolViolation(f"malformed configuration: {type(broken).__name__}") from broken
    if not all(_is_member(name, member) for name, member in configuration.members.items()):
        raise ProtocolViolation("a configuration with a malformed member")
    ids = configuration.members.keys()
    for role in (
        configuration.voters,
        configuration.outgoing_voters,
        configuration.learners,
        configuration.learners_next,
        configuration.promoting,
    ):
        if not ids >= role:
            raise ProtocolViolation("a configuration with a role for a node that is not a member")
    if not configuration.voters:
        raise ProtocolViolation("a configuration without voters")
    return configuration


def _is_member(name: str, member: Member) -> bool:
    texts = (name, member.incarnation, member.raft_addr, member.rpc_addr, member.http_addr)
    return bool(name) and all(type(text) is str for text in texts)


def _decode_request_vote(value: Wire, sender: str, to: str) -> Message:
    _, term, last_log_index, last_log_term, pre_vote, leadership_transfer, to_incarnation = value
    if len(to_incarnation) > _MAX_INCARNATION:
        raise ProtocolViolation("a RequestVote with a too long incarnation")
    return RequestVote(
        term=term,
        sender=sender,
        to=to,
        last_log_index=last_log_index,
        last_log_term=last_log_term,
        pre_vote=pre_vote,
        leadership_transfer=leadership_transfer,
        to_incarnation=to_incarnation,
    )


def _decode_request_vote_response(value: Wire, sender: str, to: str) -> Message:
    return RequestVoteResponse(term=value[1], sender=sender, to=to, vote_granted=value[2], pre_vote=value[3])


def _decode_append_entries(value: Wire, sender: str, to: str) -> Message:
    _, term, prev_log_index, prev_log_term, leader_commit, read_round, groups = value
    if prev_log_term > term:
        raise ProtocolViolation("an AppendEntries whose previous entry has a later term")
    return AppendEntries(
        term=term,
        sender=sender,
        to=to,
        prev_log_index=prev_log_index,
        prev_log_term=prev_log_term,
        leader_commit=leader_commit,
        entries=_decode_entries(groups, term=term, prev_log_index=prev_log_index, prev_log_term=prev_log_term),
        read_round=read_round,
    )


def _decode_entries(
    groups: tuple[Any, ...], *, term: int, prev_log_index: int, prev_log_term: int
) -> tuple[Entry, ...]:
    entries: list[Entry] = []
    index, lowest_term = prev_log_index, max(prev_log_term, 1)
    for group in groups:
        if type(group) is not tuple or len(group) < 3:
            raise ProtocolViolation("an empty group of entries")
        entry_term, kind_number, *payloads = group
        if type(entry_term) is not int or not lowest_term <= entry_term <= term:
            raise ProtocolViolation("an entry with an impossible term")
        kind = _KINDS.get(kind_number) if type(kind_number) is int else None
        if kind is None:
            raise ProtocolViolation("an entry of unknown kind")
        lowest_term = entry_term
        for payload in payloads:
            index += 1
            if type(payload) is not bytes:
                raise ProtocolViolation("an entry whose payload is not bytes")
            if kind is EntryKind.CONFIGURATION:
                decode_configuration(payload)
            entries.append(Entry(index=index, term=entry_term, kind=kind, payload=payload))
    if index >= _LIMIT:
        raise ProtocolViolation("an entry with an impossible index")
    return tuple(entries)


def _decode_append_entries_response(value: Wire, sender: str, to: str) -> Message:
    _, term, success, match_index, rejected_index, hint_index, hint_term, read_round = value
    return AppendEntriesResponse(
        term=term,
        sender=sender,
        to=to,
        success=success,
        match_index=match_index,
        rejected_index=rejected_index,
        hint_index=hint_index,
        hint_term=hint_term,
        read_round=read_round,
    )


def _decode_heartbeat(value: Wire, sender: str, to: str) -> Message:
    _, term, commit_index, read_round, lease, sent_at = value[:6]
    turn, _ = value[6:] or (None, False)
    if not math.isfinite(sent_at):
        raise ProtocolViolation("a Heartbeat with an invalid time")
    return Heartbeat(
        term=term,
        sender=sender,
        to=to,
        commit_index=commit_index,
        read_round=read_round,
        lease=lease,
        sent_at=sent_at,
        turn=turn,
    )


def _decode_heartbeat_response(value: Wire, sender: str, to: str) -> Message:
    code, term, read_round, sent_at, promised_seconds, room = value[:6]
    priority, is_fit = value[6:] or (None, True)
    if not (math.isfinite(sent_at) and 0 <= promised_seconds < math.inf):
        raise ProtocolViolation("a HeartbeatResponse with an invalid time or promise")
    memory, room = divmod(room, _MEMORY_FACTOR)
    if room > _MAX_ROOM or memory > _MAX_MEMORY:
        raise ProtocolViolation("a HeartbeatResponse with an unknown state of the disk or the memory")
    return HeartbeatResponse(
        term=term,
        sender=sender,
        to=to,
        read_round=read_round,
        sent_at=sent_at,
        promised_seconds=promised_seconds,
        room=room,
        memory=memory,
        priority=priority,
        is_fit=is_fit,
        has_listeners=code != IDLE_HEARTBEAT_RESPONSE,
    )


def _decode_install_snapshot(value: Wire, sender: str, to: str) -> Message:
    return InstallSnapshot(term=value[1], sender=sender, to=to, snapshot=decode_snapshot_meta(value[2]))


def _decode_read_index_request(value: Wire, sender: str, to: str) -> Message:
    return ReadIndexRequest(term=value[1], sender=sender, to=to, context=value[2], lease=value[3])


def _decode_read_index_response(value: Wire, sender: str, to: str) -> Message:
    return ReadIndexResponse(term=value[1], sender=sender, to=to, context=value[2], index=value[3])


def _decode_timeout_now(value: Wire, sender: str, to: str) -> Message:
    return TimeoutNow(term=value[1], sender=sender, to=to)


_FORMATS: Final[dict[int, tuple[tuple[type, ...], Callable[[Wire, str, str], Message]]]] = {
    REQUEST_VOTE: ((int, int, int, int, bool, bool, str), _decode_request_vote),
    REQUEST_VOTE_RESPONSE: ((int, int, bool, bool), _decode_request_vote_response),
    APPEND_ENTRIES: ((int, int, int, int, int, int, tuple), _decode_append_entries),
    APPEND_ENTRIES_RESPONSE: ((int, int, bool, int, int, int, int, int), _decode_append_entries_response),
    HEARTBEAT: ((int, int, int, int, bool, float), _decode_heartbeat),
    HEARTBEAT_RESPONSE: ((int, int, int, float, float, int), _decode_heartbeat_response),
    INSTALL_SNAPSHOT: ((int, int, tuple), _decode_install_snapshot),
    READ_INDEX_REQUEST: ((int, int, int, bool), _decode_read_index_request),
    READ_INDEX_RESPONSE: ((int, int, int, int), _decode_read_index_response),
    TIMEOUT_NOW: ((int, int), _decode_timeout_now),
    RANKED_HEARTBEAT: ((int, int, int, int, bool, float, int, bool), _decode_heartbeat),
    RANKED_HEARTBEAT_RESPONSE: ((int, int, int, float, float, int, int, bool), _decode_heartbeat_response),
    IDLE_HEARTBEAT_RESPONSE: ((int, int, int, float, float, int, int, bool), _decode_heartbeat_response),
}
_DECODERS: Final = {
    code: (types, itemgetter(*(place for place, each in enumerate(types) if each is int)), decoder)
    for code, (types, decoder) in _FORMATS.items()
}
