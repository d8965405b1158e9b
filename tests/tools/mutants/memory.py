"""Violations of the rules about memory: what leaves it, and what is read back from the disk."""

from tests.tools.mutants.mutant import Edit, Mutant

DELETE_MEMORY = "raftkv/server/memory/delete_memory.py"
DRIVER = "raftkv/server/driver.py"
LEADERSHIP = "raftkv/raft/leadership.py"
LOADING = "raftkv/persistence/log_index.py"
LOG = "raftkv/raft/log.py"
MONITOR = "raftkv/server/memory/memory_monitor.py"
NODE = "raftkv/raft/node.py"
PERSISTENT_LOG = "raftkv/persistence/segmented_log.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
READING = "raftkv/persistence/log_index.py"
RECOVERY = "raftkv/raft/state.py"
REPLICATION = "raftkv/raft/replication.py"
STATE = "raftkv/raft/state.py"
STATE_MACHINE = "raftkv/server/state/state_machine.py"

READBACK = ("tests.unit.raft.test_readback",)
READERS = ("tests.unit.persistence.test_log_index",)

DELETES = ("tests.unit.server.memory.test_delete_memory",)
DELETE_RULES = tuple(
    f"tests.unit.server.memory.test_{name}" for name in ("delete_admission", "delete_room", "due_leases")
)
FULL_NODE = ("tests.unit.ports.test_full_node",)

MUTANTS = (
    Mutant(
        name="range-beyond-the-account",
        rule="A range is shortened or refused if it exceeds the memory that is left.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/etcd/response_memory.py", "if size_bytes < limits.max_unread_bytes:", "if False:"),),
        hints=FULL_NODE,
    ),
    Mutant(
        name="unread-beyond-the-account",
        rule="Unread responses are dropped when the account shrinks.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(MONITOR, "        self.account.responses.make_room()\n", ""),),
        hints=FULL_NODE,
    ),
    Mutant(
        name="lags-for-its-readers",
        rule="The responses in the least account do not make a node lag.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(MONITOR, "resident_bytes - min(passing_bytes, least_bytes)", "resident_bytes"),),
        hints=("tests.unit.server.memory.test_memory_monitor",),
    ),
    Mutant(
        name="no-room-for-a-commit",
        rule="A node with an engine keeps memory free for the process of its next commit.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(MONITOR, "resident_bytes + self._job_bytes - held_bytes", "resident_bytes - held_bytes"),),
        hints=("tests.unit.server.memory.test_memory_monitor",),
    ),
    Mutant(
        name="delete-beyond-the-account",
        rule="With an engine, a delete whose keys do not fit into memory is refused.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(DELETE_MEMORY, "size_bytes <= room.most_bytes:", "size_bytes >= 0:"),),
        hints=DELETES,
    ),
    Mutant(
        name="pending-deletes-uncounted",
        rule="Deletes that are not applied yet count against the room.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(DELETE_MEMORY, "            self._admitted.size_bytes += size_bytes\n", ""),),
        hints=DELETES,
    ),
    Mutant(
        name="history-does-not-give-way",
        rule="Deleted records that would fill a voter are compacted early.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/state/leader_tasks.py", "if needed > store.compact_revision:", "if False:"),),
        hints=DELETES,
    ),
    Mutant(
        name="room-of-followers-ignored",
        rule="The voter with the least room counts.",
        reference="docs/decisions/full-memory.md",
        edits=(
            Edit(
                "raftkv/server/memory/delete_room.py", "                rooms.append(room)\n", "                pass\n"
            ),
        ),
        hints=DELETES,
    ),
    Mutant(
        name="lease-beyond-the-reserve",
        rule="A lease gets no more keys than a node can delete at once.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(DELETE_MEMORY, "if keys + count <= (limit", "if 0 <= (limit"),),
        hints=DELETES,
    ),
    Mutant(
        name="large-lease-does-not-wait",
        rule="A large lease ends only when the voters have room.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/state/leader_tasks.py", "deletes.admits_cleanup(large_bytes)", "True"),),
        hints=DELETES,
    ),
    Mutant(
        name="small-leases-wait",
        rule="Locks and small leases end while a large lease waits.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/state/leader_tasks.py", "is_unsure) and self._may_pass:", "is_unsure) and False:"),),
        hints=DELETES,
    ),
    Mutant(
        name="small-leases-always-pass",
        rule="A large lease gets its turn in a stream of small ones.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/state/leader_tasks.py", "self._passed,", "lambda result: self._expire(),"),),
        hints=DELETES,
    ),
    Mutant(
        name="commit-waits-forever",
        rule="A commit does not wait for a compaction that never comes.",
        reference="docs/decisions/full-memory.md",
        edits=(
            Edit(
                "raftkv/server/memory/memory_monitor.py",
                " and self._seconds() < self._commit_due_seconds + wait_seconds",
                "",
            ),
        ),
        hints=DELETES,
    ),
    Mutant(
        name="commits-before-compacting",
        rule="A full node begins no commit while its deleted records wait for a compaction.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/snapshots/snapshotter.py", " and not self.must_wait()", ""),),
        hints=DELETES,
    ),
    Mutant(
        name="postponed-commit-before-compacting",
        rule="A commit that a long delete has postponed also waits for the compaction.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/snapshots/snapshotter.py", "if may_wait and self.must_wait():", "if False:"),),
        hints=DELETES,
    ),
    Mutant(
        name="commits-before-trimming",
        rule="A full node returns the memory of compacted records before it begins a commit.",
        reference="docs/decisions/full-memory.md",
        edits=(
            Edit("raftkv/server/memory/memory_monitor.py", "self._next_trim = self._seconds()", "self._next_survey"),
        ),
        hints=DELETES,
    ),
    Mutant(
        name="large-overlay-takes-no-room",
        rule="Deleted records give way to an overlay beyond its limit.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/memory/memory_monitor.py", "alarm_bytes - passing_bytes", "alarm_bytes"),),
        hints=DELETES,
    ),
    Mutant(
        name="applies-before-freeing",
        rule="A full node applies nothing until its compacted records are freed.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/snapshots/engine_upkeep.py", "if self._must_free_first() and", "if False and"),),
        hints=DELETES,
    ),
    Mutant(
        name="renewed-lease-loses-keys",
        rule="Only a lease that has expired in the applied state is ended out of turn.",
        reference="docs/decisions/full-memory.md",
        edits=(
            Edit(
                "raftkv/server/memory/due_leases.py", "if leases.is_alive(lease, store.cluster_time_ms):", "if False:"
            ),
        ),
        hints=DELETES,
    ),
    Mutant(
        name="rewritten-key-ends-with-lease",
        rule="A key that a client has taken off an expired lease is not deleted with it.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/memory/due_leases.py", "transaction(unchanged,", "transaction([],"),),
        hints=DELETE_RULES,
    ),
    *(
        Mutant(
            name=f"largest-{figure}-room",
            rule="Each figure of the room is that of the voter with the least.",
            reference="docs/decisions/full-memory.md",
            edits=(Edit("raftkv/server/memory/delete_room.py", f"{figure}_bytes=min(", f"{figure}_bytes=max("),),
            hints=DELETE_RULES,
        )
        for figure in ("kept", "slack", "most", "lease", "lasting")
    ),
    Mutant(
        name="inherited-deletes-uncounted",
        rule="A new leader begins no bulk delete before it has applied those of its log.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(DELETE_MEMORY, "self._node.last_index if state.role is Role.LEADER else 0", "0"),),
        hints=DELETE_RULES,
    ),
    Mutant(
        name="last-delete-outranks-full-voter",
        rule="The last large delete gives way to a full member.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(DELETE_MEMORY, " or self._node.short_of_memory", ""),),
        hints=DELETE_RULES,
    ),
    Mutant(
        name="small-deletes-fill-the-leader",
        rule="Small deletes wait for the commit of a leader that is almost full.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(DELETE_MEMORY, "if own is not None and own.unfreed_bytes:", "if False:"),),
        hints=DELETE_RULES,
    ),
    Mutant(
        name="pages-outrank-writes",
        rule="The history for further pages gives way at the first alarm.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/state/leader_tasks.py", " or self._memory_alarms()", ""),),
        hints=DELETES,
    ),
    Mutant(
        name="small-records-beyond-the-account",
        rule="The results of a write count with the objects of their records.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/server/memory/result_memory.py", "room_bytes) + object_bytes", "room_bytes)"),),
        hints=("tests.unit.server.memory.test_result_memory",),
    ),
    Mutant(
        name="results-beyond-the-account",
        rule="Writes wait until their results fit into the account.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(PROPOSALS, "and self._results.delays(write, commands)):", "and False):"),),
        hints=FULL_NODE,
    ),
    Mutant(
        name="results-unbounded-with-much-memory",
        rule="Writes wait for the memory of their results on a large node too.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(PROPOSALS, "and self._results.delays(", "and self._account.is_short and self._results.delays("),),
        hints=("tests.unit.server.memory.test_result_memory",),
    ),
    Mutant(
        name="overtakes-waiting-results",
        rule="A write that waits for memory is not overtaken by later writes of its session.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(PROPOSALS, "(write.result_bytes or self._results.waiting_sessions)", "write.result_bytes"),),
        hints=("tests.unit.server.memory.test_result_memory",),
    ),
    Mutant(
        name="results-of-members-uncounted",
        rule="The results that a member has not read count in an account of any size.",
        reference="docs/decisions/full-memory.md",
        edits=(
            Edit(
                "raftkv/protocols/rpc_port/rpc_limits.py",
                "sum(self.member_bytes.values())",
                "sum(self.member_bytes.values()) * account.is_short",
            ),
        ),
        hints=("tests.unit.protocols.test_member_limits",),
    ),
    Mutant(
        name="keeps-unawaited-results",
        rule="A node keeps no records in results that no client awaits.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/kvstore/entry_execution.py", "self._is_awaited = is_awaited", "self._is_awaited = True"),),
        hints=("tests.unit.kvstore.test_sessions",),
    ),
    Mutant(
        name="connections-beyond-memory",
        rule="A node that is about to be exhausted accepts no further connections beside many others.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(MONITOR, "is_exhausted = bool(limit) and", "is_exhausted = False and"),),
        hints=("tests.unit.server.memory.test_memory_monitor",),
    ),
    Mutant(
        name="previous-values-beyond-the-account",
        rule="The events of a large revision get previous values only as far as the account has room.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit("raftkv/etcd/watch_service.py", "bisect_right(ends, left_bytes)", "len(ends)"),),
        hints=FULL_NODE,
    ),
    Mutant(
        name="refuses-for-the-application",
        rule="By default, an embedded node refuses nothing for lack of memory.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(MONITOR, "if is_default and gauge.includes_application:", "if False:"),),
        hints=("tests.unit.server.memory.test_memory_monitor",),
    ),
    Mutant(
        name="writes-beyond-memory-high",
        rule="Writes are refused when the use reaches memory.high.",
        reference="docs/decisions/full-memory.md",
        edits=(Edit(MONITOR, "min(self._full_bytes, self._high_bytes or limit)", "self._full_bytes"),),
        hints=("tests.unit.server.memory.test_memory_monitor",),
    ),
    Mutant(
        name="memory-freed-before-the-sync",
        rule="Only entries that are on the node's own disk are removed from memory.",
        reference="our design, B4",
        edits=(Edit(LOG, "min(index, self.stable_index) + 1 - self.cached_index", "index + 1 - self.cached_index"),),
        hints=READBACK,
    ),
    Mutant(
        name="memory-freed-before-commitment",
        rule="Uncommitted entries stay in memory, since their total size is limited.",
        reference="our design",
        edits=(Edit(NODE, "state.log.trim(state.commit_index,", "state.log.trim(state.log.last_index,"),),
        hints=READBACK,
    ),
    Mutant(
        name="memory-never-freed",
        rule="The size of the log in memory is limited.",
        reference="our design",
        edits=(Edit(NODE, "if state.log.exceeds_spare_cache:", "if False:"),),
        hints=READBACK,
    ),
    Mutant(
        name="entries-read-for-an-earlier-leadership",
        rule="Entries that were read for an earlier leadership are not sent.",
        reference="our design",
        edits=(Edit(REPLICATION, "or progress is None or progress.reading != wanted:", "or progress is None:"),),
        hints=READBACK,
    ),
    Mutant(
        name="two-questions-for-a-peer",
        rule="One portion at a time is read for each peer.",
        reference="our design",
        edits=(Edit(REPLICATION, "        if progress.reading is None:\n", "        if True:\n"),),
        hints=READBACK,
    ),
    Mutant(
        name="read-entries-not-compared",
        rule="Entries that are read from the disk must have the expected terms.",
        reference="B42",
        edits=(
            Edit(
                STATE,
                "            if (entry.index, entry.term) != (index, self.log.term_at(index)):\n",
                "            if False:\n",
            ),
        ),
        hints=READBACK,
    ),
    Mutant(
        name="compacted-while-read",
        rule="A peer gets a snapshot if its next entries are compacted before they are read.",
        reference="section 7",
        edits=(
            Edit(
                REPLICATION,
                "            self._offer_snapshot(wanted.peer, progress)\n            return\n",
                "            return\n",
            ),
        ),
        hints=READBACK,
    ),
    Mutant(
        name="missing-entry-passed-over",
        rule="A committed entry that the disk does not give back stops the node before it is applied.",
        reference="B51",
        edits=(
            Edit(
                STATE,
                "            if not entries:\n                raise",
                "            if False:\n                raise",
            ),
        ),
        hints=READBACK,
    ),
    Mutant(
        name="read-before-a-snapshot-applied-after-it",
        rule="Entries that were read for a state are not applied after a snapshot has replaced it.",
        reference="B47",
        edits=(
            Edit(
                STATE,
                "        if entries and entries[0].index != start:\n            entries = ()",
                "        if False:\n            entries = ()",
            ),
            Edit(STATE, "        if wanted.start == self.last_applied + 1:\n", "        if True:\n"),
        ),
        hints=READBACK,
    ),
    Mutant(
        name="read-back-before-a-snapshot-came",
        rule="Entries that were read for the state machine are discarded when a later snapshot arrives.",
        reference="our design, B39",
        edits=(Edit(STATE, "        if entries and entries[0].index != start:\n", "        if False:\n"),),
        hints=READBACK,
    ),
    Mutant(
        name="configurations-not-loaded",
        rule="After a start, all configurations in the log are known, even if not all entries are in memory.",
        reference="B21",
        edits=(Edit(RECOVERY, "[*(on_disk.configurations if on_disk is not None else ()), *entries]", "[*entries]"),),
        hints=READBACK,
    ),
    Mutant(
        name="replaced-entries-read",
        rule="Entries that a conflict has replaced are never read back.",
        reference="section 5.3",
        edits=(Edit(PERSISTENT_LOG, "        self._map.truncate_after(kept)\n", ""),),
        hints=READERS,
    ),
    Mutant(
        name="read-payload-not-checked",
        rule="The checksum of each entry that is read is verified.",
        reference="B41",
        edits=(Edit(READING, "if not payload_checks_out(data, record, payload):", "if False:"),),
        hints=READERS,
    ),
    Mutant(
        name="removed-while-read-is-an-error",
        rule="A segment that is removed before it is read is not a disk error.",
        reference="our design",
        edits=(Edit(READING, "if self._map.find(extent.first_index) is None:", "if False:"),),
        hints=READERS,
    ),
    Mutant(
        name="everything-loaded",
        rule="A start loads no more of the log than its bound.",
        reference="our design",
        edits=(Edit(LOADING, "while self._bytes > self._cache_bytes and", "while False and"),),
        hints=READERS,
    ),
    Mutant(
        name="applier-overrun",
        rule="While a snapshot is restored, later committed entries stay on disk.",
        reference="our design",
        edits=(
            Edit(
                DRIVER,
                "node.may_apply(not acknowledges_first and not self._applier.is_behind)",
                "node.may_apply(not acknowledges_first)",
            ),
        ),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="applier-never-caught-up",
        rule="After a restore, the postponed entries are applied.",
        reference="our design",
        edits=(Edit(STATE_MACHINE, "            self._caught_up()\n", "            pass\n"),),
        hints=("tests.unit.server.test_state_machine",),
    ),
    Mutant(
        name="failing-leader-does-not-resign",
        rule="A leader whose disk fails lets another node lead at once.",
        reference="B50",
        edits=(Edit(DRIVER, "            self._transport.send(words)\n", "            pass\n"),),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="words-of-a-broken-core",
        rule="A node that has broken an invariant sends no more messages.",
        reference="our design",
        edits=(
            Edit(DRIVER, "may_speak = isinstance(error, StorageError) and self.running", "may_speak = self.running"),
        ),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="lease-after-a-resignation",
        rule="A failing leader that has asked another node to lead no longer uses its lease.",
        reference="B10",
        edits=(Edit(LEADERSHIP, '        self._step_down("this process is ending")\n', ""),),
        hints=("tests.unit.raft.test_disk_stalls",),
    ),
)
