"""Violations of the rules that all ports share: for batches, rates, routes and large input."""

from tests.tools.mutants.mutant import Edit, Mutant

ACCESS = "raftkv/access/caller_access.py"
CALL_BATCHES = "raftkv/etcd/call_batches.py"
DOCUMENTS = "raftkv/web/json_documents.py"
KEY_BATCHES = "raftkv/daemon/workers/key_batches.py"
PLAIN_KEYS = "raftkv/web/plain_keys.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
RPC = "raftkv/protocols/rpc_port/rpc_connection.py"
RULES = "tests.unit.ports.test_request_rules"
JSON_LIMITS = "tests.unit.web.test_json_documents"
INPUT = "tests.unit.ports.test_large_input"


def _mutant(name: str, rule: str, edit: Edit, hint: str) -> Mutant:
    return Mutant(name=name, rule=rule, reference="our design", edits=(edit,), hints=(hint,))


MUTANTS = (
    _mutant(
        "overload-splits-batches",
        "Writes that a general overload has refused are not repeated.",
        Edit(ACCESS, " and may_concern_one(outcome):", ":"),
        RULES,
    ),
    _mutant(
        "overload-splits-forwarded-batches",
        "A follower does not repeat them either.",
        Edit(PROPOSALS, "len(writes) > 1 and may_concern_one(outcome)", "len(writes) > 1"),
        RULES,
    ),
    _mutant(
        "unknown-outcome-repeated",
        "A batch that may have been applied is not repeated in parts.",
        Edit("raftkv/errors.py", 'if error.outcome != "not_applied":', "if False:"),
        RULES,
    ),
    _mutant(
        "large-write-as-general-overload",
        "A write that exceeds the limit of pending bytes by itself does not fail those beside it.",
        Edit(PROPOSALS, "LimitReached if weight_bytes > limits.max_pending_bytes else Overloaded", "Overloaded"),
        RULES,
    ),
    _mutant(
        "split-batch-counted-twice",
        "A write that is repeated alone counts once against a rate.",
        Edit(PROPOSALS, "self._authorization.uncount(write)  #", "pass  #"),
        RULES,
    ),
    _mutant(
        "plain-puts-refused-for-all",
        "Each of the puts that HTTP connections combine has its own outcome.",
        Edit(
            "raftkv/web/combined_puts.py",
            "write_each(puts, [command for _, command in puts], self._done)",
            "write([command for _, command in puts], partial(self._done, puts))",
        ),
        RULES,
    ),
    _mutant(
        "plain-put-without-session",
        "A put in a session is applied once, also on the short path.",
        Edit(PLAIN_KEYS, "in_session(*session, command) if session else command", "command"),
        "tests.unit.web.test_plain_keys",
    ),
    _mutant(
        "worker-batch-refused-for-all",
        "Each write of a worker's batch has its own outcome.",
        Edit(
            KEY_BATCHES,
            "write_each([*commands], [*commands.values()], partial(self._written, commands))",
            "write([*commands.values()], partial(self._written, commands, [*commands]))",
        ),
        RULES,
    ),
    _mutant(
        "worker-reads-without-rate",
        "Each read of a worker's batch counts against the rate.",
        Edit(KEY_BATCHES, "read_each([*keys], consistency, readable,", "read(consistency, partial(readable, [*keys]),"),
        RULES,
    ),
    _mutant(
        "etcd-batch-refused-for-all",
        "Each put of a batch of etcd's calls has its own outcome.",
        Edit(
            CALL_BATCHES,
            "write_each(batch.calls, writes, partial(self._respond, batch, access, handler))",
            "write(writes, partial(self._respond, batch, access, handler, batch.calls))",
        ),
        RULES,
    ),
    _mutant(
        "etcd-batch-without-size-check",
        "A put in a batch of etcd's calls has the same limit as a single one.",
        Edit(CALL_BATCHES, "checked_value(value, limits)", "value"),
        RULES,
    ),
    _mutant(
        "etcd-read-without-rate",
        "A call of etcd's API that reads counts against the rate.",
        Edit("raftkv/etcd/etcd_calls.py", "partial(self.store.read, ", "partial(self.store.barrier, "),
        RULES,
    ),
    _mutant(
        "watch-without-rate",
        "The beginning of a watch counts against the rate.",
        Edit(ACCESS, "self._rate_refusal if is_request else None", "None"),
        RULES,
    ),
    _mutant(
        "scans-unchecked",
        "A transaction that would visit too many keys is refused on every port.",
        Edit(ACCESS, "filter(scans_of, commands)", "()"),
        RULES,
    ),
    _mutant(
        "keepalives-in-any-group",
        "The RPC port keeps keepalives apart from other writes.",
        Edit(RPC, "_RENEWING if only_renews(commands) else ", "0 if only_renews(commands) else "),
        RULES,
    ),
    _mutant(
        "worker-serves-removed-route",
        "A worker serves only the routes of the node's Klein application.",
        Edit(KEY_BATCHES, " and kind.route in api.app.direct_endpoints", ""),
        "tests.unit.web.test_klein",
    ),
    _mutant(
        "deep-request-is-accepted",
        "A request's JSON has at most 1,024 levels.",
        Edit(DOCUMENTS, "if len(body) > 2 * MAX_NESTING and _is_too_deep(document):", "if False:"),
        JSON_LIMITS,
    ),
    _mutant(
        "huge-integer-reaches-a-route",
        "A route gets no integer beyond 64 bits.",
        Edit(DOCUMENTS, "return number if -(2**63) <= number < 2**64 else float(number)", "return number"),
        JSON_LIMITS,
    ),
    _mutant(
        "brackets-not-counted",
        "The JSON gateway bounds the structure of a body before it parses it.",
        Edit("raftkv/web/etcd_gateway.py", "if len(body) > max_values:", "if False:"),
        INPUT,
    ),
    _mutant(
        "etcd-parses-before-admission",
        "A large request of etcd's API is parsed only for an admitted sender.",
        Edit(
            "raftkv/etcd/etcd_api.py",
            "await self._admit(call, method, right)\n        call.store.count_requests(-1)",
            "pass",
        ),
        INPUT,
    ),
    _mutant(
        "rpc-unpacks-before-login",
        "The RPC port unpacks many objects only for an admitted client.",
        Edit(RPC, "object_bytes > _UNADMITTED_OBJECT_BYTES and", "False and"),
        INPUT,
    ),
)
