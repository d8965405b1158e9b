"""Which tokens the leader removes: at the limit of a user, after their end, and while a clock is wrong."""

from dataclasses import replace
from itertools import count

from raftkv.config import NodeConfig
from raftkv.kvstore import account_changes
from raftkv.kvstore.account_commands import add_token
from raftkv.kvstore.commands import OK
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from tests import marks
from tests.support.served_cluster import PASSWORD, REMOTE, ServedClusterTestCase, bearer

TIER = marks.long

LIMIT = 100
HOUR = 3600


class TokenTestCase(ServedClusterTestCase):
    """:ivar ahead: by node, the error of its wall clock in seconds."""

    def setUp(self) -> None:
        self.ahead: dict[str, float] = {}
        self.numbers = count()
        self.patch(account_changes, "MAX_TOKENS", LIMIT)
        super().setUp()
        self.lasting = self.user("app")

    def _compose(self, config: NodeConfig, environment: Environment) -> Replica:
        def wall_seconds() -> float:
            return environment.wall_seconds() + self.ahead.get(config.node_id, 0)

        return super()._compose(config, replace(environment, wall_seconds=wall_seconds))

    def log_in(self) -> str:
        return bearer(
            self.expect(200, "POST /v3/auth/authenticate", body={"name": "app", "password": PASSWORD})["token"]
        )

    def token(self, ttl: float) -> str:
        return bearer(self.control("POST /v1/auth/tokens", {"user": "app", "ttl": ttl})["token"])

    def use(self, *logins: str) -> None:
        for login in logins:
            self.expect(200, "GET /v1/kv?prefix=app/", login)


class LimitTests(TokenTestCase):
    """Clients use their logins only at a follower."""

    def log_in_at_once(self, number: int) -> None:
        replica, outcomes = self.leader.replica, []
        user, end_ms = replica.state().accounts.user("app"), int(self.cluster.wall_seconds() + HOUR) * 1000
        for _ in range(number):
            command = add_token(b"%32d" % next(self.numbers), user.number, None, end_ms, "", user.password_version)
            replica.write([command], outcomes.append)
        self.wait(lambda: len(outcomes) == number)
        self.assertEqual(outcomes, [[(OK, False)]] * number)

    def test_unused_logins_end_first(self) -> None:
        """The logins of both APIs that were used outlast a burst of others, which all succeed."""
        own = self.expect(200, "POST /v1/auth/login", body={"user": "app", "password": PASSWORD})["token"]
        used, unused = (self.log_in(), bearer(own), self.lasting), self.log_in()
        self.use(*used)
        self.log_in_at_once(LIMIT + 20)
        self.use(*used)
        self.expect(401, "GET /v1/kv?prefix=app/", unused)

    def test_scripts(self) -> None:
        """A service that rarely uses its login, and an idle watch, outlast newer logins that were used once."""
        service, watcher = self.log_in(), self.log_in()
        self.watch("GET /v1/watch?prefix=app/", "Accept: text/event-stream", watcher)
        self.advance(11)
        self.use(service)
        for _ in range(LIMIT + 5):
            self.use(self.log_in())
        self.use(service, watcher)

    def test_silent_member(self) -> None:
        """Logins go on while a member does not answer."""
        login = self.log_in()
        self.use(login)
        self.cluster.pause(next(name for name, node in self.nodes.items() if node not in (self.node, self.leader)))
        self.log_in_at_once(LIMIT)
        self.use(login)

    def test_expired_tokens(self) -> None:
        """Expired tokens are not listed, and do not keep a user at its limit."""
        self.patch(account_changes, "MAX_TOKENS", 3)
        self.token(1)
        self.advance(1)
        self.assertEqual(len(self.control("GET /v1/auth/tokens")["tokens"]), 1)
        self.use(self.token(HOUR), self.token(HOUR), self.lasting)

    def test_first_logins_from_many_addresses(self) -> None:
        """More clients than the queue of passwords has places log in at once with the same password."""
        body = {"user": "app", "password": PASSWORD}
        sent = [
            self.begin("POST /v1/auth/login", body=body, peer=replace(REMOTE, host=f"192.0.2.{n}")) for n in range(80)
        ]
        self.assertEqual({self.finish(each).status for each in sent}, {200})

    def test_guesses_from_many_addresses(self) -> None:
        """Equal wrong passwords count for each address, whose penalty another address's success does not lift."""
        peers = [replace(REMOTE, host=f"192.0.2.{n}") for n in range(3)]

        def statuses(password: str, first: int) -> list[int]:
            body = {"user": "app", "password": password}
            sent = [self.begin("POST /v1/auth/login", body=body, peer=peer) for peer in peers[first:]]
            return [self.finish(each).status for each in sent]

        for number in range(5):
            self.assertEqual(statuses(f"wrong guess {number}", 1), [401, 401])
        self.assertEqual(statuses(PASSWORD, 0), [200, 429, 429])


class ClockTests(TokenTestCase):
    def write_for(self, seconds: int) -> None:
        for _ in range(seconds):
            self.control("PUT /v1/kv/k", b"v")
            self.advance(1)

    def alarmed(self) -> set[str]:
        return {name for name, node in self.nodes.items() if "clock_skew" in node.replica.status()["alarms"]}

    def test_leader_jumps_ahead(self) -> None:
        """A token works again after the leader's clock was a year ahead for a moment, and the nodes raise an alarm."""
        token = self.token(HOUR)
        self.ahead[self.leader.config.node_id] = 365 * 24 * HOUR
        self.write_for(2)
        self.ahead.clear()
        self.advance(1)
        self.use(token)
        self.assertEqual(self.alarmed(), set(self.nodes))

    def test_follower_is_ahead(self) -> None:
        """A follower whose clock is ahead raises the alarm."""
        self.ahead[self.node.config.node_id] = HOUR
        self.write_for(8)
        self.assertEqual(self.alarmed(), set(self.ahead))

    def test_late_entries(self) -> None:
        """A follower that gets entries late does not."""
        self.isolate()
        self.write_for(8)
        self.advance(35)
        self.cluster.network.heal()
        self.advance(8)
        self.assertEqual(self.alarmed(), set())
