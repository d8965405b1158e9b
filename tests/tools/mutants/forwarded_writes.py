"""Violations of the rule by which a follower sends a forwarded write again."""

from tests.tools.mutants.mutant import Edit, Mutant

CONNECTION = "raftkv/protocols/rpc_port/rpc_connection.py"
FORWARDER = "raftkv/protocols/rpc_port/rpc_forwarder.py"
FORWARDING = "raftkv/server/requests/forwarding.py"
PROPOSALS = "raftkv/server/requests/proposals.py"

FOLLOWERS = ("tests.unit.server.test_forwarding",)
MEMBERS = ("tests.unit.protocols.test_member_limits",)
CONNECTIONS = ("tests.unit.protocols.test_forwarded_terms",)


def _mutant(name: str, rule: str, edit: Edit, hints: tuple[str, ...] = FOLLOWERS) -> Mutant:
    return Mutant(name=name, rule=rule, reference="our own design", edits=(edit,), hints=hints)


MUTANTS = (
    _mutant(
        "late-results-delay-a-member",
        "Results that have timed out do not delay the other writes of a slow follower.",
        Edit(CONNECTION, "        self._drop_late_results()\n", ""),
        MEMBERS,
    ),
    _mutant(
        "member-with-the-frames-of-a-client",
        "A follower's long request does not close its connection to the leader.",
        Edit(CONNECTION, "self.allow_arrays(NODE_LIMITS.max_array_length)", "pass"),
        MEMBERS,
    ),
    _mutant(
        "stalled-member-keeps-its-results",
        "The leader frees the results of a follower that has stopped reading.",
        Edit(CONNECTION, "self._unread_timer, self._is_stalled = None, True", "self._unread_timer = None"),
        MEMBERS,
    ),
    _mutant(
        "sent-again-after-another-entry",
        "A write is not sent again if its term has committed an entry after the follower's last one.",
        Edit(FORWARDING, "entry.index <= each.last_index + 1", "entry.index <= each.last_index + 2"),
    ),
    _mutant(
        "sent-again-within-its-term",
        "Only an entry of a later term shows that a write will not be committed.",
        Edit(FORWARDING, "0 < each.term < entry.term", "0 < each.term <= entry.term"),
    ),
    _mutant(
        "unbound-write-sent-again",
        "A write that is not bound to a term is not sent again.",
        Edit(FORWARDING, "0 < each.term < entry.term", "each.term < entry.term"),
    ),
    _mutant(
        "bound-without-an-entry-of-the-term",
        "A write is bound only if the follower's last entry is from the present leader.",
        Edit(FORWARDING, "self._node.term_at(last_index) == term", "True"),
    ),
    _mutant(
        "late-response-counts",
        "The response to a request is ignored after its writes were sent again.",
        Edit(FORWARDING, "            for request in lost:\n                del self._open[request]\n", ""),
    ),
    _mutant(
        "answered-write-sent-again",
        "A write is not sent again because of a request that was answered.",
        Edit(FORWARDING, "sent again\n            del self._open[request]\n", "sent again\n"),
    ),
    _mutant(
        "proposed-in-any-term",
        "A bound write is proposed only in its term.",
        Edit(PROPOSALS, "if not terms.issuperset(map(_term, writes)):", "if False:"),
    ),
    _mutant(
        "term-forgotten-while-waiting",
        "A bound write keeps its term while it waits at the leader.",
        Edit(PROPOSALS, "# the next leader authorizes them again\n", "\n            write.term = 0\n"),
    ),
    _mutant(
        "term-not-passed-to-proposals",
        "A node passes on the term of a forwarded write.",
        Edit("raftkv/server/replica.py", "callers=callers, term=term)", "callers=callers)"),
    ),
    _mutant(
        "term-lost-in-a-large-write",
        "Each request of a large write has its term.",
        Edit(FORWARDER, "each_caller[part], term)", "each_caller[part], 0)"),
        CONNECTIONS,
    ),
)
