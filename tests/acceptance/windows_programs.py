"""Programs that ``test_windows`` runs with Windows' Python: ``python windows_programs.py FLAVOUR TASK``.

The task ``calls`` prints what it has read. The tasks ``watch`` and ``lock`` wait until Ctrl-C.
"""

import asyncio
import sys

FLAVOUR, TASK = sys.argv[1:]
VALUE = "ü" * 300_000


def blocking() -> None:
    from raftkv.client.sync import KVClient

    with KVClient.from_env() as client, client.lock("own", ttl=600) as lock, client.watch("k") as watch:
        print("started", flush=True)
        if TASK == "calls":
            client.set("k", VALUE, lock=lock)
        elif TASK == "lock":
            client.lock("taken", wait=600).acquire()
        print(next(watch).record.text == client.get("k") == VALUE)


async def awaiting(flavour) -> None:
    async with flavour.from_env() as client, client.lock("own", ttl=600) as lock, client.watch("k") as watch:
        print("started", flush=True)
        if TASK == "calls":
            await client.set("k", VALUE, lock=lock)
        elif TASK == "lock":
            await client.lock("taken", wait=600).acquire()
        print((await anext(watch)).record.text == await client.get("k") == VALUE)


def with_asyncio() -> None:
    from raftkv.client.aio import KVClient

    asyncio.run(awaiting(KVClient))


def with_twisted() -> None:
    from twisted.internet.task import react

    from raftkv.client import KVClient

    react(lambda _: awaiting(KVClient))  # Ctrl-C stops the reactor


assert sys.platform == "win32"
try:
    {"blocking": blocking, "asyncio": with_asyncio, "twisted": with_twisted}[FLAVOUR]()
except KeyboardInterrupt:
    print("interrupted")
