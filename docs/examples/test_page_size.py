"""Each test has its own settings. Move the fixture to ``conftest.py`` to use it in all modules."""

from dataclasses import dataclass

import pytest

from raftkv.client.sync import KVClient


@dataclass(frozen=True)
class Settings:
    page_size: int = 20


client = KVClient.from_env()  # in your tests, import these two from the application
settings = client.settings("shop/settings/", Settings).start()


@pytest.fixture(autouse=True)
def default_settings(raftkv_env):
    """Write and delete any one setting. When that has arrived, the previous test's values are gone too."""
    client.set("shop/settings/page_size", "20")
    settings.wait_for(client.delete("shop/settings/page_size").revision)


def test_large_pages():
    settings.wait_for(client.set("shop/settings/page_size", "50").revision)
    assert settings.current.page_size == 50


def test_default():
    assert settings.current.page_size == 20
