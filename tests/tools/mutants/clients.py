"""Violations of the guarantees of the Python clients."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

CACHE_PROGRAM = "raftkv/client/recipes/cache_program.py"
LEAD_PROGRAM = "raftkv/client/recipes/lead_program.py"
LEADER_CHECKS = "raftkv/client/sending/leader_checks.py"
LOCK_PROGRAM = "raftkv/client/recipes/lock_program.py"
PERIODIC_PROGRAM = "raftkv/client/recipes/periodic_program.py"
PYTEST_PLUGIN = "raftkv/testing/pytest_plugin.py"
RECOVERY = "raftkv/client/recipes/recovery.py"
RETRY = "raftkv/client/routing/retry.py"
SETTINGS_PROGRAM = "raftkv/client/recipes/settings_program.py"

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
        edits=(
            Edit("raftkv/client/routing/session.py", "self._window = window", "self._window = window; self._draw_id()"),
        ),
        hints=("tests.unit.client.test_continued_sessions",),
    ),
    Mutant(
        name="idle-session-skips-nothing",
        rule="Copies of a process whose client was idle use different sequence numbers.",
        reference="our design",
        edits=(
            Edit("raftkv/client/routing/session.py", "elif abs(now - self._used_at) >= _IDLE_SECONDS:", "elif False:"),
        ),
        hints=("tests.unit.client.test_memory_images",),
    ),
    Mutant(
        name="doubtful-write-changes-id",
        rule="A write that may have been applied is not repeated with another client ID.",
        reference="our design",
        edits=(Edit(RETRY, "not has_changed and not self._maybe_received", "not has_changed"),),
        hints=("tests.unit.client.test_memory_images",),
    ),
    Mutant(
        name="first-write-without-comparison",
        rule="A cluster of one gets no write before the client has compared its addresses.",
        reference="our design",
        edits=(Edit(RETRY, "return address not in self.comparison.checked", "return False"),),
        hints=("tests.unit.client.test_named_cluster",),
    ),
    Mutant(
        name="client-moves-to-rival",
        rule="A client does not move to the other cluster at its addresses when its own fails.",
        reference="our design",
        edits=(
            Edit("raftkv/client/routing/history_comparison.py", "if own == self._own and address in given", "if False"),
        ),
        hints=("tests.unit.client.test_named_cluster",),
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
        name="no-copy-counts-as-empty",
        rule="Without a copy or a fallback, reads fail.",
        reference="our design",
        edits=(Edit(CACHE_PROGRAM, '{reason}" if self._fallback is None else ""', '{reason}" if False else ""'),),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="refused-copy-serves",
        rule="Reads fail after a minute of refusals.",
        reference="our design",
        edits=(Edit(CACHE_PROGRAM, "min(self.refused_since, now)", "now"),),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="outage-counts-as-refusal",
        rule="A copy serves through an outage.",
        reference="our design",
        edits=(Edit(CACHE_PROGRAM, "may_expire and is_refusal(error)", "may_expire"),),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="child-forgets-refusals",
        rule="A child does not serve the copy that its parent may not.",
        reference="our design",
        edits=(Edit(CACHE_PROGRAM, "inherited.refused_since, inherited.problem", 'math.inf, ""'),),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="settings-take-stale-copy",
        rule="Settings take a node's stale copy only with a fallback.",
        reference="our design",
        edits=(Edit(SETTINGS_PROGRAM, "_takes_stale_copy = fallback is not None", "_takes_stale_copy = True"),),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="typo-gives-default",
        rule="A stored key without a valid value does not give its field's default.",
        reference="our design",
        edits=(Edit(SETTINGS_PROGRAM, "self._completed(state) if state.lacking else ", ""),),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="new-worker-splits-transaction",
        rule="A new worker ignores all changes of a transaction with an invalid value.",
        reference="our design",
        edits=(
            Edit(
                SETTINGS_PROGRAM, "*reversed(undone)]", "*({k: r} for each in undone[::-1] for k, r in each.items())]"
            ),
        ),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="second-typo-splits-transaction",
        rule="A refused transaction also waits for a later write of its invalid key.",
        reference="our design",
        edits=(
            Edit(
                SETTINGS_PROGRAM,
                "        reasons: dict[str, str] = {}\n",
                "        pending = {k: w if k in new else w._replace(together=w.together - set(new))"
                " for k, w in pending.items()}\n        reasons = {}\n",
            ),
        ),
        hints=("tests.unit.client.test_settings",),
    ),
    Mutant(
        name="new-worker-takes-refused-delete",
        rule="A new worker undoes the deletes of a refused transaction.",
        reference="our design",
        edits=(Edit(SETTINGS_PROGRAM, "missing := before.keys() - valid.keys()", "missing := set()"),),
        hints=("tests.unit.client.test_settings",),
    ),
    Mutant(
        name="old-value-corrects-typo",
        rule="A worker that loads again takes no value from the history that is older than its own.",
        reference="our design",
        edits=(Edit(SETTINGS_PROGRAM, "write.revision > seen_revision", "True"),),
        hints=("tests.unit.client.test_settings",),
    ),
    Mutant(
        name="typo-ignores-history",
        rule="A new worker takes the last valid value from the history.",
        reference="our design",
        edits=(Edit(SETTINGS_PROGRAM, "return [valid, *reversed(undone)]", "return [records]"),),
        hints=("tests.unit.client.test_stored_values",),
    ),
    Mutant(
        name="uwsgi-forks-a-thread",
        rule="The blocking client does not run before uWSGI forks without hooks.",
        reference="our design",
        edits=(Edit("raftkv/client/sync/runtime.py", "if self._has_uwsgi:", "if False:"),),
        hints=("tests.unit.client.test_uwsgi",),
    ),
    Mutant(
        name="fixture-sends-to-real-cluster",
        rule="A test with a fixture sends nothing to the environment's addresses.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/testing/pytest_requests.py",
                "if not self._real.isdisjoint(",
                "if False and not self._real.isdisjoint(",
            ),
        ),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
    Mutant(
        name="settings-split-transaction",
        rule="A running worker takes all values of a transaction or none.",
        reference="our design",
        edits=(Edit(SETTINGS_PROGRAM, "map(sorted, needed.values())", "([key] for key in keys)"),),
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
        edits=(Edit("raftkv/client/sending/http_call.py", "self.route.unanswered_since.pop(address, None)", "pass"),),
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
        edits=(Edit("raftkv/client/sending/call_runner.py", "if wait or call.is_repeatable:", "if True:"),),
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
        edits=(Edit(LEAD_PROGRAM, "(*leaves(error), error.__context__)", "leaves(error)"),),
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
        edits=(Edit("raftkv/client/recipes/cache_program.py", "max(0.0, now - self.read_at)", "0.0"),),
        hints=("tests.unit.client.test_recovery",),
    ),
    Mutant(
        name="update-drops-lease",
        rule="An update keeps the lease of its key.",
        reference="our design",
        edits=(Edit("raftkv/client/api/key_calls.py", "lease=old.lease or None", "lease=None"),),
        hints=("tests.unit.client.test_update",),
    ),
    Mutant(
        name="semaphore-admits-one-more",
        rule="A waiter holds a slot only when fewer keys than the limit are older than its own.",
        reference="our design",
        edits=(Edit("raftkv/client/recipes/semaphore_program.py", "len(older) >= ", "len(older) > "),),
        hints=("tests.seeds.test_semaphore_simulation",),
    ),
    Mutant(
        name="semaphore-deletes-living-holder",
        rule="A key of a semaphore without a lease keeps its slot while its lock is held.",
        reference="our design",
        edits=(Edit("raftkv/client/recipes/semaphore_program.py", ")).is_held:", ")).waiting:"),),
        hints=("tests.unit.client.test_semaphores",),
    ),
    Mutant(
        name="semaphore-deletes-other-key",
        rule="A semaphore deletes only keys that have the name of a place in its queue.",
        reference="our design",
        edits=(Edit("raftkv/client/recipes/semaphore_program.py", " or semaphore_of(record.key) != self._name", ""),),
        hints=("tests.unit.client.test_semaphores",),
    ),
    Mutant(
        name="fixture-runs-after-the-application",
        rule="The fixture raftkv_env runs before another fixture can write a key or create a client.",
        reference="our design",
        edits=(Edit(PYTEST_PLUGIN, 'name != "raftkv_env"', "0"),),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
    Mutant(
        name="fixture-runs-without-its-option",
        rule="A run in which raftkv_session could not act has no tests.",
        reference="our design",
        edits=(Edit(PYTEST_PLUGIN, "and _REDIRECTION not in session.config.stash:", "and False:"),),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
    Mutant(
        name="fork-server-keeps-real-addresses",
        rule="A child of multiprocessing gets the variables of its moment.",
        reference="our design",
        edits=(Edit("raftkv/testing/fork_server.py", "if module is None:", "if True:"),),
        hints=("tests.unit.test_fork_server",),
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
        name="fixture-takes-node-for-mock",
        rule="A test's variables do not lead to a loopback port with another node.",
        reference="our design",
        edits=(
            Edit("raftkv/common/node_urls.py", "any(is_node(url, if_silent=is_command) for url in others)", "False"),
        ),
        hints=("tests.functional.test_pytest_fixtures",),
    ),
    Mutant(
        name="secret-in-plain-text",
        rule="With a secret, an address without a scheme means https, except on the loopback.",
        reference="our design",
        edits=(Edit("raftkv/common/node_urls.py", " or (has_secret and needs_tls(address))", ""),),
        hints=("tests.functional.test_secret_addresses",),
    ),
    Mutant(
        name="discovered-node-gets-plain-secret",
        rule="A client sends its secret to a discovered node of another machine only over TLS.",
        reference="our design",
        edits=(Edit("raftkv/client/sending/http_call.py", "source.with_secret() if credentials.has_secret else ", ""),),
        hints=("tests.functional.test_secret_addresses",),
    ),
)
