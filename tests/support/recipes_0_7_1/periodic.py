import inspect
import time


def every(seconds, client, key, job):
    assert not inspect.iscoroutinefunction(job), "use periodic_async.py for an 'async def'"

    def work(leadership):
        while True:
            if float(client.get(key) or 0) < (start := time.time() // seconds * seconds):
                job(leadership)
                client.set(key, str(start), lock=leadership)
            if leadership.wait_for_stop(max(0, start + seconds - time.time())):
                return

    return client.election(key).run(work)
