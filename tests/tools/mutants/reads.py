"""Violations of the rules of linearizable reads (section 8, thesis 6.4)."""

from tests.tools.mutants.mutant import Edit, Mutant

LEADERSHIP = "raftkv/raft/leadership.py"
NODE = "raftkv/raft/node.py"
READS = "raftkv/raft/reads.py"
REPLICATION = "raftkv/raft/replication.py"
SERVER_READS = "raftkv/server/requests/read_barriers.py"
STATE_MACHINE = "raftkv/server/state/state_machine.py"

CHANGES = ("tests.unit.raft.test_changing_quorum",)
PAPER = ("tests.unit.raft.test_paper",)
BUGS = ("tests.unit.raft.test_bugs",)

MUTANTS = (
    Mutant(
        name="read-without-confirmation",
        rule="A leader answers a read only after a majority has confirmed that it still leads.",
        reference="thesis 6.4, B28",
        edits=(
            Edit(
                LEADERSHIP,
                " and self.replication.echoed(self.reads.oldest):",
                ":",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="request-of-a-replaced-disk",
        rule="A read request of another incarnation is ignored, since it counts towards a majority.",
        reference="our design, B24",
        edits=(
            Edit(
                "raftkv/protocols/raft_port/peer_service.py",
                "RequestVoteResponse, ReadIndexRequest)",
                "RequestVoteResponse)",
            ),
        ),
        hints=("tests.unit.protocols.test_peer",),
    ),
    Mutant(
        name="read-before-own-commit",
        rule="Reads wait until the leader has committed an entry of its term, since it does not know the commit "
        "index before.",
        reference="thesis 6.4, B29",
        edits=(
            Edit(
                LEADERSHIP,
                "return self._has_committed_in_term()",
                "return True",
            ),
        ),
        hints=("tests.unit.raft.test_fuzz",),
    ),
    Mutant(
        name="read-joins-an-earlier-round",
        rule="A read cannot use a round of heartbeats that began before it.",
        reference="thesis 6.4, B30",
        edits=(
            Edit(
                READS,
                "        self.waiting[read] = None\n",
                "        if self.under_way:\n            return self.under_way[self.number].append(read)\n"
                "        self.waiting[read] = None\n",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="round-waits-for-removed-voters",
        rule="A read round ends when the leader becomes the only voter.",
        reference="section 6, thesis 6.4",
        edits=(
            Edit(
                LEADERSHIP,
                "        self._confirm_reads()  # if we are the only voter now, no response will trigger it\n",
                "",
            ),
        ),
        hints=CHANGES,
    ),
    Mutant(
        name="echo-of-an-earlier-round",
        rule="Only the echo of this round, or of a later one, confirms it.",
        reference="thesis 6.4, B28",
        edits=(
            Edit(REPLICATION, "if progress.read_round >= read_round}", "if progress.read_round >= read_round - 1}"),
        ),
        hints=(*PAPER, *BUGS),
    ),
    Mutant(
        name="read-index-is-what-was-applied",
        rule="The read index is the commit index, not the applied index.",
        reference="thesis 6.4",
        edits=(
            Edit(
                LEADERSHIP, "self.reads.start(self._state.commit_index)", "self.reads.start(self._state.last_applied)"
            ),
        ),
        hints=(*BUGS, *PAPER),
    ),
    Mutant(
        name="follower-reads-by-itself",
        rule="A follower asks the leader for the read index.",
        reference="thesis 6.4, B28",
        edits=(
            Edit(
                NODE,
                "self._forwarded_reads.add((context, lease))",
                "self._state.reads.append(ReadState(context=context, index=self._state.commit_index))",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="late-response-fits-any-request",
        rule="A late response to an earlier request does not answer the pending reads.",
        reference="thesis 6.4, B28",
        edits=(Edit(READS, "while number in self.under_way:", "while self.under_way:"),),
        hints=(*PAPER, *BUGS),
    ),
    Mutant(
        name="request-numbers-repeat-after-a-restart",
        rule="A response to a request from before a restart does not answer any later one.",
        reference="our design, B28",
        edits=(Edit(NODE, "first_number=random.getrandbits(48)", "first_number=0 * random.getrandbits(48)"),),
        hints=BUGS,
    ),
    Mutant(
        name="waiting-reads-collide",
        rule="Each read request of a node has a unique number.",
        reference="our design",
        edits=(
            Edit(
                SERVER_READS,
                "context, self._next_context = self._next_context, self._next_context + 1",
                "context = self._next_context",
            ),
        ),
        hints=("tests.unit.server.test_reads",),
    ),
    Mutant(
        name="lost-read-served",
        rule="A read that was lost with its leader is repeated.",
        reference="thesis 6.4, B28",
        edits=(
            Edit(
                SERVER_READS,
                "self._arrived.extend(asked.reads)\n            else:",
                "self._serve(asked, 0)\n            else:",
            ),
            Edit(
                SERVER_READS,
                "            self._arrived.extend(self._asked.pop(context).reads)\n        if",
                "            self._serve(self._asked.pop(context), 0)\n        if",
            ),
        ),
        hints=("tests.unit.server.test_reads",),
    ),
    Mutant(
        name="read-before-apply",
        rule="A read waits until the read index has been applied.",
        reference="thesis 6.4, B32",
        edits=(Edit(STATE_MACHINE, "and self.store.applied_index >= index\n", "\n"),),
        hints=("tests.unit.server.test_state_machine", "tests.unit.server.test_reads"),
    ),
    Mutant(
        name="readers-served-one-early",
        rule="A reader that waits for an entry is not served by the one before.",
        reference="thesis 6.4, B32",
        edits=(
            Edit(
                STATE_MACHINE,
                "readers[0][0] <= self.store.applied_index:",
                "readers[0][0] <= self.store.applied_index + 1:",
            ),
        ),
        hints=("tests.unit.server.test_state_machine", "tests.unit.server.test_reads"),
    ),
    Mutant(
        name="stale-read-of-a-half-restored-state",
        rule="No reads are served while a snapshot is restored, since the state is too old.",
        reference="our design, B32",
        edits=(
            Edit(SERVER_READS, "is_restoring:\n            done(NoLeader())", "is_restoring:\n            done(None)"),
        ),
        hints=("tests.unit.server.test_reads",),
    ),
    Mutant(
        name="later-reads-not-forwarded",
        rule="Reads that arrive during a follower's request get the next request.",
        reference="thesis 6.4",
        edits=(
            Edit(
                "raftkv/raft/reads.py",
                "self.wanted = bool(self.waiting)\n        return reads",
                "self.wanted = False\n        return reads",
            ),
        ),
        hints=("tests.unit.interaction.test_scripts",),
    ),
)
