"""A Celery task that runs in one worker at a time: ``celery -A celery_report worker``, with any pool."""

from celery import Celery

from raftkv.client import LockHeld
from raftkv.client.sync import KVClient

app = Celery()
client = KVClient.from_env()


@app.task(autoretry_for=[LockHeld], retry_backoff=True)
def make_report(day):
    with client.lock("shop/reports", wait=10):
        client.set("shop/reports/last", day)
