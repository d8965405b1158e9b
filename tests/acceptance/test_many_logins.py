"""A user reaches its real limit of tokens, in a cluster with a node of the last release."""

from concurrent.futures import ThreadPoolExecutor

from tests.functional.canaries import PASSWORD
from tests.functional.processes import STEADY
from tests.support.released.programs import MixedClusterTestCase

ONLY_NODES = True


class ManyLoginsTests(MixedClusterTestCase):
    timeout = 600

    def test_used_logins_stay(self) -> None:
        """The first 1,100 logins are used at a follower, and still work after 9,400 others."""
        _, leader, follower = nodes = self.make_mixed_cluster(**STEADY)
        self.make_leader(leader)
        leader.control("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password": PASSWORD})
        operator = leader.control("POST", "/v1/auth/tokens", {"user": "root"}).json["token"]
        for node in nodes:
            node.headers["Authorization"] = f"Bearer {operator}"
        leader.control("POST", "/v1/auth/close", {"plaintext": True})

        def log_in(_: int) -> str:
            return leader.request("POST", "/v3/auth/authenticate", {"name": "root", "password": PASSWORD}).json["token"]

        def use(token: str) -> int:
            return follower.request("POST", "/v3/kv/range", {"key": "YQ=="}, headers={"Authorization": token}).status

        with ThreadPoolExecutor(32) as pool:
            used = list(pool.map(log_in, range(1100)))
            self.assertEqual(set(pool.map(use, used)), {200})
            unused = list(pool.map(log_in, range(9400)))
            self.assertEqual(set(pool.map(use, used)), {200})
        self.assertEqual((use(unused[0]), use(unused[-1])), (401, 200))
        self.assert_same_state(nodes)
