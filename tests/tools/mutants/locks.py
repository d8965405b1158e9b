"""Violations of what leases, locks and elections promise."""

from tests.tools.mutants.mutant import Edit, Mutant

FORECAST = "raftkv/kvstore/lease_forecast.py"
KEEPALIVES = "raftkv/server/requests/delayed_keepalives.py"
WAITERS = "raftkv/server/requests/lock_waiters.py"
HOUSEKEEPING = "raftkv/server/state/leader_tasks.py"
LEASES = "raftkv/kvstore/leases.py"
LOCKS = "raftkv/kvstore/locks.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
READING = "raftkv/kvstore/store.py"
RECORDS = "raftkv/kvstore/records.py"
STORE = "raftkv/kvstore/store.py"
LEASE_COMMANDS = "raftkv/kvstore/lease_commands.py"
ETCD_LOCKS = "raftkv/etcd/lock_service.py"
REPORTS = "raftkv/kvstore/lock_reports.py"

FREE_LOCK_TESTS = ("tests.unit.etcd.test_etcd_services",)
HAND_OVER_TESTS = ("tests.unit.server.test_lock_waiters",)
HISTORY_TESTS = ("tests.unit.kvstore.test_history", "tests.unit.kvstore.test_twin")
HOUSEKEEPING_TESTS = ("tests.unit.server.test_leader_tasks",)
LEASE_TESTS = ("tests.unit.kvstore.test_leases",)
LOCK_TESTS = ("tests.unit.kvstore.test_locks",)
PROPOSALS_TESTS = ("tests.unit.server.test_proposals",)

MUTANTS = (
    Mutant(
        name="loser-gets-the-token",
        rule="The refusal of a lock has no working token.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/web/http/error_responses.py",
                "document.update(error.json_values())",
                'document.update(error.json_values(), **{"token": error.token} if hasattr(error, "token") else {})',
            ),
        ),
        hints=("tests.unit.web.test_lock_routes",),
    ),
    Mutant(
        name="release-without-token-or-force",
        rule="A release of any holder's lock needs force.",
        reference="our design",
        edits=(Edit("raftkv/web/lock_routes.py", 'bool(token) == flag_of(parameters, "force")', "False"),),
        hints=("tests.unit.web.test_lock_routes",),
    ),
    Mutant(
        name="lock-held-with-no-lease",
        rule="The lease of a key stays while a lock is held with it.",
        reference="B62",
        edits=(Edit(LEASE_COMMANDS, "        leases.named_by_tickets = locks.leases\n", ""),),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="unused-lease-kept",
        rule="A lease that was created for a key ends when neither a key nor a lock uses it.",
        reference="our design",
        edits=(Edit(LEASE_COMMANDS, "        self.leases.remove_if_unused(ticket.lease)\n", ""),),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="renewed-from-its-old-end",
        rule="A keepalive extends a lease by its full duration from now, not from its previous end.",
        reference="B36",
        edits=(
            Edit(
                LEASES,
                "        renewed = (ttl_ms, now_ms + ttl_ms, kind)\n",
                "        renewed = (ttl_ms, lease[1] + ttl_ms, kind)\n",
            ),
        ),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="key-keeps-its-lease",
        rule="A put without a lease detaches the key from its former lease.",
        reference="our design",
        edits=(
            Edit(
                RECORDS,
                "                self._leases.detach(lease, key)\n                self._leases.remove_without_key()\n",
                "                pass\n",
            ),
        ),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="deleted-key-stays-on-its-lease",
        rule="A deleted key is off its lease.",
        reference="our design",
        edits=(
            Edit(
                RECORDS,
                "        if old[4]:\n            self._leases.detach(old[4], key)\n        return (key, None, old ",
                "        return (key, None, old ",
            ),
        ),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="lease-remains-after-its-key",
        rule="A lease that was created for a key ends with it.",
        reference="our design",
        edits=(Edit(LEASES, "        self.changing.add(number)\n", ""),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="numbers-used-again",
        rule="Numbers of leases and tickets are never used again, even after a snapshot.",
        reference="B36",
        edits=(Edit(STORE, "last_number=header.last_number)", "last_number=max([0, *leases.numbers()]))"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="restored-leases-have-no-keys",
        rule="Restored leases have their keys.",
        reference="B48",
        edits=(Edit(RECORDS, "any(map(itemgetter(4), records))", "False"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="ended-lease-revoked",
        rule="An expired lease cannot be revoked.",
        reference="B37",
        edits=(
            Edit(
                LEASE_COMMANDS,
                (
                    "        if not self.leases.is_alive(lease, now_ms):\n"
                    "            return (LEASE_NOT_FOUND, lease)\n"
                    "        deleted"
                ),
                (
                    "        if self.leases.get(lease) is None:\n"
                    "            return (LEASE_NOT_FOUND, lease)\n"
                    "        deleted"
                ),
            ),
        ),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="end-of-a-lease-in-many-revisions",
        rule="The end of a lease deletes its keys in one revision.",
        reference="B60",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "yield from self._records.commit_open(self.budget)",
                "while self._records.open_slots: self._records.commit([self._records.open_slots.pop(0)])",
            ),
        ),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="put-with-an-ended-lease",
        rule="A put that attaches a key to a lease that has ended is refused.",
        reference="B37",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        elif lease > NO_LEASE and not self.leases.is_alive(lease, now_ms):\n",
                "        elif lease > NO_LEASE and self.leases.get(lease) is None:\n",
            ),
        ),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="followers-end-leases",
        rule="Only the leader proposes the end of leases.",
        reference="B35",
        edits=(
            Edit(
                HOUSEKEEPING,
                (
                    "        if not self._may_propose:\n"
                    "            return\n"
                    "        store = self._store()\n"
                    "        now_ms"
                ),
                "        if self._under_way:\n            return\n        store = self._store()\n        now_ms",
            ),
        ),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="waits-never-end",
        rule="Waits for locks end in time, even if no lease ends.",
        reference="our design",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        for deadlines in (self.locks.deadlines, self.leases.deadlines):\n",
                "        for deadlines in (self.leases.deadlines,):\n",
            ),
        ),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="remaining-due-leases-wait",
        rule="If many leases end at once, the remaining ones are ended immediately afterwards.",
        reference="our design",
        edits=(Edit(HOUSEKEEPING, "        if more:\n            self._expire()\n", ""),),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="digest-ignores-leases-and-locks",
        rule="States that differ in a lease or a lock have different digests.",
        reference="B38",
        edits=(Edit(READING, "numbered_sum=numbered_sum", "numbered_sum=0"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="digest-ignores-what-is-compacted",
        rule="States with different readable revisions have different digests.",
        reference="B38",
        edits=(
            Edit(
                READING,
                "compact_revision=compact_revision,\n            feature_level",
                "compact_revision=0,\n            feature_level",
            ),
        ),
        hints=("tests.unit.kvstore.test_digest",),
    ),
    Mutant(
        name="digest-not-kept-up-by-renewal",
        rule="The digest follows the end of a lease when it is put off.",
        reference="B38",
        edits=(Edit(LEASES, "digest.renewal_weight(number, lease, renewed)", "0"),),
        hints=LEASE_TESTS,
    ),
    Mutant(
        name="leases-without-a-bound",
        rule="The number of leases is limited.",
        reference="B70",
        edits=(
            Edit("raftkv/server/requests/shared_limits.py", "if store.lease_count >= limits.max_leases", "if False"),
        ),
        hints=PROPOSALS_TESTS,
    ),
    Mutant(
        name="last-request-gets-the-lock",
        rule="A lock is granted in the order of the requests.",
        reference="B62",
        edits=(
            Edit(
                LOCKS,
                "        self._by_name.setdefault(ticket.name, []).append(number)\n",
                "        self._by_name.setdefault(ticket.name, []).insert(1, number)\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="due-holder-keeps-the-lock",
        rule="A lock can be acquired as soon as the lease of its holder is due, even if it was not ended yet.",
        reference="B62",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        yield from self._release_if_expired(name, now_ms)\n        for number in",
                "        for number in",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="lock-for-an-ended-lease",
        rule="A request with an ended lease never gets the lock.",
        reference="B62",
        edits=(Edit(LEASE_COMMANDS, "(not head[1].lease or self.leases.is_alive(head[1].lease, now_ms))", "True"),),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="any-token-frees",
        rule="Only the token of the holder frees a lock.",
        reference="B62",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        if token and (holder is None or holder[1].token != token):\n",
                "        if token and holder is None:\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="another-locks-ticket-frees",
        rule="A ticket can only be used for its own lock.",
        reference="B62",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "            if ticket is None or ticket.name != name:\n",
                "            if ticket is None:\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="repeated-request-queued-twice",
        rule="A client that requests a lock again with the lease that holds it gets the existing token.",
        reference="B63",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "            if ticket is not None and ticket.name == name:\n",
                "            if False:\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="released-lock-keeps-its-lease",
        rule="The lease of a lock ends with it.",
        reference="our design",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        if lease is not None and lease[2] == OF_LOCK and ticket.lease == number:\n",
                "        if False:\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="other-holders-key-deleted",
        rule="Releasing a lock deletes the key of its holder only if no other client has changed it.",
        reference="our design",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        if record is not None and record[4] == ticket.lease:\n",
                "        if record is not None:\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="leader-key-remains",
        rule="The key of the holder is deleted when the lock is released.",
        reference="our design",
        edits=(Edit(LEASE_COMMANDS, "        self._delete_holder_key(ticket)\n", ""),),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="leader-key-missing",
        rule="The key of the holder is set in the revision that is the token.",
        reference="our design",
        edits=(
            Edit(
                LEASE_COMMANDS,
                "        slots = [self._records.change(ticket.key, ticket.value, lease)] if ticket.key else []\n",
                "        slots = []\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="lock-remains-after-its-lease",
        rule="A lock is released when its lease has ended.",
        reference="B62",
        edits=(Edit(LEASE_COMMANDS, "for ticket in self.locks.of_lease(lease):", "for ticket in ():"),),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="waiter-not-notified",
        rule="A waiting client is notified when it has the lock.",
        reference="B66",
        edits=(
            Edit(
                LOCKS,
                (
                    "            self._by_lease.setdefault(lease, []).append(number)\n"
                    "        self.changed.append(number)\n"
                ),
                "            self._by_lease.setdefault(lease, []).append(number)\n",
            ),
        ),
        hints=LOCK_TESTS,
    ),
    Mutant(
        name="waiters-without-a-limit",
        rule="The number of requests that wait for locks is limited.",
        reference="B70",
        edits=(
            Edit(
                "raftkv/server/requests/shared_limits.py",
                "if store.ticket_count >= limits.max_lock_waiters",
                "if False",
            ),
        ),
        hints=PROPOSALS_TESTS,
    ),
    Mutant(
        name="late-cancellation-releases",
        rule="A late cancellation does not release a lock that another node may have reported.",
        reference="B62",
        edits=(Edit(WAITERS, "self._unlock(request, token, left)", "self._unlock(request, 0, left)"),),
        hints=("tests.unit.server.test_lock_waiters",),
    ),
    Mutant(
        name="contended-lock-taken-for-free",
        rule="etcd's lock is granted at once only if it has no other contender.",
        reference="B62",
        edits=(Edit(ETCD_LOCKS, " and not _count_of(results[0])", ""),),
        hints=FREE_LOCK_TESTS,
    ),
    Mutant(
        name="old-grant-reported",
        rule="An entry that took long does not confirm its lock.",
        reference="B62",
        edits=(Edit(REPORTS, "age_seconds > MAX_GRANT_AGE_SECONDS or ", ""),),
        hints=HAND_OVER_TESTS,
    ),
    Mutant(
        name="grant-outlasts-its-lease",
        rule="The time that an entry took counts against the lease of its lock.",
        reference="B62",
        edits=(Edit(REPORTS, " + age_seconds * 1000", ""),),
        hints=HAND_OVER_TESTS,
    ),
    Mutant(
        name="revoked-lease-taken-for-new",
        rule="A lease may be missing only in a state before the grant.",
        reference="B62",
        edits=(Edit(REPORTS, "store.revision < revision and ", ""),),
        hints=FREE_LOCK_TESTS,
    ),
    Mutant(
        name="deposed-leader-confirms",
        rule="Only a node that has led since its entry hands a lock over without a round.",
        reference="B62",
        edits=(Edit(PROPOSALS, " and term == node.current_term and node.role is Role.LEADER", ""),),
        hints=HAND_OVER_TESTS,
    ),
    Mutant(
        name="grant-overtakes-rights",
        rule="A hand-over does not overtake the check of changed rights.",
        reference="B62",
        edits=(Edit(WAITERS, "request.accounts_version is not store.accounts.version", "False"),),
        hints=HAND_OVER_TESTS,
    ),
    Mutant(
        name="keepalive-of-a-revoked-lease",
        rule="A keepalive is not answered early if an earlier entry revokes its lease.",
        reference="our design",
        edits=(Edit(FORECAST, "self._ended.add(command[2])", "pass"),),
        hints=("tests.unit.kvstore.test_lease_forecast",),
    ),
    Mutant(
        name="keepalive-of-an-expired-lease",
        rule="A keepalive is not answered early if its lease expires before it.",
        reference="our design",
        edits=(Edit(FORECAST, "lease.deadline_ms) <= self._now_ms", "lease.deadline_ms) <= 0"),),
        hints=("tests.unit.kvstore.test_lease_forecast",),
    ),
    Mutant(
        name="delayed-keepalive-not-repeated",
        rule="A keepalive that waits for a long entry is repeated for its client.",
        reference="our design",
        edits=(Edit(KEEPALIVES, "        self._repeat(store, now)\n", ""),),
        hints=("tests.unit.server.test_long_entries",),
    ),
    Mutant(
        name="overtaken-keepalive-not-repeated",
        rule="The answer to a later keepalive does not end the repeats for an earlier one.",
        reference="our design",
        edits=(Edit(KEEPALIVES, "delayed.indexes[index] -= 1", "delayed.indexes.clear()"),),
        hints=("tests.unit.server.test_long_entries",),
    ),
    Mutant(
        name="time-runs-while-writes-wait",
        rule="Cluster time stands still while keepalives wait for a change of rights.",
        reference="our design",
        edits=(Edit(PROPOSALS, "self._cluster_clock.stand_still()", "pass"),),
        hints=("tests.unit.server.test_long_entries",),
    ),
)
