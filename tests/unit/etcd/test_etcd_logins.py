"""The token of a login through etcd's API lasts while it is used."""

from raftkv.errors import RaftKVError
from raftkv.etcd.etcd_calls import CallContext
from raftkv.kvstore import account_commands
from raftkv.kvstore.callers import Caller
from raftkv.kvstore.commands import OK, UNAUTHENTICATED
from tests import marks
from tests.support.served_cluster import PASSWORD, REMOTE, ServedClusterTestCase, bearer, cheap_hash
from tests.unit.etcd.etcd_model import BY_NAME
from tests.unit.etcd.simulated_etcd import ClientStream

TIER = marks.long

TTL = 8
KEY = {"key": "YXBwL2E="}  # app/a


class LoginTests(ServedClusterTestCase):
    """The user ``app`` has logged in at a follower."""

    def setUp(self) -> None:
        super().setUp()
        self.user("app")
        self.configure()
        self.secret = self.log_in()

    def configure(self, **settings):
        for node in self.nodes.values():
            node.configure(login_ttl_seconds=TTL, **settings)

    def log_in(self):
        return self.expect(200, "POST /v3/auth/authenticate", body={"name": "app", "password": PASSWORD})["token"]

    def works(self, call="range", **options):
        status = self.ask(f"POST /v3/kv/{call}", bearer(self.secret), body=KEY, **options).status
        self.assertIn(status, (200, 401))
        return status == 200

    def use(self, seconds, pause=1.0, call="range", **options):
        for _ in range(round(seconds / pause)):
            self.advance(pause)
            self.assertTrue(self.works(call, **options))

    def logins(self):
        tokens = self.leader.replica.state().accounts.tokens()
        return [token for token in tokens if token.is_login and token.expires_ms > self.cluster.wall_seconds() * 1000]

    def renew(self, token, seconds):
        """Send a renewal through the follower; the list gets its outcome."""
        outcomes, user = [], self.leader.replica.state().accounts.user("app")
        command = account_commands.renew_token(token, user, token.expires_ms + seconds * 1000)
        self.node.replica.write([command], outcomes.append, caller=Caller(token.user, token.id))
        return outcomes

    def test_lasts_while_used(self):
        """Reads on all nodes keep the token with about four entries in each TTL."""
        (before,), entries = self.logins(), self.leader.replica.counters()["proposed_entries"]
        for _ in range(3 * TTL):
            for node in self.nodes.values():
                self.use(1 / 3, 1 / 3, node=node)
        self.assertLessEqual(self.leader.replica.counters()["proposed_entries"] - entries, 3 * 4 + 1)
        (after,) = self.logins()
        self.assertEqual((after.id, after.etcd_login_ms), (before.id, before.etcd_login_ms))
        self.assertEqual(self.control("GET /v1/audit")["entries"][-1]["action"], "add_token")

    def test_ends_after_last_use(self):
        """Rare uses suffice, and the token ends one TTL after the last one."""
        self.use(2, 2, "put")
        self.use(21, 7, "put")
        self.advance(TTL + 0.1)
        self.assertFalse(self.works())
        self.wait(lambda: not self.logins())

    def test_other_logins_end(self):
        """A login through /v1 keeps its end, on whichever API it is used."""
        self.secret = self.expect(200, "POST /v1/auth/login", body={"user": "app", "password": PASSWORD})["token"]
        self.use(TTL - 1)
        self.advance(1)
        self.assertFalse(self.works())

    def test_open_streams(self):
        """An idle stream of either kind is a use, until it is closed."""
        for name in ("Watch", "LeaseKeepAlive"):
            self.secret, stream = self.log_in(), ClientStream(name)
            context = CallContext(token=self.secret.encode(), peer=REMOTE)
            stream.requests = self.node.api.etcd.open(BY_NAME[name].path, context, stream)
            self.advance(2 * TTL)
            self.assertEqual((stream.ends, len(self.logins())), ([], 1))
            stream.requests.close()
            self.advance(TTL + 0.1)
            self.assertFalse(self.works())

    def test_watch_survives_renewals(self):
        """A renewal does not end the watches of the token."""
        stream = self.watch("GET /v1/watch?prefix=app/", "Accept: text/event-stream", bearer(self.secret))
        self.advance(2 * TTL)
        self.assertTrue(self.works("put"))
        self.wait(lambda: b"app/a" in stream.value())

    def test_restarts(self):
        """The token outlasts a crash of each node, the leader included."""
        for name in list(self.nodes):
            self.use(3)
            self.cluster.crash(name, power_loss=False)
            self.cluster.start(name)
            self.configure()
            self.wait_ready()
            self.node = self.nodes[name]
        self.use(TTL)

    def test_maximum_age(self):
        """``auth.etcdLoginMaxAge`` ends a token that is used, also if it is shorter than the TTL."""
        for age in (2 * TTL + 1, TTL // 2):
            self.configure(etcd_login_max_age_seconds=age)
            self.secret = self.log_in()
            self.use(age - 1)
            self.advance(1)
            self.assertFalse(self.works())

    def test_ended_by_changes(self):
        """Logout, a new password and disabling the user end a renewed token for good."""
        user = "PUT /v1/auth/users/app"
        for end in (
            lambda: self.expect(200, "POST /v1/auth/logout", bearer(self.secret)),
            lambda: [self.control(user, {"password_hash": each}) for each in ("", cheap_hash())],
            lambda: [self.control(user, {"disabled": each}) for each in (True, False)],
            lambda: [self.control(user, {"disabled": each}) for each in (True, None)],
        ):
            self.secret = self.log_in()
            self.use(TTL + 1)
            end()
            self.advance(1)
            self.assertFalse(self.works())

    def test_enabled_user_keeps_logins(self):
        """Setting an enabled user to enabled, as ``raftkv auth apply`` does, ends nothing."""
        self.control("PUT /v1/auth/users/app", {"disabled": False})
        self.use(1)

    def test_late_renewals(self):
        """A renewal that was delayed neither shortens a token, nor brings back one that has ended."""
        (token,) = self.logins()
        for seconds in (5, 2):
            outcomes = self.renew(token, seconds)
            self.wait(lambda outcomes=outcomes: outcomes)
            self.assertEqual((outcomes[0][0][0], self.logins()[0].expires_ms), (OK, token.expires_ms + 5000))
        self.begin("POST /v1/auth/logout", bearer(self.secret), node=self.leader)
        self.wait(lambda: self.leader.replica.counters()["pending_commands"])
        outcomes = self.renew(token, 20)
        self.wait(lambda: outcomes)
        self.assertEqual((outcomes[0][0][0], self.logins()), (UNAUTHENTICATED, []))

    def test_disabled_user(self):
        """The token of a disabled user is neither renewed nor half replaced."""
        (token,) = self.logins()
        self.control("PUT /v1/auth/users/app", {"disabled": True})
        outcomes = self.renew(token, 5)
        self.wait(lambda: outcomes)
        self.assertEqual((outcomes[0][0][0], self.logins()), (UNAUTHENTICATED, [token]))

    def test_exhausted_rate(self):
        """A user that has used up its rate keeps its token."""
        self.control("PUT /v1/auth/users/app", {"requests_per_second": 0.001})
        for _ in range(2 * TTL):
            self.assertIn(self.ask("POST /v3/kv/put", bearer(self.secret), body=KEY).status, (200, 429))
            self.advance(1)

    def test_renewals_share_entries(self):
        """Unlike revocations, renewals do not make the following writes wait."""
        for _ in range(5):
            self.log_in()
        entries = self.leader.replica.counters()["proposed_entries"]
        self.node = self.leader
        outcomes = [self.renew(token, 5) for token in self.logins()]
        self.wait(lambda: all(outcomes))
        self.assertFalse([each for (each,) in outcomes if isinstance(each, RaftKVError)])
        self.assertEqual(self.leader.replica.counters()["proposed_entries"], entries + 1)
