"""Violations of the guarantees of the Python clients."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

LEAD_PROGRAM = "raftkv/client/programs/lead_program.py"
LEADER_CHECKS = "raftkv/client/programs/leader_checks.py"
LOCK_PROGRAM = "raftkv/client/programs/lock_program.py"
PERIODIC_PROGRAM = "raftkv/client/programs/periodic_program.py"
PYTEST_PLUGIN = "raftkv/testing/pytest_plugin.py"
RECOVERY = "raftkv/client/programs/recovery.py"
RETRY = "raftkv/client/retry.py"
SETTINGS_PROGRAM = "raftkv/client/programs/settings_program.py"

MUTANTS = (
    Mutant(
        name="refusal-hides-lost-attempt",
        rule="A refusal before the log says nothing about an earlier attempt that was lost.",
        reference="our design",
        edits=(Edit(RETRY, "type(error) in _RECORDED_RESULTS and ", ""),),
        hints=("tests.unit.client.test_outcomes",),
    ),
    Mutant(
        name="id-drawn-before-first-write",
        rule="Copies of a process that has not written have different client IDs.",
        reference="our design",
        edits=(Edit("raftkv/client/session.py", "self._window = window", "self._window = window; self._draw_id()"),),
        hints=("tests.unit.client.test_continued_sessions",),
    ),
    Mutant(
        name="every-without-fence",
        rule="A former leader cannot store the end of a periodic job.",
        reference="our design",
        edits=(Edit(PERIODIC_PROGRAM, "checked_fence(lock.fence)", "None"),),
        hints=("tests.unit.client.test_every",),
    ),
    Mutant(
        name="every-counts-cancelled-run",
        rule="A periodic job that swallows its cancellation is repeated.",
        reference="our design",
        edits=(Edit(PERIODIC_PROGRAM, "(task.is_cancelled or error is not None)", "error is not None"),),
        hints=("tests.unit.client.test_every",),
    ),
    Mutant(
        name="settings-split-transaction",
        rule="A running worker takes all values of a transaction or none.",
        reference="our design",
        edits=(Edit(SETTINGS_PROGRAM, "for key in keys if pending[key].is_early]", "for key in keys]"),),
        hints=("tests.unit.client.test_settings",),
    ),
    Mutant(
        name="client-repeats-at-slow-leader",
        rule="An overdue call moves only for another leader.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "named.address in (known.address, attempt.address)", "False"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="client-moves-to-earlier-leader",
        rule="A leader of an earlier term moves no call.",
        reference="our design",
        edits=(Edit(RETRY, "term > self.named.term or", "term != self.named.term or"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="question-adopts-other-history",
        rule="An answer from another history moves no call.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, 'self._route.history not in ("", answer.headers.get("x-raft-history"))', "False"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="call-follows-other-history",
        rule="A call does not move because another call has reached another history.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "named.history != known.history", "False"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="client-asks-for-prompt-calls",
        rule="A call that is answered within a second causes no question.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "max(attempt.due, self._pauses.due)", "self._pauses.due"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="questions-keep-their-pace",
        rule="The pauses between a client's questions grow, also across its calls.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "self._cancel = idle.set\n", "self._cancel, self._named = idle.set, None\n"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="busy-node-is-asked-again",
        rule="A node that has not answered a question gets no further one.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "        self._skipped[address] = True\n", ""),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="crowd-asks-all-followers",
        rule="A client has unanswered questions at no more than half of the nodes.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "limit = len(candidates) // 2", "limit = len(candidates)"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="busy-client-asks",
        rule="A client whose own timer is late omits its question.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "left < -_PROMPT_SECONDS", "False"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="new-client-asks-with-tls",
        rule="A new client adds no handshakes to a crowd.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, 'not address.startswith("https:")', "True"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="cancellation-leaves-live-node",
        rule="Cancellations with a response between them move nothing.",
        reference="our design",
        edits=(Edit("raftkv/client/http_call.py", "self.route.unanswered_since.pop(address, None)", "pass"),),
        hints=("tests.unit.client.test_own_limits",),
    ),
    Mutant(
        name="new-client-leaves-live-follower",
        rule="A new client stays at a follower that waits for a slow leader.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "and not await self._ask(address, _PROMPT_SECONDS)", ""),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="new-client-leaves-paused-leader",
        rule="A new client stays at a paused leader that it knows under another name.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "and await self._ask(leader, _PROMPT_SECONDS)", ""),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="transaction-leaves-live-node",
        rule="A transaction stays at a node that follows the new leader.",
        reference="our design",
        edits=(Edit(LEADER_CHECKS, "await self._is_in_term(attempt.address, named.term)", "False"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="unrepeatable-call-moves",
        rule="A call that cannot be repeated waits for its node.",
        reference="our design",
        edits=(Edit("raftkv/client/programs/engine.py", "if wait or call.is_repeatable:", "if True:"),),
        hints=("tests.unit.client.test_leader_checks",),
    ),
    Mutant(
        name="client-gives-back-held-lock",
        rule="A cancelled request does not release a lock that the program holds with the same lease.",
        reference="our design",
        edits=(Edit(LOCK_PROGRAM, "if tenure.holders and not tenure.is_released:", "if False:"),),
        hints=("tests.unit.client.test_granting",),
    ),
    Mutant(
        name="client-accepts-released-token",
        rule="A client does not accept a token whose release may still arrive.",
        reference="our design",
        edits=(Edit(LOCK_PROGRAM, "        if tenure.is_released:\n", "        if False:\n"),),
        hints=("tests.unit.client.test_granting",),
    ),
    Mutant(
        name="lead-retries-wrong-credentials",
        rule="Wrong credentials fail at the start.",
        reference="our design",
        edits=(Edit(RECOVERY, "self.is_accepted or remedy is not Remedy.ACCESS", "True"),),
        hints=("tests.unit.client.test_recovery",),
    ),
    Mutant(
        name="outage-accepts-credentials",
        rule="Wrong credentials fail at the start, also after an outage.",
        reference="our design",
        edits=(Edit(RECOVERY, "self.is_accepted |= not is_outage", "self.is_accepted = True"),),
        hints=("tests.unit.client.test_recovery_rules",),
    ),
    Mutant(
        name="cleanup-hides-exit",
        rule="An exit ends lead, whatever the cleanup raises.",
        reference="our design",
        edits=(Edit(LEAD_PROGRAM, "(*_leaves(error), error.__context__)", "_leaves(error)"),),
        hints=("tests.unit.client.test_leading",),
    ),
    Mutant(
        name="lead-campaigns-beside-its-function",
        rule="After a loss, lead waits for its function without a limit.",
        reference="our design",
        edits=(Edit(LEAD_PROGRAM, "is_stopping and not runtime.waits_for_work", "not runtime.waits_for_work"),),
        hints=("tests.unit.client.test_elected_service",),
    ),
    Mutant(
        name="waiting-candidate-counts-as-starting",
        rule="A candidate that was queued outlasts the replacement of its token.",
        reference="our design",
        edits=(Edit(LOCK_PROGRAM, "math.inf if recovery.is_accepted else 0.0", "math.inf"),),
        hints=("tests.unit.client.test_recovery",),
    ),
    Mutant(
        name="provisional-copy-counts-as-current",
        rule="A cache is not current, and max_stale refuses reads, until a leader has filled it.",
        reference="our design",
        edits=(Edit("raftkv/client/programs/cache_program.py", "max(0.0, now - self.read_at)", "0.0"),),
        hints=("tests.unit.client.test_recovery",),
    ),
    Mutant(
        name="update-drops-lease",
        rule="An update keeps the lease of its key.",
        reference="our design",
        edits=(Edit("raftkv/client/key_calls.py", "lease=old.lease or None", "lease=None"),),
        hints=("tests.unit.client.test_update",),
    ),
    Mutant(
        name="semaphore-admits-one-more",
        rule="A waiter holds a slot only when fewer keys than the limit are older than its own.",
        reference="our design",
        edits=(Edit("raftkv/client/programs/semaphore_program.py", "len(older) >= ", "len(older) > "),),
        hints=("tests.seeds.test_semaphore_simulation",),
    ),
    Mutant(
        name="semaphore-deletes-living-holder",
        rule="A key of a semaphore without a lease keeps its slot while its lock is held.",
        reference="our design",
        edits=(Edit("raftkv/client/programs/semaphore_program.py", ")).is_held:", ")).waiting:"),),
        hints=("tests.unit.client.test_semaphores",),
    ),
    Mutant(
        name="semaphore-deletes-other-key",
        rule="A semaphore deletes only keys that have the name of a place in its queue.",
        reference="our design",
        edits=(Edit("raftkv/client/programs/semaphore_program.py", " or semaphore_of(record.key) != self._name", ""),),
        hints=("tests.unit.client.test_semaphores",),
    ),
    Mutant(
        name="fixture-runs-after-the-application",
        rule="The fixture raftkv_env sets the variables before another fixture can create a client.",
        reference="our design",
        edits=(Edit(PYTEST_PLUGIN, 'name != "raftkv_env"', "0"),),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
    Mutant(
        name="fixture-cleans-up-the-real-cluster",
        rule="A fixture that outlives a test with raftkv_env is cleaned up on a test node.",
        reference="our design",
        edits=(Edit("raftkv/testing/pytest_redirection.py", "if cleanup.has_begun:", "if True:"),),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
    Mutant(
        name="fixture-ignores-earlier-client",
        rule="A test with raftkv_env does not run beside a client that from_env() has made for the real cluster.",
        reference="our design",
        edits=(Edit("raftkv/testing/pytest_redirection.py", " or _open(ENGINES_FROM_ENV)", ""),),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
    Mutant(
        name="repeated-password-displaces-penalty",
        rule="A refused login that costs no hash does not move its entry in the table of failures.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/access/passwords.py",
                "failures.add(self._digest(attempt), self._seconds())",
                "self._count(False, attempt)",
            ),
        ),
        hints=("tests.unit.access.test_logins",),
    ),
    Mutant(
        name="fixture-ignores-imported-client",
        rule="A test with raftkv_env does not run beside a client that was created at import.",
        reference="our design",
        edits=(Edit("raftkv/testing/pytest_redirection.py", "self._imported or ", ""),),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
)
