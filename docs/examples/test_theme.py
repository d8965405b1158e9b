"""Run this with ``pytest``."""

from fastapi.testclient import TestClient
from fastapi_flags import app


def test_dark_theme(raftkv_env):
    """The application reads its flags from the test's node."""
    raftkv_env.client().set("shop/flags/dark", "on")
    with TestClient(app) as browser:
        assert browser.get("/theme").json() == "dark"
