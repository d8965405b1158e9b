"""Creates one Raft core in a given state, and messages for it."""

from raftkv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Entry,
    Message,
    RequestVote,
    RequestVoteResponse,
)
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Ready


def persisted(node: RaftNode) -> tuple[Message, ...]:
    """Carry out everything that a node wants, its writes at once; return all that it says."""
    said: list[Message] = []
    while node.has_ready():
        ready = node.take_ready()
        said.extend(ready.messages)
        if ready.write is not None:
            node.advance(ready.write.write_id)
    return tuple(said)


def taken(node: RaftNode) -> Ready:
    """Return the next ``Ready``."""
    return node.take_ready()


def request_vote(term: int, *, sender: str = "b", last: tuple[int, int] = (0, 0), **more: bool) -> RequestVote:
    """Make a request; ``last`` is index and term of the candidate's last entry."""
    return RequestVote(
        term=term, sender=sender, to="a", last_log_index=last[0], last_log_term=last[1], to_incarnation="A", **more
    )


def append_entries(
    term: int, *entries: Entry, sender: str = "b", prev: tuple[int, int] = (0, 0), commit: int = 0
) -> AppendEntries:
    """Make an AppendEntries; ``prev`` is index and term of the entry before."""
    return AppendEntries(
        term=term,
        sender=sender,
        to="a",
        prev_log_index=prev[0],
        prev_log_term=prev[1],
        leader_commit=commit,
        entries=entries,
    )


def votes(node: RaftNode) -> list[bool]:
    """Return the answers to requests for real votes that a node gives once its disk has finished."""
    return [m.vote_granted for m in persisted(node) if isinstance(m, RequestVoteResponse) and not m.pre_vote]


def candidate(node: RaftNode) -> RaftNode:
    """Let a node of three become a candidate whose own vote is on disk."""
    node.campaign()
    persisted(node)
    node.step(RequestVoteResponse(term=node.current_term + 1, sender="b", to="a", vote_granted=True, pre_vote=True))
    persisted(node)
    return node


def leader(node: RaftNode) -> RaftNode:
    """Let a node of three become the leader by the vote of b."""
    candidate(node)
    node.step(RequestVoteResponse(term=node.current_term, sender="b", to="a", vote_granted=True))
    return node


def stored(node: RaftNode, match_index: int, *, sender: str = "b") -> None:
    """Let a peer acknowledge."""
    node.step(
        AppendEntriesResponse(term=node.current_term, sender=sender, to="a", success=True, match_index=match_index)
    )
