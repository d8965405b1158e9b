"""Violations of the rules for digests: a wrong state is detected, not served, and fetched again."""

from tests.tools.mutants.mutant import Edit, Mutant

FENCE = "raftkv/server/state/quarantine.py"
NOTES = "raftkv/server/state/quarantine.py"
REPLICA = "raftkv/server/replica.py"
RESYNC = "raftkv/server/state/resync.py"
SNAPSHOTTER = "raftkv/server/snapshots/snapshotter.py"

NOTES_TESTS = ("tests.unit.server.test_state_digests",)
FENCE_TESTS = ("tests.unit.server.test_quarantine",)

MUTANTS = (
    Mutant(
        name="plurality-is-right",
        rule="Only the state of a majority of the voters is correct; two equal ones of five prove nothing.",
        reference="our design, B38",
        edits=(
            Edit(
                NOTES,
                "if has_quorum(voters, outgoing, who)), None)",
                "if len(who) > 1 or len(voters) == 1), None)",
            ),
        ),
        hints=NOTES_TESTS,
    ),
    Mutant(
        name="learners-vote-on-states",
        rule="The digest of a learner is compared with the majority's, and does not count for it.",
        reference="our design",
        edits=(
            Edit(
                NOTES,
                "        for name in {*voters, *outgoing}:\n            digest = self.digest_at(name, index)\n",
                "        for name in self._digests:\n            digest = self.digest_at(name, index)\n",
            ),
        ),
        hints=NOTES_TESTS,
    ),
    Mutant(
        name="first-verdict-stands",
        rule="The latest index at which a majority agrees decides.",
        reference="our design",
        edits=(
            Edit(
                NOTES,
                "for i in self._digests.get(name, ())}, reverse=True))",
                "for i in self._digests.get(name, ())}))",
            ),
        ),
        hints=NOTES_TESTS,
    ),
    Mutant(
        name="tie-not-noticed",
        rule="If voters differ without a majority, writes stop.",
        reference="our design",
        edits=(Edit(NOTES, "if len(holders) > 1 and not is_decided", "if False and not is_decided"),),
        hints=NOTES_TESTS,
    ),
    Mutant(
        name="old-digests-compared-with-a-new-state",
        rule="Digests of a replaced state are not compared with the new one.",
        reference="our design, B47",
        edits=(Edit(FENCE, "        self._notes.start_over()\n", ""),),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="stale-reads-of-a-wrong-state",
        rule="A fenced node serves no read, however stale it may be.",
        reference="our design",
        edits=(
            Edit(
                FENCE,
                "        if self.is_fenced:\n            return Fenced()\n",
                '        if self.is_fenced and consistency != "stale":\n            return Fenced()\n',
            ),
        ),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="fenced-node-takes-writes",
        rule="A node with a wrong state accepts no writes, since their results would be wrong.",
        reference="our design",
        edits=(
            Edit(
                REPLICA,
                "        refusal = self._refusal()\n        if refusal is not None:\n",
                "        refusal = Removed() if self._parts.removal.is_removed else None\n        if refusal:\n",
            ),
        ),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="pending-requests-get-wrong-results",
        rule="When a quarantine begins, pending requests fail, and get no results from the wrong state.",
        reference="our design, B65",
        edits=(Edit(FENCE, "        self._interrupt(Fenced)\n", ""),),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="fenced-leader-stays",
        rule="A leader with a wrong state transfers leadership.",
        reference="our design",
        edits=(Edit(FENCE, "            self._yield_leadership(is_time=is_time)\n", ""),),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="quarantine-ends-at-restart",
        rule="A restart does not end the quarantine, since the loaded snapshot may have the wrong state.",
        reference="our design, B39",
        edits=(Edit(FENCE, "self.is_fenced = fenced_index > 0", "self.is_fenced = False"),),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="quarantine-ends-without-comparison",
        rule="A state that was fetched is compared before it is served.",
        reference="our design",
        edits=(
            Edit(
                FENCE,
                "is_due = verdict.agrees and verdict.index >= self._fenced_index and",
                "is_due = (self.was_replaced or verdict.agrees) and",
            ),
            Edit(FENCE, "        if not self._verdict.agrees:\n", "        if False:\n"),
        ),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="wrong-states-count",
        rule="A state that is known to be wrong does not count when others are compared.",
        reference="our design",
        edits=(Edit(FENCE, "return self.is_fenced and not self.was_replaced", "return False"),),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="digests-of-non-members-count",
        rule="A digest counts only if it comes from a member with its known data directory.",
        reference="our design, B24",
        edits=(
            Edit(
                FENCE,
                '        if known is None or known.incarnation not in ("", incarnation):\n            raise Conflict(',
                "        if False:\n            raise Conflict(",
            ),
        ),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="wrong-snapshots-kept",
        rule="The snapshots of a wrong state are gone before the fetched one is used.",
        reference="our design, B42",
        edits=(
            Edit(
                "raftkv/snapshot/snapshot_directory.py",
                "            if name != kept:\n",
                "            if False:\n",
            ),
        ),
        hints=("tests.unit.snapshot.test_snapshot_directory",),
    ),
    Mutant(
        name="untrusted-state-sent",
        rule="A snapshot is sent to another node only after a majority has agreed with its state.",
        reference="our design",
        edits=(
            Edit(
                RESYNC,
                "first_index <= newest < min(trusted_index, agreed_index)",
                "first_index <= newest",
            ),
            Edit(RESYNC, "            and snapshot.index < self._trusted_index\n", ""),
        ),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="wrong-state-kept-on-disk",
        rule="No snapshot is taken of a state that is known to be wrong.",
        reference="our design",
        edits=(
            Edit(
                SNAPSHOTTER,
                "        if not self._is_trusted():\n            refused.errback(Fenced())\n",
                "        if False:\n            refused.errback(Fenced())\n",
            ),
        ),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="resync-without-a-pause",
        rule="A node that differs again and again fetches the state at growing intervals.",
        reference="our design",
        edits=(
            Edit(
                RESYNC,
                "self._election_ticks * min(_PATIENCE * 2 ** (self._differences - 1), _MAX_BACKOFF)",
                "0",
            ),
        ),
        hints=FENCE_TESTS,
    ),
    Mutant(
        name="log-not-applied-again",
        rule="After a fetched snapshot, the later entries of the node's own log are applied again.",
        reference="our design",
        edits=(Edit(RESYNC, "        self._node.apply_again(snapshot.index)\n", ""),),
        hints=FENCE_TESTS,
    ),
)
