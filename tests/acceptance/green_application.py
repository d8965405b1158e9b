"""An application with a client at the top of its module, for gunicorn and for Celery."""

import os
from collections.abc import Callable, Iterable
from typing import Any

from celery import Celery

from raftkv.client.sync import KVClient

client = KVClient(os.environ["RAFTKV_URL"], timeout=60)


def count() -> None:
    """Count a call, by a read and a write under a lock."""
    with client.lock("counting") as lock:
        client.set("count", str(int(client.get("count") or 0) + 1), lock=lock)


def application(_: object, start_response: Callable[..., Any]) -> Iterable[bytes]:
    """Count a request."""
    count()
    start_response("200 OK", [])
    return [b"counted"]


def make_queue(folder: str) -> Celery:
    """Return a task queue whose messages are files."""
    options = {"data_folder_in": folder, "data_folder_out": folder, "control_folder": f"{folder}-control"}
    made = Celery(broker="filesystem://", broker_transport_options=options)
    made.task(name="count")(count)
    return made


queue = make_queue(os.environ["QUEUE_FOLDER"])
