"""Violations of the guarantees of the services around the core: responses, and reasons to stop a node."""

from tests.tools.mutants.mutant import Edit, Mutant

BOOTSTRAP = "raftkv/server/bootstrap.py"
DRIVER = "raftkv/server/driver.py"
FORWARDING = "raftkv/protocols/rpc_port/rpc_forwarder.py"
HELLO = "raftkv/protocols/handshake.py"
PEER_INCOMING = "raftkv/protocols/raft_port/peer_service.py"
PEER_OUTGOING = "raftkv/protocols/raft_port/peer_links.py"
PIPELINE = "raftkv/client/native/pipeline.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
READINESS = "raftkv/server/readiness.py"
REPLICA = "raftkv/server/replica.py"
RPC = "raftkv/protocols/rpc_port/rpc_connection.py"
RPC_CLIENT = "raftkv/protocols/rpc_port/rpc_client.py"

PROPOSAL_TESTS = ("tests.unit.server.test_proposals",)

MUTANTS = (
    Mutant(
        name="node-starts-beside-its-repair",
        rule="The services of a node start after those of its previous state have stopped.",
        reference="our design",
        edits=(Edit(BOOTSTRAP, "stopped.addCallback(lambda _: self._try(self.run_node))", "self._try(self.run_node)"),),
        hints=("tests.unit.server.test_ordered_services",),
    ),
    Mutant(
        name="node-starts-in-a-stopped-process",
        rule="A process that is stopping does not enter the next state of its start.",
        reference="our design",
        edits=(Edit(BOOTSTRAP, "if not self._services.running:", "if False:"),),
        hints=("tests.unit.server.test_ordered_services",),
    ),
    Mutant(
        name="acknowledged-when-proposed",
        rule="A write is answered once its entry has been applied, not when it is proposed.",
        reference="section 5.3, B4",
        edits=(
            Edit(
                PROPOSALS,
                "            self._proposed[entry.index] = _Proposed(entry.term, writes)\n",
                "            self._answer_each(writes, [(0, entry.index)] * len(commands))\n",
            ),
        ),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="result-of-another-term",
        rule="A write gets the results of the entry at its index only if the term is equal too.",
        reference="B65",
        edits=(Edit(PROPOSALS, "        if proposed.term != entry.term:\n", "        if False:\n"),),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="result-of-another-index",
        rule="The results of an entry are returned to the requests that proposed it.",
        reference="B65",
        edits=(
            Edit(
                PROPOSALS,
                "        proposed = self._proposed.pop(entry.index, None)\n        if proposed is None:\n",
                "        proposed = self._proposed.pop(entry.index + 1, None)\n        if proposed is None:\n",
            ),
        ),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="replaced-write-called-not-applied",
        rule="A write that a later leadership of the same node has replaced has an unknown outcome, since others "
        "may still commit it.",
        reference="B63, B65",
        edits=(
            Edit(
                PROPOSALS,
                'OutcomeUnknown("leadership was lost before the write was committed")',
                "ProposalDropped()",
            ),
        ),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="replaced-write-without-a-response",
        rule="A write that a later leadership of the same node has replaced gets a response.",
        reference="B65",
        edits=(Edit(PROPOSALS, "            self._forget_replaced(entry.index)\n", ""),),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="covered-write-called-not-applied",
        rule="A write that a snapshot covered has an unknown outcome.",
        reference="B63",
        edits=(
            Edit(
                PROPOSALS,
                'OutcomeUnknown("the entry was covered by a snapshot from another leader")',
                "ProposalDropped()",
            ),
        ),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="late-write-called-not-applied",
        rule="A write that was not committed in time has an unknown outcome.",
        reference="B63",
        edits=(Edit(PROPOSALS, 'RequestTimeout(message, "unknown")', 'RequestTimeout(message, "not_applied")'),),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="abandoned-write-called-not-applied",
        rule="A write in the log of a node that stops has an unknown outcome.",
        reference="B63",
        edits=(
            Edit(
                PROPOSALS,
                "OutcomeUnknown(unknown)",
                "ShuttingDown()",
            ),
        ),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="unknown-outcome-tried-again",
        rule="A write of unknown outcome is not retried by the node.",
        reference="B63",
        edits=(
            Edit(
                PROPOSALS,
                'if isinstance(outcome, NoLeader) and outcome.outcome == "not_applied":',
                "if isinstance(outcome, NoLeader | OutcomeUnknown):",
            ),
        ),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="forwarded-twice",
        rule="A write that was forwarded once is never forwarded again.",
        reference="B64",
        edits=(
            Edit(PROPOSALS, "        self._finish([s for s in writes if s.forwarded], not_leader)\n", ""),
            Edit(PROPOSALS, "own = [s for s in writes if not s.forwarded]", "own = writes"),
        ),
        hints=PROPOSAL_TESTS,
    ),
    Mutant(
        name="forwarding-not-marked",
        rule="A forwarded write is marked as such.",
        reference="B64",
        edits=(
            Edit(
                FORWARDING,
                "connection.write(commands, written, forwarded=True, callers=callers, term=term)",
                "connection.write(commands, written, forwarded=False)",
            ),
        ),
        hints=("tests.unit.protocols.test_rpc",),
    ),
    Mutant(
        name="mark-of-forwarding-ignored",
        rule="The leader's node hands on that a write was forwarded.",
        reference="B64",
        edits=(
            Edit(RPC, "        forwarded = flags == FORWARDED\n", "        forwarded = False\n        flags = 0\n"),
        ),
        hints=("tests.unit.protocols.test_rpc",),
    ),
    Mutant(
        name="part-applied-called-not-applied",
        rule="A write of which a part may have been applied has an unknown outcome.",
        reference="B63",
        edits=(Edit(FORWARDING, "        if len(errors) < len(self._answers):\n", "        if False:\n"),),
        hints=("tests.unit.protocols.test_rpc",),
    ),
    Mutant(
        name="invariant-violation-survived",
        rule="A node whose core has violated an invariant stops.",
        reference="our design",
        edits=(
            Edit(
                DRIVER,
                "            self.fail(error)\n        else:\n",
                '            self._log.debug("went on after {error}", error=error)\n        else:\n',
            ),
        ),
        hints=("tests.unit.server.test_driver", "tests.unit.server.test_replica"),
    ),
    Mutant(
        name="input-accepted-after-a-failure",
        rule="A failed node ignores all further input from the network and the disk.",
        reference="our design, B43",
        edits=(
            Edit(
                DRIVER,
                "        if not self.running or self.failure is not None:\n            return\n        try:",
                "        try:",
            ),
            Edit(
                DRIVER,
                "        if self.failure is not None:\n            return\n        try:\n            self.node.time_is"
                "(self._steady_seconds())\n            self.node.advance",
                "        try:\n            self.node.time_is(self._steady_seconds())\n            self.node.advance",
            ),
            Edit(DRIVER, " and self.running and self.failure is None:", " and self.running:"),
        ),
        hints=("tests.unit.server.test_driver", "tests.unit.server.test_replica"),
    ),
    Mutant(
        name="another-clusters-peer",
        rule="A node of another cluster is turned away.",
        reference="our design, B24",
        edits=(
            Edit(
                HELLO,
                "    if wanted != found and not any_cluster and not (is_client and not (wanted and found)):\n",
                "    if False:\n",
            ),
        ),
        hints=("tests.unit.protocols.test_peer",),
    ),
    Mutant(
        name="another-member-at-the-address",
        rule="Messages for a member are not delivered to another node at its address.",
        reference="our design, B24",
        edits=(Edit(PEER_OUTGOING, "        if hello.identity.node_id != self._link.peer:\n", "        if False:\n"),),
        hints=("tests.unit.protocols.test_peer",),
    ),
    Mutant(
        name="snapshot-message-without-its-file",
        rule="An InstallSnapshot without its file is refused, since the core would discard its log.",
        reference="section 7, B46",
        edits=(Edit(PEER_INCOMING, "    if type(decoded) is InstallSnapshot:\n", "    if False:\n"),),
        hints=("tests.unit.protocols.test_peer",),
    ),
    Mutant(
        name="ready-by-its-own-account",
        rule="A node is ready when it has applied the leader's commit index, not its own.",
        reference="B32",
        edits=(Edit(REPLICA, "if not self._parts.catch_up_check.is_done:", "if False:"),),
        hints=("tests.unit.server.test_readiness",),
    ),
    Mutant(
        name="ready-although-behind",
        rule="A node that stays behind its leader is not ready.",
        reference="our design",
        edits=(Edit(READINESS, "is_behind = applied < self._leader_index", "is_behind = False"),),
        hints=("tests.unit.server.test_readiness",),
    ),
    Mutant(
        name="ready-for-an-earlier-leader",
        rule="When there is a new leader, a node asks it for its commit index.",
        reference="our design",
        edits=(Edit(READINESS, "state.leader, 0\n            self.is_done = False\n", "state.leader, 0\n"),),
        hints=("tests.unit.server.test_readiness",),
    ),
    Mutant(
        name="full-disk-refuses-all-writes",
        rule="Writes that need no space are accepted, even beside others that are refused.",
        reference="B50",
        edits=(Edit("raftkv/access/caller_access.py", " and may_concern_one(outcome)", " and False"),),
        hints=("tests.unit.protocols.test_rpc",),
    ),
    Mutant(
        name="shared-request-refused-for-all",
        rule="A write is never refused for another's fault, though a client sends them together.",
        reference="our design",
        edits=(Edit(PIPELINE, "        elif len(requests) > 1 and may_concern_one(answer)", "        elif False"),),
        hints=("tests.unit.client.test_batch",),
    ),
    Mutant(
        name="shared-request-lost-with-its-connection",
        rule="A request that was not sent before its connection broke is sent over the next one.",
        reference="our design",
        edits=(
            Edit(
                RPC_CLIENT,
                "        super().connectionLost(reason)\n        self._make_last_requests()\n",
                "        super().connectionLost(reason)\n",
            ),
        ),
        hints=("tests.unit.client.test_batch", "tests.unit.protocols.test_rpc"),
    ),
    Mutant(
        name="last-log-line-lost",
        rule="The pending lines of the log are written before the exit after a fatal error.",
        reference="our design",
        edits=(Edit("raftkv/daemon/node_process.py", "        self._log_writer.finish()\n", ""),),
        hints=("tests.unit.daemon.test_node_process",),
    ),
    Mutant(
        name="unread-log-fills-the-memory",
        rule="The lines that wait for a blocked log are bounded.",
        reference="our design",
        edits=(Edit("raftkv/monitoring/line_backlog.py", "        self._size_bytes += size_bytes\n", ""),),
        hints=("tests.unit.daemon.test_log_writer",),
    ),
    Mutant(
        name="audit-file-holds-up-a-stop",
        rule="A stop waits only briefly for the audit file.",
        reference="our design",
        edits=(Edit("raftkv/access/access_journal.py", "_FINISH_SECONDS, clock,", "3600, clock,"),),
        hints=("tests.unit.access.test_access_journal",),
    ),
    Mutant(
        name="encrypted-node-logs-keys",
        rule="An encrypted node logs no names of keys.",
        reference="our design",
        edits=(Edit("raftkv/monitoring/hidden_keys.py", "if self._is_encrypted():", "if False:"),),
        hints=("tests.unit.monitoring.test_hidden_keys",),
    ),
)
