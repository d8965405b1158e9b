"""Violations of the rules for work that waits for a later turn of the reactor."""

from tests.tools.mutants.mutant import Edit, Mutant

SCHEDULER = "raftkv/transport/scheduler.py"
REACTOR = "raftkv/daemon/node_reactor.py"
READS = "raftkv/server/requests/read_barriers.py"


def _mutant(name: str, rule: str, edit: Edit, hint: str) -> Mutant:
    return Mutant(name=name, rule=rule, reference="our design", edits=(edit,), hints=(hint,))


MUTANTS = (
    _mutant(
        "response-overtakes-waiting-one",
        "While a step waits for a turn, later ones wait too.",
        Edit(SCHEDULER, "        self._steps_left = 0\n", ""),
        "tests.unit.transport.test_scheduler",
    ),
    _mutant(
        "members-wait-behind-clients",
        "The sockets of members are read in every turn.",
        Edit(REACTOR, "and place.lane is not None and must_wait", "and must_wait"),
        "tests.unit.daemon.test_node_reactor",
    ),
    _mutant(
        "paused-socket-is-read",
        "A socket that was paused while its event waited is not read.",
        Edit(REACTOR, "event & (wanted | ", "event & (_EPOLLIN | wanted | "),
        "tests.unit.daemon.test_node_reactor",
    ),
    _mutant(
        "postponed-read-of-replaced-state",
        "A read that has waited for a turn is served only from a readable state.",
        Edit(READS, "if error is None and not self._state_machine.is_readable:", "if False:"),
        "tests.unit.server.test_reads",
    ),
    _mutant(
        "postponed-read-outlasts-interruption",
        "A read that waits for a turn fails like other pending reads.",
        Edit(READS, "(read, error or reason()) for", "(read, error) for"),
        "tests.unit.server.test_reads",
    ),
    _mutant(
        "watch-outlasts-its-right-in-long-turn",
        "A watch that has lost its right gets no event while the report of its end waits.",
        Edit(
            "raftkv/access/guarded_requests.py",
            "        self.cancel()\n        self._receiver = receiver",
            "        pass",
        ),
        "tests.unit.access.test_revocation",
    ),
    _mutant(
        "event-precedes-check-of-rights",
        "A watch whose check waits for a turn is checked before its next event.",
        Edit("raftkv/access/guarded_requests.py", "if self._local.is_checking and not", "if False and not"),
        "tests.unit.access.test_revocation",
    ),
    _mutant(
        "check-of-changing-rights-is-trusted",
        "Watches are checked again if the accounts have changed during their checks.",
        Edit("raftkv/access/local_accounts.py", "None if self._is_round_due else basis", "basis"),
        "tests.unit.access.test_revocation",
    ),
    _mutant(
        "grant-precedes-check-of-rights",
        "A wait whose check waits for a turn is checked before it gets the lock.",
        Edit("raftkv/server/requests/lock_waiters.py", "refusal_of(store, request.caller, request.command)", "None"),
        "tests.unit.access.test_revocation",
    ),
    _mutant(
        "stop-precedes-cancellations",
        "A stopping node accepts commands until it has cancelled all waits for locks.",
        Edit("raftkv/server/replica.py", "lambda: not waiters.has_waiters", "lambda: True"),
        "tests.unit.access.test_revocation",
    ),
    _mutant(
        "output-precedes-check-of-certificate",
        "A connection whose check waits for a turn is checked before it gets data.",
        Edit(
            "raftkv/transport/tls_connection.py",
            'send."""\n        if self in self.unchecked:',
            'send."""\n        if False:',
        ),
        "tests.unit.transport.test_node_tls",
    ),
    _mutant(
        "grant-waits-after-its-check",
        "The grant of a lock is reported in the turn in which it is checked.",
        Edit(
            "raftkv/server/requests/lock_waiters.py",
            "if isinstance(outcome, RaftKVError) or outcome[0] != OK:",
            "if True:",
        ),
        "tests.unit.server.test_lock_waiters",
    ),
    _mutant(
        "burst-of-lease-holders-is-refused",
        "A burst is no overload, also on connections that renew leases.",
        Edit(SCHEDULER, "Lane.REQUESTS, Lane.RENEWALS, ", "Lane.REQUESTS, "),
        "tests.unit.transport.test_scheduler",
    ),
    _mutant(
        "calls-delay-late-keepalives",
        "While keepalives are late, few postponed calls begin.",
        Edit(SCHEDULER, "max_steps = POSTPONED_STEPS", "pass"),
        "tests.unit.transport.test_scheduler",
    ),
    _mutant(
        "postponed-calls-wait-for-ever",
        "A postponed call gives way only to reads that were already waiting.",
        Edit(SCHEDULER, "if renewals[0][0] < queue[0][0]:", "if True:"),
        "tests.unit.transport.test_scheduler",
    ),
    _mutant(
        "postponed-calls-take-half-of-the-time",
        "While keepalives are late, postponed calls get a small part of each turn.",
        Edit(SCHEDULER, "(ends - now) * POSTPONED_SHARE", "(ends - now)"),
        "tests.unit.transport.test_scheduler",
    ),
    _mutant(
        "call-inherits-a-place-in-the-queue",
        "A postponed call that has replaced another gives way too.",
        Edit("raftkv/web/http/grpc_connection.py", "if count > 1 and", "if False and"),
        "tests.unit.ports.test_overload",
    ),
    _mutant(
        "release-is-postponed",
        "A call that an overload does not refuse is not postponed either.",
        Edit("raftkv/web/http/grpc_call.py", "Lane.RENEWALS and not passes():", "Lane.RENEWALS:"),
        "tests.unit.ports.test_overload",
    ),
    _mutant(
        "lease-holders-get-only-refusals",
        "A wait in a strict order is no reason to refuse the single request of a connection.",
        Edit(SCHEDULER, "0 if lane is Lane.REQUESTS else SPARED_REQUESTS", "0"),
        "tests.unit.ports.test_overload",
    ),
    _mutant(
        "ended-call-is-called-back",
        "A callback that is discarded while it waits for its turn is not called.",
        Edit("raftkv/etcd/shared_poll.py", "        self._due.discard(callback)\n", ""),
        "tests.unit.etcd.test_shared_poll",
    ),
    _mutant(
        "every-namespace-holds-events",
        "Only a few namespaces wait for their turn with unsent events.",
        Edit("raftkv/server/watching/event_delivery.py", " and self._may_wait(lagging):", ":"),
        "tests.unit.server.watching.test_watch_hub",
    ),
    _mutant(
        "relayed-input-overtakes",
        "Input from a worker stays behind that of its connection which waits for a turn.",
        Edit("raftkv/daemon/workers/tunnels.py", 'b"".join(self._input)', 'b"".join(self._input[::-1])'),
        "tests.unit.ports.test_overload",
    ),
)
