"""For asyncio and Twisted."""

import time


def every(seconds, client, key, job):
    async def work(leadership):
        while True:
            start = time.time() // seconds * seconds
            if float(await client.get(key) or 0) < start:
                await job(leadership)
                await client.set(key, str(start), lock=leadership)
            if await leadership.wait_for_stop(max(0, start + seconds - time.time())):
                return

    return client.election(key).run(work)
