"""Running clients that learn the members of real clusters."""

from collections.abc import Callable
from typing import Any

from twisted.internet.threads import deferToThread

from raftkv.client import KVClient, NativeClient, sync
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.membership_test_case import MembershipTestCase
from tests.functional.processes import Node, sleep


class ReplacementTests(MembershipTestCase, ClosedNodeTestCase):
    """Each client gets the address of one node, which is replaced twice."""

    async def until(self, condition: Callable[[], Any], what: str) -> None:
        await deferToThread(self.wait_until, condition, what)

    async def replace(self, old: Node, name: str, routes: list[Any], use: Callable[[], Any]) -> Node:
        """Add a node, use the clients until they know it, and remove the old one."""
        new = self.make_node(name, tls=bool(old.tls), join=[old.settings["rpcAddr"]])
        new.headers = old.headers
        new.start()
        await deferToThread(self.wait_voters, old, old.name, name)
        for _ in range(200):
            await use()
            if all({new.url, new.settings["rpcAddr"]} & {*route.addresses} for route in routes):
                break
            await sleep(0.2)
        else:
            self.fail(f"{name} is missing in {[route.addresses for route in routes]}")
        old.control("DELETE", f"/v1/cluster/members/{old.name}")  # a leader may not learn the outcome of its removal
        await deferToThread(self.wait_voters, new, name)
        old.kill()
        return new

    async def survive(self, node: Node, **options: Any) -> None:
        url, options = node.url, {"timeout": 60, **options}
        twisted, native = KVClient(url, **options), NativeClient(node.settings["rpcAddr"], **options)
        blocking, watching, waiting = (sync.KVClient(url, **options) for _ in range(3))
        for client in (twisted, native, blocking, watching, waiting):
            self.addCleanup(client.close)
        cache = self.enterContext(watching.cache(""))
        held = blocking.lock("job", ttl=60).acquire()
        waiter = deferToThread(lambda: waiting.lock("job", wait=None).acquire().release())
        calls = 0

        async def use() -> None:
            nonlocal calls
            await twisted.increment("n")
            await native.increment("n")
            await deferToThread(blocking.increment, "n")
            calls += 3

        routes = [each._runner.core.route for each in (twisted, blocking, watching, waiting)]
        routes.append(native._dispatcher.pipeline.connector._route)
        await use()
        await self.until(lambda: all(route.members.id for route in routes), "a first response to each client")
        for name in ("n2", "n3"):
            node = await self.replace(node, name, routes, use)
        await use()
        await self.until(lambda: cache.get("n") == str(calls), "the cache to follow")
        self.assertTrue(held.release())
        self.assertTrue(await waiter)

    async def test_plain(self) -> None:
        """No call fails, and a client that only watches or only waits for a lock continues too."""
        await self.survive(*self.make_cluster(1))

    async def test_closed(self) -> None:
        """The same works with TLS, and a token that has rights only to keys."""
        node = self.closed_node()
        admin = self.administer("POST", "/v1/auth/tokens", {"user": "alice"})["token"]
        node.headers = {"Authorization": f"Bearer {admin}"}
        self.administer("PUT", "/v1/auth/roles/app", {"grants": [{"prefix": "", "rights": ["read", "write", "lock"]}]})
        self.administer("PUT", "/v1/auth/users/app", {"roles": ["app"]})
        token = self.administer("POST", "/v1/auth/tokens", {"user": "app"})["token"]
        await self.survive(node, token=token, ca=self.certs.authority_path)
