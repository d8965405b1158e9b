"""Clients in a program whose time freezegun has stopped, or advances with each look at a clock."""

import subprocess
import sys
from itertools import product

from tests.functional.processes import FunctionalTestCase, environment, require_package
from tests.unit.common.dialing.hosts import silent_port

# The name has a silent address first. The clients are imported late, as the fixtures do it.
_PROGRAM = """
import asyncio, socket, sys
import freezegun

url, ca, flavour, tick_seconds = sys.argv[1:]
socket.getaddrinfo = lambda *_: [(socket.AF_INET, 0, 0, "", (each, 0)) for each in ("127.0.0.2", "127.0.0.1")]
options = {"ca": ca, "connect_timeout": 60, "attempt_timeout": 20, "timeout": 20}

async def read():
    async with aio.KVClient(url, **options) as client:
        print(await client.get("k"))

with freezegun.freeze_time("2024-01-01", auto_tick_seconds=int(tick_seconds)):
    from raftkv.client import aio, sync
    if flavour == "aio":
        asyncio.run(read())
    else:
        with sync.KVClient(url, **options) as client:
            print(client.get("k"))
"""


class FrozenTimeTests(FunctionalTestCase):
    """The blocking client and the one for asyncio."""

    def test_connect(self) -> None:
        """They reach the second address of a name, and complete a TLS handshake, whatever the false clock does."""
        require_package("freezegun")
        node = self.make_node("node1", tls=True)
        node.start()
        self.wait_ready(node)
        node.set("k", "v")
        silent_port(self, "127.0.0.2", node.http_port)
        for case in product(("aio", "sync"), ("0", "100")):
            arguments = [f"https://localhost:{node.http_port}", str(self.certs.authority_path), *case]
            done = subprocess.run(
                [sys.executable, "-c", _PROGRAM, *arguments],
                env=environment(),
                capture_output=True,
                text=True,
                timeout=90,
            )
            self.assertEqual(done.stdout, "v\n", f"{case}: {done.stderr}")
