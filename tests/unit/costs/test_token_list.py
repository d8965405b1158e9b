"""A long list of tokens is made in several turns of the reactor."""

from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from raftkv.access import account_management
from raftkv.kvstore.account_commands import add_token
from tests.support.served_cluster import CONTROL
from tests.unit.costs.crowded_node import CrowdedNode


class TokenListTests(SynchronousTestCase):
    def test_many_tokens(self):
        """The list is complete, for an administrator and for an owner without rights."""
        case, events, made = CrowdedNode("memory"), [], Counter()
        case.with_users(1)
        secret = case.control("POST /v1/auth/tokens", {"user": "user0"})["token"]
        user = case.node.replica.state().accounts.user("user0").number
        case.write([add_token(number.to_bytes(32), user) for number in range(1099)])
        after_event, time_text = case.cluster.clock.after_event, account_management.time_text
        case.cluster.clock.after_event = lambda event: events.append(event) or after_event(event)
        self.patch(account_management, "time_text", lambda seconds: made.update([len(events)]) or time_text(seconds))
        for headers, options in (((), {"peer": CONTROL}), ([f"Authorization: Bearer {secret}"], {})):
            listed = case.expect(200, "GET /v1/auth/tokens?user=user0", *headers, **options)["tokens"]
            self.assertEqual(len({each["id"] for each in listed}), 1100)
        self.assertLessEqual(max(made.values()), 2 * 500)  # each token has two times
