import inspect
import time


def every(seconds, client, key, job):
    assert inspect.iscoroutinefunction(job), "write 'async def', or use periodic.py"

    async def work(leadership):
        while True:
            if float(await client.get(key) or 0) < (start := time.time() // seconds * seconds):
                await job(leadership)
                await client.set(key, str(start), lock=leadership)
            if await leadership.wait_for_stop(max(0, start + seconds - time.time())):
                return

    return client.election(key).run(work)
