"""Accounts that change while leaders change, and whether the simulator notices a leader that does not wait."""

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.caller_rights import CallerRights
from raftkv.kvstore import lease_rights
from raftkv.kvstore.accounts import Accounts
from raftkv.server.requests.write_authorization import WriteAuthorization
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.simulation import run_seed

WRITES = ("account_changes", "writes_authorized", "writes_refused")
SHARES = ("writes_over_quota", "writes_over_share", "writes_over_limit", "writes_in_reserve")
RESERVES = ("writes_at_session_limit", "watches_in_reserve", "renewals_over_rate")
RATES = ("scans_over_limit", "bytes_over_rate")
TENANTS = ("tenant_responses", "tenant_events", "tenant_writes_over_quota", "tenant_calls_ended_by_moves")
LOGINS = ("token_renewals", "uses_of_renewed_tokens", "logouts")
LEASES = ("lease_requests_authorized", "lease_requests_refused", "renewals_with_keys_of_administrators")


class AccountSimulationTests(SynchronousTestCase):
    def test_b76_b77_b78(self) -> None:
        """Under faults and with lost disks, all nodes have the same accounts, and writes obey them (B76, B77, B78)."""
        outcomes = [run_seed(seed, features=["accounts"]) for seed in range(4)]
        self.assertEqual([outcome.details for outcome in outcomes if outcome.failure], [])
        for what in (*WRITES, *SHARES, *RESERVES, *RATES, *TENANTS, *LOGINS, *LEASES):
            self.assertGreater(sum(outcome.operations.get(what, 0) for outcome in outcomes), 5, what)
        self.assertTrue(any(outcome.faults.get("disks lost") for outcome in outcomes))

    @marks.planted_bug
    def test_tenant_on_old_follower(self) -> None:
        """If a call of etcd's API stays valid after its user was moved, it reaches the former namespace."""
        self.patch(Accounts, "has_moved", lambda accounts, caller: False)
        assert_caught(self, partial(run_seed, features=["accounts"]), "tenants mixed", start=2)

    @marks.planted_bug
    def test_leader_that_does_not_wait(self) -> None:
        """Without the wait for account changes, a write is committed after its right was revoked."""
        self.patch(WriteAuthorization, "changes_rights", lambda self, write: False)
        assert_caught(self, partial(run_seed, features=["accounts"]), "written without the right")

    @marks.planted_bug
    def test_leases_without_rights(self) -> None:
        """If owning a lease is enough, the log has a renewal or revocation without the right to a key."""
        self.patch(lease_rights, "_holdings_refusal", lambda *arguments: None)
        assert_caught(self, partial(run_seed, features=["accounts"]), "lease used without the right", start=1)

    @marks.planted_bug
    def test_reads_without_rights(self) -> None:
        """A node that serves ranges without checking the rights of a token is detected."""
        self.patch(CallerRights, "require_range", lambda rights, *arguments: rights.existing_namespace())
        assert_caught(self, partial(run_seed, features=["accounts", "ports"]), "read without the right", start=1)
