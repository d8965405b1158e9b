"""The bystander reports harm, and only that."""

import time
from unittest import mock

from twisted.trial.unittest import FailTest

from raftkv.client.sync import KVClient
from tests.acceptance.bystander import PREFIX, Bystander
from tests.functional.processes import FunctionalTestCase, Node


class BystanderTests(FunctionalTestCase):
    def start(self, **settings: object) -> Node:
        node = self.make_node(**settings)
        node.start()
        self.wait_ready(node)
        return node

    def test_unharmed(self) -> None:
        """Each activity succeeds with TLS, a token and a namespace, and no key stays."""
        node = self.start(tls=True)
        node.control("PUT", "/v1/namespaces/shop", {})
        node.control("PUT", "/v1/auth/users/bob", {"roles": ["admin"]})
        token = node.control("POST", "/v1/auth/tokens", {"user": "bob"}).json["token"]
        self.assertEqual(node.control("POST", "/v1/auth/close", {}).status, 200)
        with Bystander([node], ca=self.certs.authority_path, token=token, namespace="shop") as bystander:
            self.wait_until(lambda: bystander.rounds["queue"] > 2, "some jobs")
        self.assertEqual((len(bystander.rounds), bystander.harms), (7, []))
        self.assertEqual(node.control("GET", "/v1/status").json["keys"], 0)

    def test_harmed(self) -> None:
        """A lost lock and keys that outlive their lease fail the test, and an expected refusal does not."""
        node = self.start(limits={"maxValueBytes": 1000})
        bystander = Bystander([node], expects={"large put: *": "Maximum size of a value; beyond it `413 too_large`."})
        with KVClient(node.url) as client, self.assertRaises(FailTest) as caught, bystander:
            client.set(f"{PREFIX}leased/stays", "v")
            client.unlock(f"{PREFIX}lock")
            self.wait_until(lambda: len({harm.name for harm in bystander.harms}) == 3, "three harms")
        names = {line.partition(" after")[0] for line in str(caught.exception).splitlines()[1:]}
        self.assertEqual(names, {"lock: LockNotHeld", "expiry: Late"})

    def test_read_behind_a_long_command(self) -> None:
        """The time for which a read has waited does not make an expiry late."""
        bystander = Bystander([self.start()])
        delays = [6, 0]  # of the reads that still find keys

        def count(prefix: str) -> int:
            if not delays:
                return 0
            time.sleep(delays.pop(0))
            return 200

        with bystander._client, mock.patch.object(bystander._client, "count", count):
            bystander._attempt("expiry", bystander._let_lease_expire)
        self.assertEqual(bystander.harms, [])

    def test_not_in_manual(self) -> None:
        """Only what the manual states can be expected."""
        self.assertRaises(FailTest, Bystander, [], expects={"lock: *": "Locks get lost now and then."})
