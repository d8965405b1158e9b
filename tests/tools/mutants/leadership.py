"""Violations of the rules of leadership and membership (sections 6 and 8; thesis 3.10, 4, 6.2)."""

from tests.tools.mutants.mutant import Edit, Mutant

CONFIGURATION = "raftkv/raft/configuration.py"
LEADERSHIP = "raftkv/raft/leadership.py"
RECOVERY = "raftkv/raft/state.py"
REPLICATION = "raftkv/raft/replication.py"
SNAPSHOTTER = "raftkv/server/snapshots/snapshotter.py"
STATE = "raftkv/raft/state.py"

PAPER = ("tests.unit.raft.test_paper",)
BUGS = ("tests.unit.raft.test_bugs",)
CHANGES = ("tests.unit.raft.test_changing_quorum",)

MUTANTS = (
    Mutant(
        name="no-noop",
        rule="A new leader appends an entry of its own term, which shows the earlier entries that are committed.",
        reference="section 8, thesis 6.4",
        edits=(Edit(LEADERSHIP, 'self._append(EntryKind.NOOP, b"")', "self.replication.wanted = True"),),
        hints=PAPER,
    ),
    Mutant(
        name="no-check-quorum",
        rule="A leader without responses from a majority steps down after an election timeout.",
        reference="thesis 6.2, B6",
        edits=(Edit(LEADERSHIP, "if not self.replication.check_quorum():", "if False:"),),
        hints=(*PAPER, *BUGS),
    ),
    Mutant(
        name="new-voters-count-as-silent",
        rule="A member that has just joined counts as active until the next check of the quorum.",
        reference="thesis 6.2, our design",
        edits=(Edit(REPLICATION, "        progress.recent_active = is_heard\n", ""),),
        hints=CHANGES,
    ),
    Mutant(
        name="stalled-leader-yields-without-a-majority",
        rule="A leader with a stalled disk transfers leadership only if the other voters are a majority.",
        reference="section 6, our design",
        edits=(Edit(LEADERSHIP, "        if not self._others_suffice:\n            return False\n", ""),),
        hints=CHANGES,
    ),
    Mutant(
        name="activity-never-forgotten",
        rule="A leader needs responses from a majority in each election timeout.",
        reference="thesis 6.2, B6",
        edits=(
            Edit(
                REPLICATION,
                "        for progress in self.peers.values():\n            progress.recent_active = False\n",
                "",
            ),
        ),
        hints=(*PAPER, *BUGS),
    ),
    Mutant(
        name="learner-keeps-the-leader",
        rule="Learners count neither towards the quorum of active peers nor towards read rounds.",
        reference="thesis 4.2.1, 6.2",
        edits=(
            Edit(
                REPLICATION,
                "return quorum.has_quorum(configuration.voters, configuration.outgoing_voters, present)",
                "return len(present) > len(configuration.voters) // 2",
            ),
        ),
        hints=(*PAPER, "tests.unit.raft.test_configuration", *BUGS),
    ),
    Mutant(
        name="change-before-own-commit",
        rule="A new leader commits an entry of its own term before it proposes a change of the configuration.",
        reference="B20",
        edits=(
            Edit(
                LEADERSHIP,
                "        if not self._has_committed_in_term():\n            # Otherwise two",
                "        if False:\n            # Otherwise two",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="two-changes-at-once",
        rule="A second change of the configuration is refused while one is under way.",
        reference="section 6, B27",
        edits=(
            Edit(
                LEADERSHIP,
                "if state.configuration.is_joint or state.configurations.current_index > state.commit_index:",
                "if False:",
            ),
        ),
        hints=(*BUGS, *PAPER),
    ),
    Mutant(
        name="no-joint-configuration",
        rule="Voters change through a joint configuration.",
        reference="section 6",
        edits=(Edit(LEADERSHIP, "target = state.configuration.enter_joint(target)", "pass"),),
        hints=PAPER,
    ),
    Mutant(
        name="joint-never-left",
        rule="Once the joint configuration is committed the leader proposes the new one.",
        reference="section 6",
        edits=(
            Edit(
                LEADERSHIP,
                "self._append_configuration(state.configuration.leave_joint())",
                "self.replication.wanted = True",
            ),
        ),
        hints=PAPER,
    ),
    Mutant(
        name="joint-left-before-its-commit",
        rule="The new configuration is proposed only once the joint one is committed.",
        reference="section 6",
        edits=(
            Edit(
                LEADERSHIP,
                "            target = state.configuration.enter_joint(target)\n",
                "            self._append_configuration(state.configuration.enter_joint(target))\n",
            ),
        ),
        hints=PAPER,
    ),
    Mutant(
        name="demoted-voter-stops-voting-early",
        rule="A voter that is to be a learner votes for the old side until the joint configuration is left.",
        reference="section 6, thesis 4.3",
        edits=(
            Edit(
                CONFIGURATION,
                "            outgoing_voters=self.voters,\n",
                "            outgoing_voters=self.voters - demoted,\n",
            ),
        ),
        hints=("tests.unit.raft.test_configuration",),
    ),
    Mutant(
        name="removed-leader-stays",
        rule="A leader that is not in the new configuration steps down once that is committed.",
        reference="section 6",
        edits=(Edit(LEADERSHIP, "elif not state.configuration.is_voter(state.node_id):", "elif False:"),),
        hints=PAPER,
    ),
    Mutant(
        name="removed-leader-sends-no-commit-index",
        rule="A leader that removes itself first notifies the others that the change is committed.",
        reference="section 6, B22",
        edits=(
            Edit(
                LEADERSHIP,
                "            self.replication.flush(read_round=self.reads.number)\n            if (successor",
                "            if (successor",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="configuration-not-rolled-back",
        rule="When the entry of a configuration is truncated, the previous configuration is in force again.",
        reference="section 6, B21",
        edits=(
            Edit(
                STATE,
                "        self.log.truncate_from(index)\n        self.configurations.truncate_from(index)\n",
                "        self.log.truncate_from(index)\n",
            ),
        ),
        hints=("tests.unit.raft.test_fuzz",),
    ),
    Mutant(
        name="configuration-in-force-at-commit",
        rule="A server uses the latest configuration in its log, committed or not.",
        reference="section 6",
        edits=(
            Edit(STATE, "\n                self.configuration = self.configurations.current\n", "\n"),
            Edit(
                STATE,
                "        self.commit_index = max(self.commit_index, index)\n",
                "        self.commit_index = max(self.commit_index, index)\n"
                "        self.configuration = self.configurations.at(self.commit_index)[0]\n",
            ),
        ),
        hints=(*PAPER, "tests.unit.raft.test_configuration"),
    ),
    Mutant(
        name="configuration-lost-by-compaction",
        rule="Compaction keeps the committed configuration, to which an uncommitted one may roll back.",
        reference="B21",
        edits=(
            Edit(
                CONFIGURATION,
                "        self._history = [held for held in self._history if held[0] >= oldest]\n",
                "        self._history = self._history[-1:]\n",
            ),
        ),
        hints=(*BUGS, "tests.unit.raft.test_configuration"),
    ),
    Mutant(
        name="configuration-of-the-log-ignored-at-start",
        rule="A server that restarts uses the latest configuration of its log.",
        reference="section 6, B21",
        edits=(
            Edit(
                RECOVERY,
                "if entry.kind is EntryKind.CONFIGURATION and entry.index > history.current_index:",
                "if False:",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="configuration-of-the-snapshot-ignored",
        rule="A follower takes over the configuration of a snapshot that it installs.",
        reference="section 7, B21",
        edits=(
            Edit(
                STATE,
                "        self.configurations.restore(snapshot.configuration, snapshot.configuration_index)\n",
                "",
            ),
        ),
        hints=(*BUGS, *PAPER),
    ),
    Mutant(
        name="snapshot-holds-an-uncommitted-configuration",
        rule="A snapshot holds the configuration as of its last entry, not one that is not committed.",
        reference="B21",
        edits=(
            Edit(
                SNAPSHOTTER,
                "self._node.committed_configuration(index)",
                "(self._node.configuration, self._node.configuration_index)",
            ),
        ),
        hints=("tests.unit.server.test_snapshotter",),
    ),
    Mutant(
        name="wiped-member-keeps-its-progress",
        rule="The progress of a member is reset if it comes back with another incarnation, since its disk is empty.",
        reference="B24",
        edits=(
            Edit(
                REPLICATION,
                "return known is not None and known.incarnation != now.members[peer].incarnation",
                "return False",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="write-during-transfer",
        rule="A leader accepts no proposals while it transfers leadership.",
        reference="thesis 3.10, B10",
        edits=(
            Edit(
                LEADERSHIP,
                "        if self.transferring_to is not None:\n            raise",
                "        if False:\n            raise",
            ),
        ),
        hints=(*BUGS, *PAPER),
    ),
    Mutant(
        name="joint-left-during-transfer",
        rule="During a transfer not even a joint configuration is left: the successor lacks the entry.",
        reference="thesis 3.10, B10",
        edits=(
            Edit(
                LEADERSHIP,
                "                return  # the successor would lack",
                "                pass  # the successor would lack",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="removed-leader-accepts-writes",
        rule="A leader that is not in the latest configuration accepts no writes.",
        reference="our design, section 6",
        edits=(Edit(LEADERSHIP, 'raise ProposalDropped("this server is about to step down")', "pass"),),
        hints=BUGS,
    ),
    Mutant(
        name="transfer-never-ends",
        rule="A leadership transfer ends after an election timeout.",
        reference="thesis 3.10, B10",
        edits=(
            Edit(
                LEADERSHIP,
                "is_late = self._transfer_elapsed_ticks >= self._state.settings.election_ticks",
                "is_late = False",
            ),
        ),
        hints=BUGS,
    ),
    Mutant(
        name="transfer-to-a-lagging-member",
        rule="The target of a transfer campaigns only after it has the whole log.",
        reference="thesis 3.10",
        edits=(Edit(LEADERSHIP, "if self.replication.match_index(to) == self._state.log.last_index:", "if True:"),),
        hints=BUGS,
    ),
    Mutant(
        name="uncommitted-without-bound",
        rule="The size of uncommitted entries is limited.",
        reference="our design",
        edits=(
            Edit(
                LEADERSHIP,
                "if self._uncommitted_bytes and self._uncommitted_bytes + len(payload) > limit:",
                "if False:",
            ),
        ),
        hints=BUGS,
    ),
)
