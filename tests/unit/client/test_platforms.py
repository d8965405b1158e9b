"""The clients on systems that lack some calls of Linux. The calls are removed; no such system is run."""

import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

import raftkv
from tests import marks
from tests.unit.client.fakecluster import FakeCluster

TIER = marks.long

NOT_ON_MACOS = "time.CLOCK_BOOTTIME socket.TCP_KEEPIDLE socket.SO_PEERCRED select.epoll os.fdatasync"
NOT_ON_WINDOWS = (
    f"{NOT_ON_MACOS} os.register_at_fork os.fork select.poll select.POLLIN select.POLLOUT time.clock_gettime"
    " socket.MSG_DONTWAIT"
)
PROGRAM = """
import asyncio, sys
from twisted.internet import defer, selectreactor
selectreactor.install()
from twisted.internet import task

address, *missing = sys.argv[1:]
for name in missing:
    module, attribute = name.split(".")
    vars(__import__(module)).pop(attribute, None)

from raftkv.client import KVClient, aio, sync

refusing = "http://127.0.0.1:1"
with sync.KVClient(refusing, address) as client, client.lock("l") as lock, client.watch("k") as watch:
    client.set("k", "x" * 500_000, lock=lock)
    print(len(next(watch).record.value))

async def use(flavour):
    async with flavour(refusing, address) as client, client.lock("l"):
        print(len(await client.get("k")))

asyncio.run(use(aio.KVClient))
task.react(lambda _: defer.ensureDeferred(use(KVClient)))
"""


class PlatformTests(SynchronousTestCase):
    """A program with all three flavours."""

    def test_windows_and_macos(self) -> None:
        """The clients work without the calls that Windows lacks, which include those that macOS lacks."""
        cluster = FakeCluster(1)
        self.addCleanup(cluster.close)
        command = [sys.executable, "-c", PROGRAM, cluster.addresses[0], *NOT_ON_WINDOWS.split()]
        root = Path(raftkv.__file__).parents[1]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, cwd=root)
        self.assertEqual((done.returncode, done.stdout.split()), (0, ["500000"] * 3), done.stderr)
