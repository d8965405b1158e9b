"""The seeds reach what a node does when its memory is short."""

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import commands, digest
from raftkv.kvstore.sessions import Sessions
from raftkv.raft import follower
from raftkv.server.memory import due_leases
from raftkv.server.memory.delete_memory import DeleteMemory
from raftkv.server.requests.proposals import Proposals
from raftkv.transport.memory_account import SHORTAGE
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.simulation import run_seed


class EarlyCompactionTests(SynchronousTestCase):
    def test_under_faults(self) -> None:
        """Several leaders compact early between crashes and partitions, and all checks pass."""
        terms: set[int] = set()
        self.patch(DeleteMemory, "note_compaction", lambda deletes, revision: terms.add(deletes._node.current_term))
        outcome = run_seed(4, features=["deletes"])
        self.assertEqual(outcome.details, "")
        self.assertGreater(len(terms), 2)
        self.assertLessEqual({"crash_leader", "split"}, outcome.faults.keys())
        self.assertLessEqual({f"bulk_deletes_by_{way}" for way in ("range", "revoke", "expiry")}, {*outcome.operations})
        self.assertIn("rewritten_lease_keys", outcome.operations)


@marks.planted_bug
class BrokenRuleTests(SynchronousTestCase):
    def test_never_early(self) -> None:
        """A leader that keeps more deleted records than fit is detected."""
        self.patch(DeleteMemory, "due_compaction", lambda deletes: 0)
        assert_caught(self, partial(run_seed, features=["deletes"]), "deleted records than fit", start=3)

    def test_deletes_rewritten_key(self) -> None:
        """A leader that deletes the keys of a small lease without comparing them is detected."""
        self.patch(due_leases, "transaction", lambda compares, deletes: commands.transaction([], deletes))
        assert_caught(self, partial(run_seed, features=["deletes"]), "rewritten key deleted", start=8)

    def test_acknowledges_refused_entries(self) -> None:
        """A follower that acknowledges the entries for which it has no memory is detected."""
        honest = follower._within_memory

        def within_memory(state, message):
            entries = honest(state, message)
            if entries != message.entries:
                follower.acknowledge(state, message.sender, message.entries[-1].index)
            return entries

        self.patch(follower, "_within_memory", within_memory)
        assert_caught(self, partial(run_seed, features=["memory"]), "acknowledged before sync", start=1)

    def test_applies_refused_write(self) -> None:
        """A write that is proposed although the account has refused it is detected."""
        honest = Proposals.submit

        def submit(proposals, commands, done, **options):
            def answered(outcome):
                done(outcome)
                if SHORTAGE in str(outcome):
                    proposals._account.is_short = False  # until the next measurement
                    honest(proposals, commands, lambda outcome: None, **options)

            honest(proposals, commands, answered, **options)

        self.patch(Proposals, "submit", submit)
        assert_caught(self, partial(run_seed, features=["memory"]), "applied after all", start=27)

    def test_forgets_a_write(self) -> None:
        """A node that forgets the number of a write together with its answer is detected."""
        honest = Sessions.forget_answers

        def forget_answers(sessions, client_id, keep_bytes):
            count = honest(sessions, client_id, keep_bytes)
            if count:
                answers = sessions.get(client_id).answers
                sessions._add(sessions.get(client_id), -digest.answer_weight(min(answers), answers.pop(min(answers))))
            return count

        self.patch(Sessions, "forget_answers", forget_answers)
        assert_caught(self, partial(run_seed, features=["answers"]), "wrong result", start=3)
