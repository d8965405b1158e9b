"""Violations of what changes of the members promise."""

from tests.tools.mutants.mutant import Edit, Mutant

CHANGES = "raftkv/membership/member_changes.py"
DIRECTORY = "raftkv/membership/member_directory.py"
PROMOTER = "raftkv/membership/learner_promotion.py"
FIRST_READINESS = "raftkv/membership/first_readiness.py"
VOTERS = "raftkv/membership/voter_choice.py"
REPLACEMENT = "raftkv/membership/member_replacement.py"
REMOVAL = "raftkv/membership/removal_watch.py"
SERVICE = "raftkv/membership/membership_service.py"
GUARD = "raftkv/membership/bootstrap_guard.py"
NOTES = "raftkv/persistence/data_directory.py"
CHANGE_TESTS = ("tests.unit.membership.test_member_changes",)
CLUSTER_TESTS = ("tests.unit.membership.test_cluster",)
DIRECTORY_TESTS = ("tests.unit.membership.test_member_directory",)
PROMOTER_TESTS = ("tests.unit.membership.test_learner_promotion",)
REMOVAL_TESTS = ("tests.unit.membership.test_removal_watch",)
REPLACEMENT_TESTS = ("tests.unit.starts.test_replacements",)
WHOLE_SET_TESTS = ("tests.unit.starts.test_whole_sets",)
RESTART_TESTS = ("tests.unit.starts.test_restart_readiness",)
CHOICE_TESTS = ("tests.unit.membership.test_voter_choice",)
GUARD_TESTS = ("tests.unit.starts.test_bootstrap_guard",)
RETURN_TESTS = ("tests.unit.membership.test_vote_return",)

MUTANTS = (
    Mutant(
        name="lone-file-grows",
        rule="A node whose file names no other node refuses the first voter on another machine.",
        reference="B24",
        edits=(Edit(SERVICE, "                    self._guard.check_change(before, target)\n", ""),),
        hints=GUARD_TESTS,
    ),
    Mutant(
        name="lone-file-without-alarm",
        rule="A node whose file names no other node raises an alarm if a voter is on another machine.",
        reference="B24",
        edits=(Edit(GUARD, "return [WOULD_BOOTSTRAP.name] if self._is_raised else []", "return []"),),
        hints=GUARD_TESTS,
    ),
    Mutant(
        name="ready-among-too-many-voters",
        rule="A node is first ready when the voters that it states are a majority, whatever the leader states.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(FIRST_READINESS, "count >= 2 * self._size", "count > 2 * self._size"),),
        hints=WHOLE_SET_TESTS,
    ),
    Mutant(
        name="half-of-the-voters-stop-with-votes",
        rule="Half of the voters are no majority, so the absent half loses votes.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(VOTERS, "absent) <= len(voters)", "absent) < len(voters)"),),
        hints=CHOICE_TESTS,
    ),
    Mutant(
        name="ready-without-vote",
        rule="A future voter is ready when it votes.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(FIRST_READINESS, "        if node_id not in committed.voters:", "        if False:"),),
        hints=REPLACEMENT_TESTS,
    ),
    Mutant(
        name="ready-beside-silent-voter",
        rule="A future voter that joins with discovery is first ready when no voter is silent.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(FIRST_READINESS, "for name in self._problems() if", "for name in () if"),),
        hints=REPLACEMENT_TESTS,
    ),
    Mutant(
        name="ready-without-connections",
        rule="A restarted follower is first ready when it is connected with each voter that the leader hears.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(FIRST_READINESS, "if is_voter(name) and name not in self._unheard", "if False"),),
        hints=RESTART_TESTS,
    ),
    Mutant(
        name="restart-waits-for-stopped-voter",
        rule="A restarted follower does not wait for a voter that the leader does not hear.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(FIRST_READINESS, 'each["healthy"] is False or ', ""),),
        hints=RESTART_TESTS,
    ),
    Mutant(
        name="restart-waits-for-voter-that-never-answered",
        rule="Nor does it wait for a voter that has not answered a new leader.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(FIRST_READINESS, ' or each["match_index"] == 0', ""),),
        hints=RESTART_TESTS,
    ),
    Mutant(
        name="restarted-leader-waits",
        rule="A leader does not wait for its connections.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(FIRST_READINESS, "node.role is Role.LEADER or ", ""),),
        hints=RESTART_TESTS,
    ),
    Mutant(
        name="whole-set-votes-beside-the-old-one",
        rule="The stated number of voters is always a majority.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(VOTERS, "len(voters) >= 2 * size", "len(voters) > 2 * size"),),
        hints=WHOLE_SET_TESTS,
    ),
    Mutant(
        name="votes-for-a-set-that-has-stopped",
        rule="A whole set gets the votes only while all its nodes can serve.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(VOTERS, "if not newest <= reliable:", "if False:"),),
        hints=WHOLE_SET_TESTS,
    ),
    Mutant(
        name="stopping-node-seems-fit",
        rule="A stopping node tells every leader that it cannot serve.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit("raftkv/server/replica.py", "not self._is_handing_over and ", ""),),
        hints=WHOLE_SET_TESTS,
    ),
    Mutant(
        name="standby-stops-unasked",
        rule="A stopping standby tells the leader, which would otherwise give it a vote.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit("raftkv/membership/vote_return.py", " and self._node.leader not in peers:", ":"),),
        hints=WHOLE_SET_TESTS,
    ),
    Mutant(
        name="vote-kept-beside-a-standby",
        rule="A stopping voter waits until a standby has its vote.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(PROMOTER, "return not has_standby and (", "return ("),),
        hints=WHOLE_SET_TESTS,
    ),
    Mutant(
        name="vote-kept-without-a-majority",
        rule="A stopping voter gives up a vote without which the others are no majority.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(VOTERS, " or 2 * len(voters - absent) <= len(voters):", ":"),),
        hints=WHOLE_SET_TESTS,
    ),
    Mutant(
        name="keys-compared-by-id",
        rule="Members with different keys under one ID raise an alarm.",
        reference="docs/decisions/encrypted-files.md",
        edits=(Edit("raftkv/persistence/key_file.py", "hashlib.blake2b(key=key, ", "hashlib.blake2b("),),
        hints=("tests.unit.engine.test_sealed_nodes",),
    ),
    Mutant(
        name="former-member-removed-at-once",
        rule="A former member is removed only after a day, or if there are too many.",
        reference="docs/decisions/automatic-steps.md",
        edits=(Edit(REPLACEMENT, "if name in expired or name in former[:-MAX_FORMER])", "if True)"),),
        hints=REPLACEMENT_TESTS,
    ),
    Mutant(
        name="promoted-too-early",
        rule="A learner becomes a voter only once it has caught up, in two rounds in a row.",
        reference="thesis 4.2.1",
        edits=(
            Edit(
                PROMOTER,
                "            and self._rounds.get((name, configuration.members[name].incarnation), 0) >= _ROUNDS\n",
                "",
            ),
        ),
        hints=PROMOTER_TESTS,
    ),
    Mutant(
        name="promoted-without-incarnation",
        rule="A member is promoted only if its incarnation is known.",
        reference="our design, B24",
        edits=(
            Edit(
                PROMOTER,
                "            if configuration.members[name].incarnation\n            and ",
                "            if ",
            ),
        ),
        hints=PROMOTER_TESTS,
    ),
    Mutant(
        name="promoted-while-silent",
        rule="A learner is promoted only if it responds.",
        reference="thesis 4.2.1",
        edits=(
            Edit(
                PROMOTER,
                "            and progress[name].ticks_since_contact < self._election_ticks\n",
                "",
            ),
        ),
        hints=PROMOTER_TESTS,
    ),
    Mutant(
        name="promotion-forgotten-by-the-next-leader",
        rule="Planned promotions are part of the configuration, so that the next leader completes them.",
        reference="our design",
        edits=(
            Edit(
                CHANGES,
                '    if new.role != "learner":\n        promoting.add(wanted.id)\n',
                "",
            ),
        ),
        hints=CHANGE_TESTS,
    ),
    Mutant(
        name="learner-promoted-by-joining",
        rule="A learner that reports a new address stays a learner.",
        reference="B25",
        edits=(
            Edit(
                CHANGES,
                'role: Literal["voter", "learner"] | None = None',
                'role: Literal["voter", "learner"] | None = "voter"',
            ),
        ),
        hints=CHANGE_TESTS,
    ),
    Mutant(
        name="loss-of-quorum-not-refused",
        rule="A change is refused if the members that respond would not be a majority afterwards.",
        reference="our design",
        edits=(
            Edit(
                CHANGES,
                "    if len(target.voters) - len(silent) < needed:",
                "    if False:",
            ),
        ),
        hints=CHANGE_TESTS,
    ),
    Mutant(
        name="silent-member-is-healthy",
        rule="A member without a response within an election timeout is not healthy.",
        reference="our design",
        edits=(
            Edit(
                SERVICE,
                "if peer.answers_within(self._election_ticks))",
                "if peer.match_index)",
            ),
        ),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="second-change-not-refused",
        rule="Of two changes at once the second is refused.",
        reference="B27",
        edits=(
            Edit(
                SERVICE,
                "            if self._changing:\n                raise Conflict(",
                "            if False:\n                raise Conflict(",
            ),
        ),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="change-answered-before-its-commit",
        rule="A change is answered once it is committed, not before.",
        reference="B27",
        edits=(
            Edit(
                SERVICE,
                "            if node.commit_index >= entry.index:\n",
                "            if True:\n",
            ),
            Edit(
                SERVICE,
                "                if not configuration.is_joint and index >= entry.index:\n                    return\n",
                "                return\n",
            ),
        ),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="change-answered-while-joint",
        rule="A change is complete only after the joint configuration has been left.",
        reference="section 6, B27",
        edits=(
            Edit(
                SERVICE,
                "                if not configuration.is_joint and index >= entry.index:\n",
                "                if index >= entry.index:\n",
            ),
        ),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="change-of-another-term-taken-for-ours",
        rule="A change is not complete if another leader has replaced its entry.",
        reference="B65",
        edits=(
            Edit(
                SERVICE,
                "                if node.term_at(entry.index) not in (None, entry.term):\n"
                "                    raise ProposalDropped\n",
                "",
            ),
        ),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="transfer-in-a-joint-configuration",
        rule="Leadership is not transferred during a change of the members.",
        reference="thesis 3.10, our design",
        edits=(
            Edit(
                SERVICE,
                "            while node.configuration.is_joint and node.role is Role.LEADER:",
                "            while False:",
            ),
        ),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="another-directory-under-the-same-name",
        rule="A node that comes under the name of a member with another data directory is refused.",
        reference="B24",
        edits=(
            Edit(
                CHANGES,
                "    if wanted.incarnation and known.incarnation and wanted.incarnation != known.incarnation:",
                "    if False:",
            ),
        ),
        hints=CHANGE_TESTS,
    ),
    Mutant(
        name="address-of-another-incarnation-believed",
        rule="The address of a member is not taken from a node with another incarnation.",
        reference="B24",
        edits=(
            Edit(
                DIRECTORY,
                '        if member is not None and member.incarnation not in ("", known.incarnation):',
                "        if False:",
            ),
        ),
        hints=DIRECTORY_TESTS,
    ),
    Mutant(
        name="nonsense-for-an-address",
        rule="Only valid addresses are added to the configuration.",
        reference="our design",
        edits=(
            Edit(
                DIRECTORY,
                "if known is None or not all(map(_is_reachable, (known.raft_addr, known.rpc_addr, known.http_addr))):",
                "if known is None:",
            ),
        ),
        hints=DIRECTORY_TESTS,
    ),
    Mutant(
        name="removed-by-an-uncommitted-change",
        rule="A node is removed only by a committed configuration.",
        reference="section 6, B21",
        edits=(
            Edit(
                REMOVAL,
                "        configuration, index = self._node.committed_configuration()\n        in_force",
                "        configuration, index = self._node.configuration, self._node.configuration_index\n"
                "        in_force",
            ),
        ),
        hints=REMOVAL_TESTS,
    ),
    Mutant(
        name="removal-before-joining-counts",
        rule="Configurations from before a node joined do not remove it.",
        reference="our design, B23",
        edits=(
            Edit(
                REMOVAL,
                "        if index > self._first_index and not named:",
                "        if not named:",
            ),
            Edit(
                REMOVAL,
                "        if index <= max(self._first_index, self._node.committed_configuration()[1]):",
                "        if index <= self._node.committed_configuration()[1]:",
            ),
        ),
        hints=REMOVAL_TESTS,
    ),
    Mutant(
        name="older-answer-removes",
        rule="An outdated list of members does not remove any.",
        reference="B26",
        edits=(
            Edit(
                REMOVAL,
                "        if index <= max(self._first_index, self._node.committed_configuration()[1]):\n"
                "            return  # not newer than what this node knows\n",
                "",
            ),
        ),
        hints=REMOVAL_TESTS,
    ),
    Mutant(
        name="removed-node-starts-again",
        rule="A node that was removed does not start again on its directory.",
        reference="B7, B23",
        edits=(
            Edit(
                NOTES,
                '    if meta is None or meta.cluster_id == value["cluster_id"]:',
                "    if False:",
            ),
        ),
        hints=("tests.unit.persistence",),
    ),
)
