"""The client for Twisted sends through treq."""

import os
import tempfile
from typing import Any

from treq.client import HTTPClient

from tests.functional.processes import FunctionalTestCase
from tests.unit.client.flavour_drivers import DeferredDriver


class TreqTests(FunctionalTestCase):
    """The default client, and a running node."""

    def test_all_requests(self) -> None:
        """Each call and each stream passes through treq, over TCP, TLS and the control socket."""
        plain, encrypted = self.make_node("n1"), self.make_node("n2", tls=True)
        for node in (plain, encrypted):
            node.start()
        self.wait_ready(plain, encrypted)
        driver = DeferredDriver()
        self.addCleanup(driver.stop)
        sent: list[str] = []
        request = HTTPClient.request

        def noted(treq: HTTPClient, method: str, url: str, **options: Any) -> Any:
            sent.append(f"{method} /{url.split('/', 3)[3].partition('?')[0]}")
            return request(treq, method, url, **options)

        self.patch(HTTPClient, "request", noted)

        async def use(client: Any) -> tuple[str, str]:
            async with client, client.watch("k") as watch:
                await client.set("k", "v")
                return (await anext(watch)).record.text, await client.get("k")

        short = tempfile.TemporaryDirectory()  # the whole path is too long for a socket
        self.addCleanup(short.cleanup)
        os.symlink(plain.data_dir, f"{short.name}/data")
        for address in (plain.url, encrypted.url, f"unix:{short.name}/data/control.sock"):
            client = driver.make(address, tls=encrypted.tls)
            self.assertEqual(driver.run(lambda client=client: use(client)), ("v", "v"))
            self.assertEqual(sent, ["GET /v1/watch", "PUT /v1/kv/k", "GET /v1/kv/k"], address)
            sent.clear()
