"""The follower's side of replication: consistency check, repair of conflicts, and snapshots (sections 5.3 and 7).

``node`` has already checked that the sender is the leader of the current term.
"""

from raftkv.errors import InvariantViolation
from raftkv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Entry,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
)
from raftkv.raft.state import ServerState


def accept_entries(state: ServerState, message: AppendEntries) -> None:
    """Process an AppendEntries (section 5.3)."""
    entries = message.entries
    # The log checks the entries between the first and the last one.
    if entries and not message.prev_log_index == entries[0].index - 1 == entries[-1].index - len(entries):
        state.events.append(f"ignored entries of {message.sender} that are not contiguous")
        return
    if not _matches(state, message.prev_log_index, message.prev_log_term):
        _reject(state, message)
        return
    if message.leader_commit > state.log.last_index:
        entries = _within_memory(state, message)
    last_verified = message.prev_log_index + _append_new(state, entries)
    # Later entries in our log may be a former leader's; this message does not commit them (B16).
    commit_index = min(message.leader_commit, last_verified)
    state.commit_to(commit_index)
    before, state.last_append = state.last_append, (message.term, last_verified, commit_index)
    if not message.entries and _only_raises_commit(state, before):
        # The response would repeat the last one. If that was lost, the leader asks again after each heartbeat, and the
        # commit index cannot rise beyond our entries (B18).
        return
    # Committed entries are in every leader's log (section 5.4.3), so they match, too.
    acknowledge(state, message.sender, max(last_verified, state.commit_index), read_round=message.read_round)


def accept_heartbeat(state: ServerState, message: Heartbeat, *, promised_seconds: float) -> None:
    """Take over the commit index and respond at once, since the response does not depend on our disk.

    :param promised_seconds: how long this server will not vote for others; 0 for no promise.
    """
    # A log that ends with entries of a former leader may be an old copy. AppendEntries checks that.
    if message.commit_index > state.commit_index and state.log.last_term == message.term:
        state.commit_to(message.commit_index)
    _report(state, message.sender, message.read_round, message.sent_at, promised_seconds)


def report_condition(state: ServerState) -> None:
    """Send the leader a response without a heartbeat, since it must not wait for its next one to learn of a change.

    It could accept more than we can store, or withhold commit indexes that a new watch needs.
    """
    if state.leader is not None and state.leader != state.node_id:
        _report(state, state.leader, read_round=0, sent_at=0.0, promised_seconds=0.0)


def _report(state: ServerState, leader: str, read_round: int, sent_at: float, promised_seconds: float) -> None:
    state.send(
        HeartbeatResponse(
            term=state.current_term,
            sender=state.node_id,
            to=leader,
            read_round=read_round,
            sent_at=sent_at,
            promised_seconds=promised_seconds,
            room=state.room.level,
            memory=state.memory,
            priority=state.preference.priority,
            is_fit=state.preference.is_fit and not (state.disk.stalled or state.may_lack_entries),
            has_listeners=state.has_listeners,
        )
    )


def accept_snapshot(state: ServerState, message: InstallSnapshot) -> None:
    """Replace the log by a snapshot, whose file is on our disk, unless the log has its last entry (section 7)."""
    snapshot = message.snapshot
    if snapshot.index <= state.commit_index:
        state.events.append(f"ignored a snapshot up to {snapshot.index}: {state.commit_index} is committed")
    elif state.log.term_at(snapshot.index) == snapshot.term:
        # "If existing log entry has same index and term as snapshot's last included entry, retain log entries
        # following it" (Figure 13): they may be acknowledged already.
        state.commit_to(snapshot.index)
    else:
        state.restore(snapshot)
        state.events.append(f"restored the snapshot up to {snapshot.index} of term {snapshot.term}")
    acknowledge(state, message.sender, state.commit_index)


def acknowledge(state: ServerState, leader: str, match_index: int, *, read_round: int = 0) -> None:
    """Acknowledge the entries up to ``match_index``, after they are on our disk (B4)."""
    state.send_once_durable(
        AppendEntriesResponse(
            term=state.current_term,
            sender=state.node_id,
            to=leader,
            success=True,
            match_index=match_index,
            read_round=read_round,
        )
    )


def _only_raises_commit(state: ServerState, before: tuple[int, int, int]) -> bool:
    """Return whether the last AppendEntries differs from the one before it only in a higher commit index.

    Never for a removed member, since the leader waits for its response.
    """
    is_member = state.node_id in state.configuration.members
    return is_member and before[:2] == state.last_append[:2] and before < state.last_append


def _matches(state: ServerState, prev_log_index: int, prev_log_term: int) -> bool:
    term = state.log.term_at(prev_log_index)
    if prev_log_index > state.commit_index:
        return term == prev_log_term
    if term not in (None, prev_log_term):
        raise InvariantViolation(f"a leader's term {prev_log_term} at {prev_log_index}; ours, committed, is {term}")
    return True  # committed, perhaps compacted: the leader has the same (section 5.4.3)


def shows_loss(state: ServerState, message: Heartbeat) -> bool:
    """Return whether our log lacks an entry that we have acknowledged to this leader: one up to the commit index."""
    term, index, entry_term = state.last_rejection
    if term == message.term and index <= message.commit_index and not _matches(state, index, entry_term):
        return True
    return message.commit_index > state.log.last_index


def _within_memory(state: ServerState, message: AppendEntries) -> tuple[Entry, ...]:
    """Return the entries before the first missed one that does not fit into our memory.

    Uncommitted ones are always accepted: the leader has admitted them, and a delete may have to wait for them.
    """
    for position, entry in enumerate(message.entries):
        if entry.index > message.leader_commit:
            break
        if entry.index > state.log.last_index and not state.admits_missed(entry):
            return message.entries[:position]
    return message.entries


def _append_new(state: ServerState, entries: tuple[Entry, ...]) -> int:
    """Append new entries, and remove existing ones only if they conflict (section 5.3).

    So a late or repeated message changes nothing, even if the log has grown since (B14, B19). Entries that do not fit
    on our disk are ignored (B50).

    :return: how many of the entries are in our log.
    """
    for position, entry in enumerate(entries):
        if entry.index > state.log.last_index:
            fitting = state.room.fitting(entries[position:])
            state.append(fitting)
            return position + len(fitting)
        term = state.log.term_at(entry.index)
        if term not in (None, entry.term):
            fitting = state.room.fitting(entries[position:])
            if fitting:
                state.truncate_from(entry.index)
                state.append(fitting)
            return position + len(fitting)
    return len(entries)


def _reject(state: ServerState, message: AppendEntries) -> None:
    """Respond without the read round: the mismatch may be a loss that the next heartbeat shows."""
    state.last_rejection = message.term, message.prev_log_index, message.prev_log_term
    hint = state.log.last_index_of_term(
        message.prev_log_term, not_after=min(message.prev_log_index, state.log.last_index)
    )
    hint = max(hint, state.commit_index)
    state.send(
        AppendEntriesResponse(
            term=state.current_term,
            sender=state.node_id,
            to=message.sender,
            success=False,
            rejected_index=message.prev_log_index,
            hint_index=hint,
            hint_term=state.log.term_at(hint) or 0,
        )
    )
