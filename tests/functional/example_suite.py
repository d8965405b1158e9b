"""The tests that an application would have for the manual's examples, and a count of a node's requests."""

from urllib.request import urlopen

from tests.functional.processes import ROOT

EXAMPLES = ROOT / "docs/examples"
_DJANGO = """
from django.test import Client
from django_flags import flags

def test_theme(raftkv_env):
    flags.wait_for(raftkv_env.client().set("shop/flags/dark", "on").revision)
    assert Client(headers={"host": "localhost"}).get("/theme").text == "dark"
"""
_CELERY = """
from celery_report import make_report

def test_report(raftkv_env):
    make_report.apply(["monday"]).get()
    assert raftkv_env.client().get("shop/reports/last") == "monday"
"""
#: Six tests, by their modules.
SUITE = {
    "test_fastapi": (EXAMPLES / "test_theme.py").read_text(),
    "test_shop": (EXAMPLES / "test_shop.py").read_text(),
    "test_django": _DJANGO,
    "test_celery": _CELERY,
}


def counted_requests(address):
    """Return the lines of a node's metrics that count requests, except those for the metrics."""
    with urlopen(f"{address}/metrics") as response:
        lines = response.read().decode().splitlines()
    return [line for line in lines if line.startswith("raftkv_http_requests_total") and "/metrics" not in line]
