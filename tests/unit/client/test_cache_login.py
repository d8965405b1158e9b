"""The start of a cache whose client has yet to log in."""

from tests.unit.client.http_case import ClientTestCase

PAGE = {"kvs": [], "count": 0, "continue": None, "revision": 3}


class CacheLoginTests(ClientTestCase):
    def start(self, password, user="ann"):
        return self.make(user=user, password=password).cache("a/", start_within=2, fallback={"b": "0"}).start()

    def test_lost_node(self) -> None:
        """While the login waits for a lost node, the password gets another node's copy."""
        for password in ("secret", lambda: "secret"):
            starting = self.start(password)
            self.clock.pump([1, 0.4])
            self.assertEqual(self.treq.last.headers.get("Authorization"), "Basic YW5uOnNlY3JldA==")
            self.treq.last.answer(200, PAGE)
            self.assertEqual(self.successResultOf(starting).revision, 3)

    def test_colon(self) -> None:
        """A colon in the name is sent as ``%3A``."""
        starting = self.start("secret", "a:b")
        self.clock.pump([1, 0.4])
        self.assertEqual(self.treq.last.headers.get("Authorization"), "Basic YSUzQWI6c2VjcmV0")
        self.treq.last.answer(200, PAGE)
        self.assertEqual(self.successResultOf(starting).revision, 3)

    def test_with_token(self) -> None:
        """After the login, the password is not sent again."""
        starting = self.start("secret")
        self.treq.last.answer(200, {"token": "first"})
        self.clock.advance(1)
        self.assertIn("consistency=stale", self.treq.last.url)
        self.assertEqual(self.treq.last.headers["Authorization"], "Bearer first")
        self.treq.last.answer(200, PAGE)
        self.successResultOf(starting)

    def test_no_password(self) -> None:
        """If the function for the password fails, the cache starts with its fallback."""
        starting = self.start(lambda: 1 / 0)
        self.clock.pump([1, 1])
        self.assertEqual(dict(self.successResultOf(starting)), {"b": "0"})
