"""For the blocking client."""

import time


def every(seconds, client, key, job):
    def work(leadership):
        while True:
            start = time.time() // seconds * seconds
            if float(client.get(key) or 0) < start:
                job(leadership)
                client.set(key, str(start), lock=leadership)
            if leadership.wait_for_stop(max(0, start + seconds - time.time())):
                return

    return client.election(key).run(work)
