"""Calls that are retried for longer than a login or a leadership lasts, on a virtual clock."""

from typing import Any

from twisted.internet.defer import Deferred

from raftkv import errors
from tests.unit.client.http_case import ClientTestCase

GRANT = {"name": "x", "token": 7, "lease": 8}


class LoginTests(ClientTestCase):
    """A client with a password, whose request for a lock has met the end of one login."""

    def setUp(self) -> None:
        super().setUp()
        self.call = self.make(user="ann", password="secret").lock("x", ttl=90, wait=5).acquire()
        self.treq.last.answer(200, {"token": "first"})
        self.replace_token("second")

    def replace_token(self, token: str) -> None:
        self.treq.last.refuse(401, "unauthenticated")
        self.assertNoResult(self.call)
        self.treq.last.answer(200, {"token": token})
        self.assertEqual(self.treq.last.headers["Authorization"], f"Bearer {token}")

    def test_next_login_ends(self) -> None:
        """The client logs in again if the next login ends while the request is retried for another reason."""
        for status, code in ((429, "overloaded"), (503, "no_leader")):
            self.treq.last.refuse(status, code)
            self.clock.advance(1)
            self.replace_token(f"after-{code}")
        self.treq.last.answer(200, GRANT)
        self.assertEqual(self.successResultOf(self.call).token, 7)

    def test_new_token_refused(self) -> None:
        """The call ends if the new token is refused at once."""
        self.treq.last.refuse(401, "unauthenticated")
        self.error_of(self.call, errors.Unauthenticated)


class LeadTests(ClientTestCase):
    """Elected work with the default time limits, whose write fails just before the leadership would end."""

    def lead_through_outage(self, seconds: int) -> Deferred[Any]:
        """Refuse each request after three seconds, as a node without a leader does; then accept the resignation."""
        leading = self.client.election("x").lead(lambda own: self.client.set("k", "v", lock=own), "me")
        self.treq.last.answer(200, GRANT)
        for _ in range(seconds // 3):
            self.clock.advance(3)
            for sent in [sent for sent in self.treq.sent if not sent.responding.called]:
                sent.refuse(503, "no_leader")
        (resignation,) = (sent for sent in self.treq.sent if sent.method == "DELETE" and not sent.responding.called)
        resignation.answer(200, {"released": True, "revision": 9})
        return leading

    def test_longer_than_the_lease(self) -> None:
        """The work starts again, although the cluster has kept the lease, whose time stood still."""
        self.assert_starts_again(self.lead_through_outage(12))

    def test_shorter_than_the_lease(self) -> None:
        """The work starts again after a pause, although the leadership was never in doubt."""
        leading = self.lead_through_outage(9)
        self.assert_starts_again(leading)

    def test_class_of_the_error_decides(self) -> None:
        """The client's errors of an outage start the work again, wherever they come from. Python's timeout ends it."""
        raised = [errors.RequestTimeout("late", "not_applied"), errors.Overloaded("busy"), TimeoutError()]

        def work(_: object) -> None:
            raise raised.pop(0)

        leading = self.client.election("x").lead(work, "me")
        for _ in range(3):
            self.treq.last.answer(200, GRANT)
            self.treq.last.answer(200, {"released": True, "revision": 9})
            self.clock.advance(2)
        self.failureResultOf(leading, TimeoutError)

    def assert_starts_again(self, leading: Deferred[Any]) -> None:
        self.clock.advance(1)
        self.assertNoResult(leading)
        self.treq.last.answer(200, {**GRANT, "token": 10})
        self.treq.last.answer(200, {"revision": 11})
        self.treq.last.answer(200, {"released": True, "revision": 12})
        self.assertEqual(self.successResultOf(leading).revision, 11)
