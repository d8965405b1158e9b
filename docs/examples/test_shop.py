"""An application and its tests, in one file: ``pytest test_shop.py``."""

from dataclasses import dataclass

import pytest

from raftkv.client import LockHeld
from raftkv.client.sync import KVClient


@dataclass(frozen=True)
class Settings:
    batch_size: int = 20


client = KVClient.from_env()
settings = client.settings("shop/settings/", Settings).start()


def restock():
    with client.lock("shop/stock", wait=1):
        client.set("shop/stock/nails", "100")


def send_mail(leadership):
    client.increment("shop/mails", by=settings.current.batch_size)


# The tests begin here.
@pytest.fixture(autouse=True)
def default_settings(raftkv_env):
    """raftkv_env has deleted all keys, but settings learns that later. So make a change, and wait for it."""
    client.set("shop/settings/batch_size", "20")
    settings.wait_for(client.delete("shop/settings/batch_size").revision)


def test_lock():
    with client.lock("shop/stock"), pytest.raises(LockHeld):
        restock()
    restock()
    assert client.get("shop/stock/nails") == "100"


def test_settings():
    settings.wait_for(client.set("shop/settings/batch_size", "50").revision)
    assert settings.current.batch_size == 50


def test_job():
    client.set("shop/mailer", "0")  # makes a run due
    with client.watch("shop/mailer", timeout=30) as watch, client.election("shop/mailer").every(3600, send_mail):
        next(watch)  # the key changes when the run ends
    assert client.get("shop/mails") == "20"
