"""Gets skip their checks only while a cluster has nothing to hide."""

from raftkv.errors import Forbidden, Unauthenticated
from raftkv.web.request_credentials import credentials_of
from tests.support.served_cluster import REMOTE, ServedClusterTestCase


class DirectGetTests(ServedClusterTestCase):
    """A stranger was admitted before there were accounts."""

    is_closed = False

    def setUp(self):
        super().setUp()
        self.expect(200, "PUT /v1/kv/a", body=b"1")
        self.access = self.leader.authorizer.access_of(REMOTE)
        self.assertEqual([get(b"a")[0] for get in self.gets()], [b"1", b"1"])

    def gets(self):
        return self.access.get, self.access.getter()

    def test_closed(self):
        """It is refused once the cluster is closed."""
        self.close()
        for get in self.gets():
            self.assertRaises(Unauthenticated, get, b"a")

    def test_user_of_a_prefix(self):
        """Gets that share the check of a user's credentials still need the right to each key, until it is revoked."""
        self.close()
        header = self.user("ann").partition(": ")[2].encode()
        self.control("PUT /v1/kv/app/a", b"2")
        access = self.leader.authorizer.access_of(REMOTE, credentials_of({b"authorization": header}))
        get = access.getter()
        self.assertEqual(get(b"app/a")[0], b"2")
        self.assertRaises(Forbidden, get, b"a")
        self.revoke("ann")
        self.assertRaises(Forbidden, access.getter(), b"app/a")

    def test_other_namespace(self):
        """It cannot name the stored key of another namespace."""
        self.control("PUT /v1/namespaces/team", {})
        self.control("PUT /ns/team/v1/kv/a", b"2")
        store = self.leader.replica.state()
        stored = store.accounts.namespace("team").key(b"a")
        self.assertEqual(store.get(stored)[0], b"2")
        self.assertEqual([get(stored) for get in self.gets()], [None, None])

    def test_past_of_removed_namespace(self):
        """A range at an old revision has no keys of a namespace that was removed since then."""
        self.control("PUT /v1/namespaces/team", {})
        self.control("PUT /ns/team/v1/kv/a", b"2")
        revision = self.leader.replica.state().revision
        self.control("DELETE /v1/namespaces/team?force=true")
        self.wait(lambda: not self.leader.replica.state().accounts.removed_namespaces.rows)
        page = self.access.state().page(b"", b"", 10, revision=revision)
        self.assertEqual([key for key, _ in page.items], [b"a"])
