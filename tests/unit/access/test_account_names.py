"""The names and passwords that are usual in etcd."""

from urllib.parse import quote

from tests import marks
from tests.support.served_cluster import PASSWORD, ServedClusterTestCase, basic, bearer, cheap_hash

NAMES = ("Patroni", "system:apiserver", "app+ci@example.org", "*.example.org", "CN=etcd client", "n" * 128)


class NameTests(ServedClusterTestCase):
    def etcd(self, path: str, status: int = 200, /, **body: object) -> dict:
        return self.control(f"POST /v3/auth/{path}", body, status)

    @marks.long
    def test_names(self) -> None:
        """Such a user and role are created through etcd's API, log in, and are read and removed by their URLs."""
        for name in NAMES:
            self.etcd("user/add", name=name, options={"no_password": True})
            self.etcd("role/add", name=name)
            self.etcd("user/grant", user=name, role=name)
            user = self.control(f"PUT /v1/auth/users/{quote(name)}", {"password_hash": cheap_hash()})
            self.assertEqual((user["name"], user["roles"], user["certificates"]), (name, [name], [f"cn:{name}"]))
            token = self.expect(200, "POST /v3/auth/authenticate", body={"name": name, "password": PASSWORD})["token"]
            for header in (bearer(token), basic(name.replace(":", "%3A"))):
                self.assertEqual(self.expect(200, "GET /v1/auth/self", header)["user"], name)
            self.assertEqual(self.control(f"GET /v1/auth/tokens?user={quote(name)}")["tokens"][0]["user"], name)
            for kind in ("users", "roles"):
                self.control(f"DELETE /v1/auth/{kind}/{quote(name)}")

    def test_refused_names(self) -> None:
        """A name cannot be markup, a path, a line of a log, or that of the node. Namespaces keep their plain names."""
        for name in ("<b>", 'a"', "a/b", "..", "a%3Ab", "a,b", "a\n", " a", "a ", "(node)", "{x}", "é", "n" * 129):
            self.etcd("role/add", 400, name=name)
            self.etcd("user/add", 400, name=name, options={"no_password": True})
        self.control("PUT /v1/namespaces/Team", {}, 400)

    @marks.long
    def test_short_password(self) -> None:
        """A setting lowers the least length of a password in both APIs, and the refusal names it."""
        refusal = self.etcd("user/add", 400, name="app", password="1234567")
        self.assertIn("8 to 1024 characters (auth.minPasswordLength)", refusal["message"])
        for node in (self.node, self.leader):
            node.configure(min_password_characters=3)
        self.etcd("user/add", name="app", password="123")
        self.control("PUT /v1/auth/users/app", {"password": "ab"}, 400)
        self.control("PUT /v1/auth/users/app", {"password": "abc"})
        self.expect(200, "GET /v1/auth/self", basic("app", "abc"))
