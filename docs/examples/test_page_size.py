"""Each test has its own settings. Move the fixture to ``conftest.py`` to use it in all modules."""

import pytest
from shop import client, settings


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
