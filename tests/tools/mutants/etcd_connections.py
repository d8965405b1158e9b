"""Violations of the rules by which one gRPC connection carries a whole program, such as Kubernetes."""

from tests.tools.mutants.mutant import Edit, Mutant

CALL = "raftkv/web/http/grpc_call.py"
CONNECTION = "raftkv/web/http/grpc_connection.py"
MEMORY = "raftkv/etcd/response_memory.py"
RANGES = "raftkv/etcd/sorted_ranges.py"
SWAP = "raftkv/etcd/compare_and_swap.py"
LARGE_READS = "tests.unit.web.test_grpc_large_reads"
RANGE_STREAM = "tests.unit.etcd.test_range_stream"
LIMITS = "tests.unit.web.test_grpc_limits"


def _mutant(name: str, rule: str, edit: Edit, hint: str) -> Mutant:
    return Mutant(name=name, rule=rule, reference="our design", edits=(edit,), hints=(hint,))


MUTANTS = (
    _mutant(
        "swap-without-right-to-read",
        "A compare-and-swap needs the right to read its key, also in a batch.",
        Edit("raftkv/kvstore/authorization.py", "if caller.is_etcd and _has_compare(command)", "if False"),
        "tests.unit.etcd.test_etcd_rights",
    ),
    _mutant(
        "failed-swap-reads-at-once",
        "A compare-and-swap that has failed reads its key after a barrier.",
        Edit(SWAP, "await call.barrier()", "call.store.state()"),
        "tests.unit.etcd.test_call_batches",
    ),
    Mutant(
        name="failed-swap-reads-stale",
        rule="The read of a compare-and-swap that has failed is linearizable.",
        reference="our design",
        edits=(Edit(SWAP, "await call.barrier()", 'await call.barrier("stale")'),),
        hints=("tests.unit.etcd.test_call_batches",),
        survives_because="A stale read waits for the position that the leader has sent with the swap's result. So it "
        "sees the swap's own entry, and with it each write that was acknowledged before the call.",
    ),
    _mutant(
        "swap-fails-although-compare-holds",
        "A compare-and-swap fails only at a revision at which its compare is false.",
        Edit(SWAP, "return await kv_service.transact(call, request)", "pass"),
        "tests.unit.etcd.test_call_batches",
    ),
    _mutant(
        "held-ping-keeps-window-small",
        "The ping that measures the bandwidth is answered as soon as data waits.",
        Edit("raftkv/web/http2/http2_session.py", "if self._queued_bytes:", "if False:"),
        LIMITS,
    ),
    _mutant(
        "batched-reads-do-not-wait",
        "A read of one large value waits for memory, also in a batch.",
        Edit("raftkv/etcd/call_batches.py", "elif memory.has_room(size_bytes):", "elif True:"),
        LARGE_READS,
    ),
    _mutant(
        "follower-keeps-readers-to-itself",
        "The leader keeps the revision of a range that is read at a follower.",
        Edit("raftkv/server/state/reader_reports.py", "self._store().will_continue(revision)", "pass"),
        "tests.unit.server.test_reader_reports",
    ),
    _mutant(
        "steady-reader-is-cut-off",
        "A closed window does not end a RangeStream.",
        Edit("raftkv/web/http/grpc_connection.py", " if call.route != RANGE_STREAM]", "]"),
        "tests.unit.etcd.test_range_stream",
    ),
    _mutant(
        "reads-wait-for-stalled-clients",
        "A client that does not read delays large reads only for a while.",
        Edit(MEMORY, "self._are_clients_stalled(others_bytes, patience_seconds)", "False"),
        LARGE_READS,
    ),
    _mutant(
        "encoding-is-not-reserved",
        "The memory of a response stays reserved until it is encoded.",
        Edit(CALL, "outcome.size_bytes if isinstance(outcome, SizedResponse) else records", "0"),
        "tests.unit.web.test_grpc_connection",
    ),
    _mutant(
        "short-range-without-limit",
        "Only a range with a limit is shortened; its client expects pages.",
        Edit(RANGES, "return bool(self._limit) and self._selection", "return self._selection"),
        "tests.unit.etcd.test_large_values",
    ),
    _mutant(
        "remembered-count-without-check",
        "A remembered count is used only with the read of a page, which checks rights and compaction.",
        Edit(RANGES, "0 if found.is_count_only else", "0 if False else"),
        "tests.unit.etcd.test_etcd_services",
    ),
    _mutant(
        "unread-stream-ends-connection",
        "An unread stream does not end the other calls of its connection.",
        Edit(CONNECTION, "not (self.is_choked or self.session.is_blocked)", "False"),
        LIMITS,
    ),
    _mutant(
        "deadline-excuses-any-reset",
        "Immediate resets are a flood even if the calls have deadlines.",
        Edit(CALL, "return _DEADLINE_RESET_COST if", "return 0 if"),
        LIMITS,
    ),
    _mutant(
        "stream-outruns-its-reader",
        "A stream of a range reads the next part only when its client has taken the previous ones.",
        Edit(RANGES, "await stream.until(lambda: stream.is_writable)", "pass"),
        RANGE_STREAM,
    ),
    _mutant(
        "stream-with-empty-part",
        "Only the last part of a range can be empty.",
        Edit(RANGES, 'if part["records"]:', "if True:"),
        RANGE_STREAM,
    ),
    _mutant(
        "read-continues-in-new-namespace",
        "A long read fails if its namespace is removed, even if another one gets its name.",
        Edit(RANGES, "if self._namespace is not None and", "if False and"),
        RANGE_STREAM,
    ),
    _mutant(
        "simultaneous-compactions-succeed",
        "Only the first Compact of a revision succeeds.",
        Edit("raftkv/etcd/kv_service.py", "call.member.random.randbytes(", "bytes("),
        "tests.unit.etcd.test_client_compaction",
    ),
    _mutant(
        "one-compaction-is-regular",
        "A single Compact does not lift the limits of the history.",
        Edit("raftkv/etcd/client_compaction.py", "store, _REPEATED_CALL, now_ms", "store, _ANY_CALL, now_ms"),
        "tests.unit.etcd.test_client_compaction",
    ),
)
