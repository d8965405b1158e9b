"""Violations of the rules for incarnations: a lost disk counts for nothing, and its node is a new member."""

from tests.tools.mutants.mutant import Edit, Mutant

CHANGES = "raftkv/membership/member_changes.py"
FOUNDING = "raftkv/membership/founding.py"
PEER_OUTGOING = "raftkv/protocols/raft_port/peer_links.py"
PEER_SERVICE = "raftkv/protocols/raft_port/peer_service.py"
REMOVAL = "raftkv/membership/removal_watch.py"
REPLICATION = "raftkv/raft/replication.py"
SERVICE = "raftkv/membership/membership_service.py"
ORIGIN = "raftkv/server/node_identity.py"

FOUNDING_TESTS = ("tests.unit.membership.test_founding",)
MARK_TESTS = ("tests.unit.starts.test_data_mark",)
CLUSTER_TESTS = ("tests.unit.membership.test_cluster",)

MUTANTS = (
    Mutant(
        name="empty-majority-founds",
        rule="By default, a majority with empty disks founds no cluster while another node is down.",
        reference="B24",
        edits=(Edit("raftkv/config/node_config.py", "all_peers: bool = True", "all_peers: bool = False"),),
        hints=("tests.functional.test_replaced_disks",),
    ),
    Mutant(
        name="mixes-histories",
        rule="A node with a log refuses members that have founded the cluster again.",
        reference="B24",
        edits=(
            Edit("raftkv/membership/history_identity.py", "return self.history_id != peer.history_id", "return False"),
        ),
        hints=("tests.seeds.test_lost_majority",),
    ),
    Mutant(
        name="follows-stranger-of-another-history",
        rule="A node without an id refuses another history, also from a node that it has never met.",
        reference="B24",
        edits=(Edit("raftkv/membership/history_identity.py", "has_taken_name or (", "has_taken_name and ("),),
        hints=("tests.unit.membership.test_history_identity",),
    ),
    Mutant(
        name="wiped-voter-replaced-in-one-step",
        rule="While the name of a wiped voter counts for the old majority, it means the disk that is lost.",
        reference="section 6, B24",
        edits=(
            Edit(
                CHANGES,
                "        return without_vote(member.id, configuration)\n",
                "        members = {**configuration.members, member.id: member}\n"
                "        return replace(without_vote(member.id, configuration), members=members)\n",
            ),
        ),
        hints=("tests.unit.membership.test_member_changes",),
    ),
    Mutant(
        name="wiped-voter-stays-a-voter",
        rule="A wiped voter rejoins as a learner.",
        reference="B24",
        edits=(
            Edit(
                CHANGES,
                "    if member.id in configuration.voters:\n        return without_vote",
                "    if False:\n        return without_vote",
            ),
        ),
        hints=("tests.unit.membership.test_member_changes",),
    ),
    Mutant(
        name="name-of-a-live-member-taken",
        rule="A new node cannot replace a member that responds.",
        reference="B24",
        edits=(Edit(SERVICE, "            if silent_ticks >= patience_ticks:\n", "            if True:\n"),),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="founds-although-it-began",
        rule="A node does not create a new cluster if another one has already been in a term.",
        reference="B24",
        edits=(
            Edit(
                FOUNDING,
                "if standing.holds)",
                "if standing.holds and len(answers) + 1 == len(peers))",
            ),
        ),
        hints=FOUNDING_TESTS,
    ),
    Mutant(
        name="founder-that-never-voted-counts-as-empty",
        rule="A founder counts as empty only for those that it met, with the incarnation that they have now.",
        reference="B24",
        edits=(
            Edit(
                PEER_SERVICE,
                "return False if member is not None and member.incarnation == asker.incarnation else None",
                "return False if member is not None else None",
            ),
        ),
        hints=("tests.unit.protocols.test_peer",),
    ),
    Mutant(
        name="minority-founds",
        rule="A cluster is founded by a majority of nodes without data.",
        reference="B24",
        edits=(Edit(FOUNDING, "if missing and (patient or len(answers) + 1 < needed):", "if missing and patient:"),),
        hints=FOUNDING_TESTS,
    ),
    Mutant(
        name="marked-node-founds",
        rule="An empty node that has had data founds no cluster with its peers.",
        reference="our design",
        edits=(Edit(FOUNDING, "    if reason_to_abstain:", "    if False:"),),
        hints=MARK_TESTS,
    ),
    Mutant(
        name="marked-node-counts",
        rule="An empty node that has had data does not count for the founding of its peers.",
        reference="our design",
        edits=(Edit(FOUNDING, " or self._reason_to_abstain())", ")"),),
        hints=MARK_TESTS,
    ),
    Mutant(
        name="marked-node-promises",
        rule="An empty node that has had data founds no cluster by discovery.",
        reference="our design",
        edits=(
            Edit("raftkv/membership/discovered_founding.py", "if reason := self._reason_to_abstain():", "if False:"),
        ),
        hints=MARK_TESTS,
    ),
    Mutant(
        name="marked-node-founds-alone",
        rule="An empty node that has had data founds no cluster of one.",
        reference="our design",
        edits=(Edit(ORIGIN, "        refuse_marked(config)\n", ""),),
        hints=MARK_TESTS,
    ),
    Mutant(
        name="incarnations-of-founders-forgotten",
        rule="Initial members store the incarnations of the others before they count any votes.",
        reference="B24",
        edits=(Edit(FOUNDING, 'Member(id=name, incarnation=incarnations.get(name, ""),', "Member(id=name,"),),
        hints=FOUNDING_TESTS,
    ),
    Mutant(
        name="read-confirmed-by-a-lost-disk",
        rule="A response of a lost incarnation does not confirm a read.",
        reference="B24, B28",
        edits=(
            Edit(
                REPLICATION,
                "                fresh = self.peers[peer] = self._new_progress(is_heard=True)\n",
                "                fresh = self.peers[peer] = self._new_progress(is_heard=True)\n"
                "                fresh.read_round = progress.read_round\n",
            ),
        ),
        hints=("tests.unit.raft.test_joined",),
    ),
    Mutant(
        name="name-alone-is-enough-for-a-message",
        rule="A message for a member is not delivered to a node with another data directory.",
        reference="B24",
        edits=(Edit(PEER_OUTGOING, "        if not self._link.may_receive(hello.identity):\n", "        if False:\n"),),
        hints=("tests.unit.protocols.test_peer",),
    ),
    Mutant(
        name="replaced-node-believes-it-is-a-member",
        rule="A node is not a member if its name now belongs to another incarnation.",
        reference="B7, B24",
        edits=(
            Edit(
                REMOVAL,
                'return member is not None and member.incarnation in ("", self._identity.incarnation)',
                "return member is not None",
            ),
        ),
        hints=CLUSTER_TESTS,
    ),
    Mutant(
        name="other-peers-before-the-log-knows",
        rule="Until the log has the members, ``raft.peers`` must stay the same.",
        reference="B26",
        edits=(Edit(ORIGIN, "    if not knows and founders.keys() != config.peers.keys():", "    if False:"),),
        hints=("tests.unit.server.test_bootstrap",),
    ),
)
