"""Violations of the rules that bound the memory of sessions."""

from tests.tools.mutants.mutant import Edit, Mutant

ROOM = "raftkv/server/memory/session_memory.py"
SESSIONS = "raftkv/kvstore/sessions.py"
TASKS = "raftkv/server/state/leader_tasks.py"

NODE_TESTS = ("tests.unit.server.memory.test_session_memory",)
STORE_TESTS = ("tests.unit.kvstore.test_sessions",)


def _mutant(name: str, rule: str, edit: Edit, hints: tuple[str, ...] = NODE_TESTS) -> Mutant:
    return Mutant(name=name, rule=rule, reference="docs/decisions/full-memory.md", edits=(edit,), hints=hints)


MUTANTS = (
    _mutant(
        "answers-without-a-bound",
        "The leader refuses writes whose answers would fill the memory.",
        Edit("raftkv/server/requests/proposals.py", "refusal := self._session_memory.refusal(write)", "False"),
    ),
    _mutant(
        "pending-answers-are-free",
        "The large answers of pending writes count before they are applied.",
        Edit(
            ROOM,
            "size_bytes = self._store().sessions.size_bytes + self._reserved_bytes",
            "size_bytes = self._store().sessions.size_bytes",
        ),
    ),
    _mutant(
        "answers-refused-with-plenty",
        "Sessions are refused only while memory is short.",
        Edit(ROOM, " and self._reserved_bytes >= self._left_bytes()", ""),
    ),
    _mutant(
        "large-answers-stop-small-ones",
        "Large answers do not count against small ones.",
        Edit(ROOM, "total_bytes - sessions.large_bytes <", "total_bytes <"),
    ),
    _mutant(
        "one-namespace-leaves-room-for-others",
        "Without other namespaces, small answers may use the room that would be kept for these.",
        Edit(ROOM, "_ALONE_SHARE if _is_alone(self._store()) else _SHARE", "_SHARE"),
    ),
    _mutant(
        "answers-of-one-stop-all",
        "A namespace can use its part of the bound, whatever the others keep.",
        Edit(ROOM, "return held_bytes < self._bound_bytes / store.accounts.namespace_count", "return False"),
    ),
    _mutant(
        "answers-grow-in-a-full-cluster",
        "Sessions hardly grow while the cluster is full.",
        Edit(ROOM, "if total_bytes >= self._full_at_bytes + self._growth_bytes:", "if False:"),
    ),
    _mutant(
        "repeat-refused-at-the-bound",
        "A repeat gets its answer even if no new one fits.",
        Edit(ROOM, "session.is_repeat(sequence):", "False:"),
    ),
    _mutant(
        "delete-refused-at-the-bound",
        "A write that frees memory is accepted even if no other answer fits.",
        Edit(ROOM, "target = _removed_by(store, inner)", "target = None"),
    ),
    _mutant(
        "one-key-frees-memory-often",
        "Of the pending deletes of one key, only one passes the bound.",
        Edit(ROOM, " and removers.setdefault(target, command) == command", ""),
    ),
    _mutant(
        "rewritten-keys-pass-the-bound",
        "While keys can be written again, deletes pass the bound only a little.",
        Edit(ROOM, "if not self._is_full and self._has_outgrown_deletes(store, namespace):", "if False:"),
    ),
    _mutant(
        "keepalive-refused-at-the-bound",
        "A keepalive is accepted even if its answer does not fit.",
        Edit(ROOM, "if innermost(command)[0] != KEEPALIVE:", "if True:"),
    ),
    _mutant(
        "failing-delete-passes-the-bound",
        "A delete whose condition fails frees nothing, so it does not pass the bound.",
        Edit(ROOM, " and store.records.mod_revision_against(key, expect) is None", ""),
    ),
    _mutant(
        "forgotten-answer-removes-its-number",
        "A write whose answer was forgotten is not applied again.",
        Edit(SESSIONS, "            count += 1\n", "            count += 1\n            del answers[sequence]\n"),
        STORE_TESTS,
    ),
    _mutant(
        "snapshot-lacks-forgotten-answers",
        "A snapshot has the answers that were forgotten after it began.",
        Edit(SESSIONS, "        self.touch(client_id, session.last_write_ms)\n", ""),
        STORE_TESTS,
    ),
    _mutant(
        "largest-namespace-keeps-its-answers",
        "Answers are forgotten in the namespace that has the most.",
        Edit(TASKS, "[holder for holder in holders if holder[1].group == largest]", "holders"),
    ),
    _mutant(
        "sessions-freed-at-any-level",
        "An entry of an earlier release leaves the sessions of a removed namespace.",
        Edit("raftkv/kvstore/entry_execution.py", "self._sessions if with_sessions else None", "self._sessions"),
    ),
)
