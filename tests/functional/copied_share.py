"""The example that the manual of 0.13.0 told users to copy. Its workers must be able to run beside ``client.share``."""

import hashlib
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from raftkv.client.sync import Candidate


def owner(workers, partition):
    return max(workers, key=lambda worker: hashlib.sha256(f"{worker}/{partition}".encode()).digest(), default=None)


def stop_together(candidates):
    with ThreadPoolExecutor(len(candidates) or 1) as pool:  # each stop waits for the end of a step
        list(pool.map(lambda candidate: candidate.stop(), candidates))


def share(client, prefix, work, partitions=64, ttl=10):
    me, changed = uuid.uuid4().hex, threading.Event()
    running: dict[int, Candidate] = {}
    try:
        with client.register(f"{prefix}workers/{me}", "", ttl=ttl), client.cache(f"{prefix}workers/") as workers:
            workers.on_change(lambda events: changed.set())
            while True:
                changed.clear()
                present = workers.snapshot()
                mine = {partition for partition in range(partitions) if owner(present, partition) == me}
                for partition in mine - running.keys():
                    election = client.election(f"{prefix}{partition}")
                    running[partition] = election.run(partial(work, partition), ttl=ttl).start()
                stop_together([running.pop(partition) for partition in running.keys() - mine])
                changed.wait()
    finally:
        stop_together(running.values())
