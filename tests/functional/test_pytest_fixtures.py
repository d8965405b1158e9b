"""The fixture ``raftkv_env`` keeps an application's tests away from the cluster that the environment names."""

from __future__ import annotations

import os
import subprocess
import sys

from raftkv.testing import LocalCluster
from tests.functional.processes import ROOT, FunctionalTestCase, environment, require_package

_ORDINARY = """
import os, subprocess, sys
import pytest
from raftkv.client.sync import KVClient

@pytest.fixture
def application():
    with KVClient.from_env() as client:
        yield client

def test_application(application, raftkv_env, raftkv_cluster):
    assert [name for name in os.environ if name.startswith("RAFTKV_")] == ["RAFTKV_ADDRESSES"]
    application.set("order", "1")
    subprocess.run([sys.executable, "-m", "raftkv.cli", "set", "command", "2"], check=True)
    assert [record.text for record in raftkv_cluster.client().range(prefix="")] == ["2", "1"]
    os.environ["RAFTKV_NAMESPACE"] = "left-behind"

@pytest.mark.parametrize("raftkv_env", [3], indirect=True)
def test_three_nodes(raftkv_env, application):
    raftkv_env.leader().kill()
    assert application.increment("order").value == 1

def test_released_fixtures(raftkv_cluster, raftkv_store):
    assert os.environ["RAFTKV_ADDRESSES"] == os.environ["REAL"]
    assert os.environ["RAFTKV_LOCK"] == "real=1" and "RAFTKV_NAMESPACE" not in os.environ
"""
_SHOP = """
from raftkv.client.sync import KVClient

client = KVClient.from_env()
"""
_AT_IMPORT = """
import pytest
from shop import client

@pytest.mark.parametrize("turn", [1, 2])
def test_order(raftkv_env, turn):
    assert client.increment("order").value == 1
    assert raftkv_env.client().get("order") == "1"
    raftkv_env.leader().kill()
"""
_LATE = """
from raftkv.client.sync import KVClient

kept = []

def test_forgets_its_client(raftkv_env):
    kept.append(KVClient.from_env())

def test_closes_its_client():
    kept.append(KVClient.from_env())
    kept[-1].close()

def test_unaffected(raftkv_env):
    pass

def test_imports():
    import shop

def test_order(raftkv_env):
    import shop
    shop.client.increment("order")
"""
_DJANGO = """
from django.test import Client
from django_flags import flags

def test_theme(raftkv_env):
    flags.wait_for(raftkv_env.client().set("shop/flags/dark", "on").revision)
    assert Client(headers={"host": "localhost"}).get("/theme").text == "dark"
"""
# With Django's own runner, and a node in a process, as for an application that has only raftkv-client.
_MANAGE = """
import unittest
from raftkv.testing import ProcessCluster

class OrderTests(unittest.TestCase):
    def test_order(self):
        from django_flags import client
        self.assertEqual(client.increment("order").value, 1)

if __name__ == "__main__":
    with ProcessCluster() as cluster, cluster.environment():
        import django_flags
        from django.core.management import execute_from_command_line
        execute_from_command_line()
"""


class FixtureTests(FunctionalTestCase):
    """Runs of pytest whose variables name a "real" cluster, which must get no write."""

    def python(self, *arguments: str, **modules: str) -> str:
        """Write some modules, run Python, and return its output."""
        for name, text in modules.items():
            (self.folder / f"{name}.py").write_text(text)
        with LocalCluster() as real:
            variables = {"RAFTKV_ADDRESSES": real.addresses[0], "REAL": real.addresses[0], "RAFTKV_LOCK": "real=1"}
            variables["PATH"] = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
            variables = environment({**variables, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}, str(ROOT / "docs/examples"))
            command = [sys.executable, "-B", *arguments]
            done = subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)
            self.assertEqual(real.client().page().revision, 0, done.stdout)
        return done.stdout + done.stderr

    def pytest(self, *arguments: str, **modules: str) -> str:
        (self.folder / "pytest.ini").touch()
        return self.python("-mpytest", "-praftkv.testing.pytest_plugin", "-pno:cacheprovider", *arguments, **modules)

    def test_redirection(self) -> None:
        """Clients, commands and earlier fixtures use the test's nodes. Other tests see the variables unchanged."""
        self.assertIn(" 3 passed in", self.pytest(test_it=_ORDINARY))

    def test_client_at_import(self) -> None:
        """A test does not run if its client was created before the fixture. The error names the option."""
        shop = "import os" + _SHOP.replace(".from_env()", '(os.environ["RAFTKV_ADDRESSES"])')
        output = self.pytest(shop=shop, test_it=_AT_IMPORT)
        self.assertIn("set 'raftkv_session = true'", output)
        self.assertIn(" 2 errors in", output)

    def test_client_of_an_earlier_test(self) -> None:
        """Nor does it run beside an open client of the real cluster, as from views that Django has imported late."""
        output = self.pytest(shop=_SHOP, test_it=_LATE)
        self.assertIn("ERROR test_it.py::test_order", output)
        self.assertIn(" 4 passed, 1 error in", output)

    def test_session(self) -> None:
        """With the option, even a client of conftest.py uses the node, which runs without keys for each test."""
        (self.folder / "pytest.ini").write_text("[pytest]\nraftkv_session = true\n")
        self.assertIn(" 2 passed in", self.pytest(shop=_SHOP, conftest="import shop", test_it=_AT_IMPORT))

    def test_fastapi(self) -> None:
        """The manual's first example passes."""
        require_package("fastapi")
        require_package("httpx2")
        self.assertIn(" 1 passed", self.pytest(test_it=(ROOT / "docs/examples/test_theme.py").read_text()))

    def test_django(self) -> None:
        """The manual's application for Django can be tested with the option."""
        require_package("django")
        self.assertIn(" 1 passed", self.pytest("-o", "raftkv_session=true", test_it=_DJANGO))

    def test_other_runner(self) -> None:
        """``environment()`` redirects the tests of ``manage.py test``."""
        require_package("django")
        self.assertRegex(self.python("manage.py", "test", "manage", manage=_MANAGE), r"Ran 1 test .*\n\nOK")

    def test_stopped_cluster(self) -> None:
        """A cluster that is not running refuses to set the variables, since no address means the default ones."""
        before = dict(os.environ)
        self.assertRaises(RuntimeError, LocalCluster().environment().__enter__)
        self.assertEqual(dict(os.environ), before)
