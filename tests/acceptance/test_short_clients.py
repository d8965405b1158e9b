"""A client for each request, at a node that allows ten sessions."""

import signal
from concurrent.futures import ThreadPoolExecutor

from raftkv.client.native import NativeClient
from raftkv.client.sync import KVClient
from raftkv.errors import OutcomeUnknown
from tests.functional.processes import FunctionalTestCase


class ShortClientTests(FunctionalTestCase):
    def setUp(self):
        super().setUp()
        self.node = self.make_node(limits={"maxSessions": 10})
        self.node.start()
        self.wait_ready(self.node)

    def sessions(self):
        lines = self.node.request("GET", "/metrics").body.decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith("raftkv_sessions "))

    def test_blocks(self):
        """1,000 blocks in a row leave one session, and four threads at most four. Each write is applied once."""

        def block(_):
            with KVClient(self.node.url) as client:
                return client.increment("n").value

        self.assertEqual([*map(block, range(1000))], [*range(1, 1001)])
        self.assertEqual(self.sessions(), 1)
        with ThreadPoolExecutor(4) as threads:
            self.assertEqual(sorted(threads.map(block, range(400))), [*range(1001, 1401)])
        self.assertLessEqual(self.sessions(), 4)

    async def test_native(self):
        """Native clients continue a session until the outcome of a write is unknown."""
        address = self.node.settings["rpcAddr"]
        for number in range(1, 21):
            client = NativeClient(address)
            self.assertEqual((await client.increment("n")).value, number)
            if number == 15:
                self.assertEqual(self.sessions(), 1)
                self.node.signal(signal.SIGSTOP)
                await self.assertFailure(client.set("k", "v", timeout=0.5), OutcomeUnknown)
                self.node.signal(signal.SIGCONT)
            await client.close()
        self.assertEqual(self.sessions(), 2)
