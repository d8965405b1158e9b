"""Run this on any number of machines: ``python order_worker.py``."""

import signal
import sys
import threading

from raftkv.client import Put
from raftkv.client.sync import KVClient, Leadership

client = KVClient.from_env()


def work(partition: int, leadership: Leadership) -> None:
    checkpoint = f"shop/checkpoints/{partition}"
    position = int(client.get(checkpoint) or 0)  # where the last owner has stopped
    while not leadership.wait_for_stop(0):
        order = client.get(f"shop/inbox/{partition}/{position}")
        if order is None:
            leadership.wait_for_stop(1)  # a pause that a stop ends
            continue
        invoice = Put(f"shop/invoices/{partition}/{position}", f"invoice for {order}")
        position += 1
        client.transaction(success=[invoice, Put(checkpoint, str(position))])


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with client.share("shop/orders/", 64, work):
        threading.Event().wait()  # or serve requests
