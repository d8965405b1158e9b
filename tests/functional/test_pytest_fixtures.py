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
_SLOW_SETTINGS = """
import time
from unittest import mock

# As on a busy machine, the next test begins before the settings have seen the cleanup.
build = Settings.__init__
Settings.__init__ = lambda self, **values: time.sleep(0.2) or build(self, **values)

def test_mock():
    with mock.patch.object(type(settings), "current", Settings(page_size=7)):
        assert settings.current.page_size == 7
    assert settings.current.page_size == 20
"""
_LONG_FIXTURES = """
import atexit, os
import pytest
from raftkv.client.sync import KVClient

def write():
    with KVClient.from_env() as client:
        client.set("shop/open", "no")

@pytest.fixture(scope="module", params=[1, 2])
def shop():
    write()
    yield
    write()

@pytest.fixture(scope="session")
def factory(request):
    return lambda: request.addfinalizer(write)

@pytest.fixture(scope="session")
def of_real_cluster():
    KVClient.from_env().close()
    yield
    assert os.environ["RAFTKV_ADDRESSES"] == os.environ["REAL"]

def test_before(factory, of_real_cluster):
    assert os.environ["RAFTKV_ADDRESSES"] == os.environ["REAL"]

def test_open(raftkv_env, shop, factory, of_real_cluster):
    assert raftkv_env.client().page().revision == 1
    factory()
    atexit.register(write)

def test_after():
    assert os.environ["RAFTKV_ADDRESSES"] == os.environ["REAL"]
"""
_DOTENV = """
import os, subprocess, sys
import pytest
from raftkv.client.sync import KVClient

def load_dotenv():
    os.environ.update(RAFTKV_ADDRESSES=os.environ["REAL"], RAFTKV_DISCOVER_CA="missing.pem")

load_dotenv()
client, setting = KVClient.from_env(), os.environ["RAFTKV_ADDRESSES"]

def test_at_import():
    client.set("order", "1")

def test_later(raftkv_env):
    load_dotenv()
    KVClient.from_env().increment("order")
    subprocess.run([sys.executable, "-m", "raftkv.cli", "incr", "order"], check=True)
    assert raftkv_env.client().get("order") == "2"

def test_own_settings(raftkv_env):
    with KVClient(setting) as own:
        own.set("order", "1")

def test_other_test_nodes(raftkv_cluster, raftkv_store, monkeypatch):
    monkeypatch.setenv("RAFTKV_ADDRESSES", raftkv_cluster.addresses[0])
    KVClient.from_env().set("other", "1")
    assert (raftkv_cluster.client().get("other"), raftkv_store.client().get("other")) == ("1", None)
"""
_CHOSEN = """
import http.server, os, subprocess, sys, threading
from unittest import mock
import pytest
import loader
from raftkv.client.sync import KVClient
from raftkv.errors import RaftKVError

@pytest.fixture
def dead():
    return loader.dead_address()

@pytest.mark.parametrize("way", ["monkeypatch", "mock", "assignment"])
def test_outage(raftkv_env, monkeypatch, request, dead, way):
    if way == "monkeypatch":
        monkeypatch.setenv("RAFTKV_ADDRESSES", dead)
    elif way == "mock":
        patch = mock.patch.dict(os.environ, RAFTKV_ADDRESSES=dead)
        patch.start()
        request.addfinalizer(patch.stop)
    else:
        os.environ["RAFTKV_ADDRESSES"] = dead
    for client in KVClient.from_env(), KVClient(f"http://{dead}"):
        with client, pytest.raises(RaftKVError):
            client.get("order", timeout=0.2)

def test_command(raftkv_env, dead):
    command = [sys.executable, "-m", "raftkv.cli", "set", "order", "1", "--timeout", "1"]
    done = subprocess.run(command, env={**os.environ, "RAFTKV_ADDRESSES": dead}, capture_output=True, text=True)
    assert dead in done.stderr

def test_mock(raftkv_env):
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        loader.load(f"127.0.0.1:{server.server_port}")
        with KVClient.from_env() as client, pytest.raises(RaftKVError, match="501"):
            client.get("order", timeout=1)
        server.shutdown()
"""
_LOADER = """
import atexit, contextlib, os, socket, subprocess
from raftkv.common.free_ports import reserve_port

ports = contextlib.ExitStack()
atexit.register(ports.close)

def dead_address():
    return f"127.0.0.1:{reserve_port('127.0.0.1', ports)}"

def listening_address():
    return "127.0.0.1:%d" % ports.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]

def load(address):
    os.environ["RAFTKV_ADDRESSES"] = address

def discover(source):
    os.environ["RAFTKV_DISCOVER"] = source

@contextlib.contextmanager
def pointing_at(address):
    before = os.environ["RAFTKV_ADDRESSES"]
    load(address)
    yield
    load(before)

def output_of(command, **variables):
    return subprocess.run(command, env={**os.environ, **variables}, capture_output=True, text=True).stdout
"""
_OUTAGE_FIXTURE = """
import os
import pytest
import loader

@pytest.fixture
def outage():
    os.environ["RAFTKV_ADDRESSES"] = address = loader.dead_address()
    return address
"""
_OUTAGES = """
import asyncio, os, subprocess, sys
from unittest import mock
import pytest
import loader
from raftkv.client.sync import KVClient
from raftkv.errors import RaftKVError
from raftkv.common.node_urls import variables_for_tests

SHOW = "import os, raftkv.common.node_urls as urls; print(urls.variables_for_tests(os.environ)['RAFTKV_ADDRESSES'])"
COMMAND = sys.executable, "-c", SHOW
loader.load(OF_IMPORT := loader.dead_address())

def assert_outage():
    with KVClient.from_env() as client, pytest.raises(RaftKVError):
        client.get("order", timeout=0.1)

def assert_node():
    with KVClient.from_env() as client:
        client.set("order", "1")

def test_restored_or_passed_on():
    with mock.patch.dict(os.environ), loader.pointing_at(loader.dead_address()):
        pass
    assert OF_IMPORT not in loader.output_of(COMMAND)
    assert_node()

def test_hidden_by_the_fixture(raftkv_env):
    assert_node()

def test_restored_by_the_fixture():
    assert_node()

@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_helper_then_monkeypatch(raftkv_env, monkeypatch, host):
    with loader.pointing_at(dead := loader.dead_address().replace("127.0.0.1", host)):
        assert_outage()
    assert_node()
    monkeypatch.setenv("RAFTKV_ADDRESSES", dead)
    assert_outage()

def test_conftest(raftkv_env, outage):
    assert_outage()

def test_command_of_helper(raftkv_env):
    assert (dead := loader.dead_address()) in loader.output_of(COMMAND, RAFTKV_ADDRESSES=dead)

def test_command_of_asyncio(raftkv_env):
    async def output(variables):
        process = await asyncio.create_subprocess_exec(*COMMAND, env=variables, stdout=subprocess.PIPE)
        return (await process.communicate())[0].decode()

    assert (dead := loader.dead_address()) in asyncio.run(output({**os.environ, "RAFTKV_ADDRESSES": dead}))

def test_leaves_an_outage():
    loader.load(loader.dead_address())
    assert_outage()

def test_after_that_outage():
    assert_node()

@pytest.fixture(scope="class")
def long_outage():
    with loader.pointing_at(loader.dead_address()):
        yield

@pytest.mark.parametrize("turn", [1, 2])
class TestLongOutage:
    def test_outage(self, long_outage, turn):
        assert_outage()

def test_unknown_cluster(raftkv_env):
    assert raftkv_env.addresses[0] in loader.output_of(COMMAND, RAFTKV_ADDRESSES=os.environ["OTHER"])
    loader.load(os.environ["OTHER"])
    assert_node()

def test_silent_server_of_a_command(raftkv_env):
    assert raftkv_env.addresses[0] in loader.output_of(COMMAND, RAFTKV_ADDRESSES=loader.listening_address())

def test_only_the_probed_scheme(raftkv_env):
    loader.load(dead := loader.dead_address())
    assert variables_for_tests(os.environ)["RAFTKV_ADDRESSES"] == f"http://{dead}"

def test_source_of_addresses(raftkv_env):
    with mock.patch.dict(os.environ):
        loader.discover(os.environ["REAL"])
        del os.environ["RAFTKV_ADDRESSES"]
        assert variables_for_tests(os.environ).get("RAFTKV_ADDRESSES") == raftkv_env.addresses[0]

def test_beside_the_real_cluster(raftkv_env):
    loader.load(f"{loader.dead_address()},{os.environ['REAL']}")
    assert_node()

@pytest.mark.parametrize(
    "address", ["127.0.0.1", "localhost:8180", "192.0.2.1:9", "0.0.0.0:9", "kv.invalid:9", "localhost:x", "unix:kv"]
)
def test_not_probed(raftkv_env, address):
    with mock.patch("socket.create_connection") as connect:
        variables = variables_for_tests({**os.environ, "RAFTKV_ADDRESSES": address})
    assert not connect.mock_calls
    assert variables["RAFTKV_ADDRESSES"] == raftkv_env.addresses[0]

def test_address_of_an_import(raftkv_env, monkeypatch):
    monkeypatch.setenv("RAFTKV_ADDRESSES", OF_IMPORT)
    assert_node()
"""
_OLDER_CLIENTS = """
import pytest
from raftkv.client.sync import KVClient

kept = []

def test_without_fixture():
    kept.append(KVClient.from_env())

def test_bad_client(raftkv_store):
    KVClient.from_env().get("order")

@pytest.mark.parametrize("fixture", ["raftkv_env", "raftkv_store"])
def test_innocent(request, fixture):
    request.getfixturevalue(fixture).client().set("order", "1")
    with pytest.raises(Exception, match="nothing was sent"):
        kept[0].set("order", "1")  # as its background work would

def test_unaffected(raftkv_env):
    pass
"""
_RETRYING_CACHE = """
import threading
from raftkv.client.sync import KVClient
from raftkv.testing.pytest_requests import RequestGuard

flags = KVClient.from_env(timeout=0.2).cache("flags/", start_within=0.1, fallback={"dark": "off"}).start()

def test_innocent(raftkv_store, monkeypatch):
    refused, refusal = threading.Event(), RequestGuard._refusal
    monkeypatch.setattr(RequestGuard, "_refusal", lambda *a, **k: (refusal(*a, **k), refused.set())[0])
    assert refused.wait(60)
    assert flags["dark"] == "off"
"""
_LEARNING_CLIENT = """
import os, urllib.request
from raftkv.client import retry
from raftkv.client.sync import KVClient

retry._FIRST_CHECK_SECONDS = (3600, 3600)
client = KVClient(os.environ["REAL"].replace("127.0.0.1", "localhost"))
client.get("order")

def test_innocent(raftkv_store):
    runtime = client._runner.runtime
    [timer] = runtime._worker.paused
    runtime.run(lambda: elapse(runtime, timer))
    assert b"cluster/addresses" not in urllib.request.urlopen(os.environ["REAL"] + "/metrics").read()

async def elapse(runtime, timer):
    timer.resume()
    for ended in list(runtime._spawned):
        await runtime.wait(ended, 60)
"""
_OLD_CLEANUP = """
import pytest
from shop import client

@pytest.fixture(scope="module")
def keys():
    yield []
    client.set("order", "")

def test_nothing(raftkv_env, keys):
    pass
"""
_COST = """
import sys
from raftkv.testing import LocalCluster, pytest_plugin

def calls_of_guard(request, client):
    guard, route, calls = pytest_plugin._guard(request.config), client._runner.core.route, []
    guard._is_real(route.addresses[0], route)
    sys.setprofile(lambda *event: calls.append(event[1]))
    guard._is_real(route.addresses[0], route)
    sys.setprofile(None)
    return len(calls)

def test_cost(raftkv_env, request):
    first = calls_of_guard(request, raftkv_env.client())
    for _ in range(5):
        with LocalCluster() as cluster:
            assert calls_of_guard(request, cluster.client()) == first
"""
_MIXED_FIXTURES = """
import os
import pytest
from raftkv.client.sync import KVClient

def clean_up(keys):
    with KVClient.from_env() as client:
        client.set(keys.pop(), "")

@pytest.fixture(scope="session")
def with_client():
    KVClient.from_env().close()
    yield (keys := [])
    clean_up(keys)

@pytest.fixture(scope="session")
def with_variable():
    os.environ["RAFTKV_TOKEN"] = "own"
    yield (keys := [])
    clean_up(keys)
    del os.environ["RAFTKV_TOKEN"]

@pytest.fixture(scope="session")
def with_dotenv():
    yield (keys := [])
    os.environ["RAFTKV_ADDRESSES"] = os.environ["REAL"]
    clean_up(keys)

def test_before(with_client, with_variable):
    pass

def test_keys(raftkv_env, with_client, with_variable, with_dotenv):
    for keys in with_client, with_variable, with_dotenv:
        keys.append("order")
"""
_NATIVE = """
import loader
from raftkv.client.native import NativeClient

def test_native(raftkv_env):
    NativeClient(raftkv_env.rpc_addresses)
    NativeClient(loader.dead_address())
"""
_REAL_REQUESTS = """
import contextlib, http.server, os, subprocess, sys, threading
import pytest
from raftkv.client.native import NativeClient
from raftkv.client.sync import KVClient

def write(*addresses):
    with contextlib.suppress(Exception), KVClient(addresses) if addresses else KVClient.from_env() as client:
        client.set("order", "1")

@pytest.fixture
def earlier():
    write()

@pytest.mark.parametrize("fixture", ["raftkv_cluster", "raftkv_store"])
def test_bad_variables(request, fixture):
    request.getfixturevalue(fixture)
    write()

def test_bad_earlier_fixture(earlier, raftkv_store):
    pass

def test_bad_address(raftkv_env):
    write(os.environ["REAL"].replace("127.0.0.1", "localhost"))

def test_bad_other_cluster(raftkv_env):
    write(os.environ["OTHER"])

def test_bad_native(raftkv_env):
    NativeClient(os.environ["OTHER_RPC"])

def test_command(raftkv_cluster):
    command = [sys.executable, "-m", "raftkv.cli", "set", "order", "1"]
    assert "needs-raftkv_env" in subprocess.run(command, capture_output=True, text=True).stderr
    subprocess.run(command, env={**os.environ, "RAFTKV_ADDRESSES": raftkv_cluster.addresses[0], "RAFTKV_LOCK": ""})
    assert raftkv_cluster.client().get("order") == "1"

def test_unused_client(raftkv_store):
    KVClient.from_env().close()

def test_other_cluster(raftkv_store):
    with KVClient(os.environ["OTHER"]) as client:
        assert client.get("order") is None

def test_mock(raftkv_env):
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with KVClient(f"http://127.0.0.1:{server.server_port}") as client, pytest.raises(Exception, match="501"):
            client.get("order", timeout=1)
        server.shutdown()

def test_without_fixture():
    with KVClient.from_env() as client:
        assert client.get("order") is None
"""
_SHARED = """
import functools
from raftkv.client.sync import KVClient

kv = functools.cache(lambda: KVClient.from_env(timeout=0.2))

def test_other_failure(raftkv_env):
    assert raftkv_env.client().get("order")

def test_first(raftkv_env):
    kv().set("order", "1", timeout=30)

def test_second(raftkv_env):
    kv().set("order", "1")
"""
_LOCKS = """
import pytest
from raftkv.testing.temporary_cluster import wait_for
from shop import client

kept = []

@pytest.fixture(scope="session")
def application():
    with client.register("worker", "up", ttl=1), client.lease(600), client.lock("run", ttl=600) as lock:
        yield lock

@pytest.mark.parametrize("turn", [1, 2])
def test_leaves_locks(raftkv_env, application, turn):
    kept.append(client.lock("job", ttl=600, wait=0).acquire())
    kept.append(client.semaphore("pool", 1, ttl=600, wait=0).acquire())
    kept.append(client.election("mailer").campaign("me", ttl=600, wait=0).campaign())
    client.set("fenced", "1", lock=application)
    wait_for("the registration", lambda: client.get("worker"))
"""
_LEADERS = """
import threading
import pytest
from raftkv.testing.temporary_cluster import wait_for
from shop import client

terms, kept, is_set_up = {}, [], threading.Event()

def work(leadership):
    terms[leadership.fence.name.removeprefix("elections/")] = leadership
    leadership.wait_for_stop()

def start(name):
    kept.append(client.election(name).run(work, ttl=600))
    kept[-1].start()

def lead():
    is_set_up.wait()
    client.election("thread").lead(work, "me", ttl=600)

rivals = [client.election(name).campaign("rival", ttl=600).campaign() for name in ("import", "fixture")]
start("import")

@pytest.fixture(scope="session")
def application():
    start("fixture")
    threading.Thread(target=lead, daemon=True).start()

def test_elected(raftkv_env, application):
    import late
    is_set_up.set()
    for rival in rivals:
        rival.resign()
    start("test")
    wait_for("the elections", lambda: len(terms) == 5)

@pytest.mark.parametrize("name", ["import", "fixture", "thread", "late"])
def test_still_leads(raftkv_env, application, name):
    client.set("fenced", "1", lock=terms[name])

def test_left_by_a_test(raftkv_env):
    assert terms["test"].token not in [lock.token for lock in client.locks()]
"""
_FROZEN = """
import asyncio, faulthandler, http.client, time
import freezegun, pytest, time_machine
from raftkv.client import aio
from raftkv.errors import LockHeld, RequestTimeout

faulthandler.dump_traceback_later(100, exit=True)  # with a frozen clock, a wait never ends
pytestmark = pytest.mark.parametrize(
    "frozen", [lambda: freezegun.freeze_time("2024-01-01"), lambda: time_machine.travel(1e9, tick=False)]
)

def expire_key(client):
    client.set("short", "1", ttl=1)
    assert any(time.sleep(0.05) or client.get("short") is None for _ in range(400))

def test_started_frozen(frozen, request):
    with frozen():
        cluster = request.getfixturevalue("raftkv_cluster")
        client = cluster.client()
        connection = http.client.HTTPConnection(cluster.nodes[0].address.removeprefix("http://"))
        connection.request("GET", "/health/live")
        date = connection.getresponse().headers["Date"]
        connection.close()
    assert int(date.split()[3]) >= 2025
    expire_key(client)

def test_running(frozen, raftkv_cluster, raftkv_store):
    clients = raftkv_cluster.client(), raftkv_store.client()
    for client in clients:
        client.set("long", "1", ttl=600)
    with frozen():
        for client in clients:
            expire_key(client)
            assert client.get("long") == "1"
    assert "clock_skew" not in raftkv_cluster.leader().status()["alarms"]

def test_twisted(frozen, raftkv_store):
    from twisted.internet import reactor
    from raftkv.client import KVClient
    errors = []
    with frozen(), raftkv_store.client().lock("held", ttl=600):
        waiting = raftkv_store.client(KVClient).lock("held", wait=0.1).acquire()
        waiting.addErrback(errors.append)
        assert any(time.sleep(0.01) or reactor.runUntilCurrent() or errors for _ in range(2000))
    assert errors[0].check(LockHeld)

def test_asyncio(frozen, raftkv_store):
    async def wait():
        async with raftkv_store.client(aio.KVClient) as client, client.cache("") as cache:
            with pytest.raises(RequestTimeout):
                await cache.wait_for(99, timeout=0.05)

    with frozen():
        asyncio.run(wait())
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

    def test_real_requests(self) -> None:
        """A request to the real cluster is not sent, and fails the test. With raftkv_env, so does any other cluster."""
        with LocalCluster() as other:
            setup = f"import os; os.environ.update(OTHER={other.addresses[0]!r}, OTHER_RPC={other.rpc_addresses[0]!r})"
            output = self.pytest(conftest=setup, test_it=_REAL_REQUESTS)
            self.assertEqual(other.client().page().revision, 0, output)
        self.assertIn(" 5 failed, 5 passed, 1 error in", output)
        self.assertNotRegex(output, r"(FAILED|ERROR) test_it.py::test_(?!bad)")
        self.assertRegex(output, r"real cluster at http://127.0.0.1:\d+, so nothing was sent; use the fixture's")

    def test_client_at_import(self) -> None:
        """A test fails if it uses a client that was created before the fixture. The error names the option."""
        output = self.pytest(shop=_SHOP, test_it=_AT_IMPORT)
        self.assertIn("set 'raftkv_session = true'", output)
        self.assertIn(" 2 failed in", output)

    def test_client_of_an_earlier_test(self) -> None:
        """So does one that uses a client of an earlier test, as from views that Django has imported late."""
        output = self.pytest(shop=_SHOP, test_it=_LATE)
        self.assertIn("FAILED test_it.py::test_order", output)
        self.assertIn(" 1 failed, 4 passed in", output)

    def test_innocent_tests(self) -> None:
        """No test fails because another one's client exists, or is refused meanwhile."""
        output = self.pytest(test_it=_OLDER_CLIENTS)
        self.assertIn("FAILED test_it.py::test_bad_client", output)
        self.assertIn(" 1 failed, 4 passed in", output)

    def test_retries_without_a_node(self) -> None:
        """No test fails because a cache retries at an address where nothing listens."""
        setup = "import loader; loader.load(loader.dead_address())"
        self.assertIn("= 1 passed in", self.pytest(loader=_LOADER, conftest=setup, test_it=_RETRYING_CACHE))

    def test_no_list_of_members(self) -> None:
        """The client of an import does not ask the real cluster for its members during a test."""
        self.assertIn("= 1 passed in", self.pytest(test_it=_LEARNING_CLIENT))

    def test_cleanup_with_an_older_client(self) -> None:
        """A fixture that outlives its test does not reach the real cluster with a client of an import."""
        self.assertRegex(self.pytest(shop=_SHOP, test_it=_OLD_CLEANUP), "(?s)nothing was sent.* 1 passed, 1 error in")

    def test_cost(self) -> None:
        """The check of a request does not grow with the nodes of earlier tests."""
        self.assertIn("= 1 passed in", self.pytest(test_it=_COST))

    def test_session(self) -> None:
        """With the option, even a client of conftest.py uses the node, which runs without keys for each test."""
        (self.folder / "pytest.ini").write_text("[pytest]\nraftkv_session = true\n")
        self.assertIn(" 2 passed in", self.pytest(shop=_SHOP, conftest="import shop", test_it=_AT_IMPORT))

    def test_long_fixtures(self) -> None:
        """A fixture that outlives its test is cleaned up on a test node, and an exit handler gets an error."""
        output = self.pytest(test_it=_LONG_FIXTURES)
        self.assertIn(" 4 passed in", output)
        self.assertIn("pytest-has-stopped-its-nodes", output)

    def test_overwritten_variables(self) -> None:
        """With the option, the variables lead only to the tests' nodes."""
        output = self.pytest("-o", "raftkv_session=true", test_it=_DOTENV)
        self.assertRegex(output, "(?s)nothing was sent.*FAILED test_it.py::test_own_settings.* 1 failed, 3 passed in")

    def test_chosen_addresses(self) -> None:
        """A test may point the variables at a dead port or a mock, without a warning."""
        options = "-oraftkv_session=true", "-Werror::pytest.PytestWarning"
        self.assertIn("= 6 passed", self.pytest(*options, loader=_LOADER, test_it=_CHOSEN + _NATIVE))

    def test_outages(self) -> None:
        """A test may choose a loopback port without a node, except that of an import. Its choice ends with it."""
        options = "-oraftkv_session=true", "-Werror::pytest.PytestWarning"
        with LocalCluster() as other:
            setup = f"{_OUTAGE_FIXTURE}\nos.environ['OTHER'] = {other.addresses[0]!r}"
            output = self.pytest(*options, loader=_LOADER, conftest=setup, test_it=_OUTAGES)
            self.assertEqual(other.client().page().revision, 0, output)
        self.assertIn("= 25 passed in", output)

    def test_mixed_fixtures(self) -> None:
        """A fixture that has served both clusters is cleaned up on a test node; one with a real client warns."""
        output = self.pytest(test_it=_MIXED_FIXTURES)
        self.assertRegex(output, "(?s)the fixture with_client .* 2 passed, 1 warning in")

    def test_address_in_the_code(self) -> None:
        """Even with the option, the request of such a client is refused."""
        shop = "import os" + _SHOP.replace(".from_env()", '(os.environ["REAL"])')
        using = "from conftest import client\ndef test_write(): client.set('order', '1')"
        failed = self.pytest("-o", "raftkv_session=true", conftest=shop, test_it=using)
        self.assertRegex(failed, r"(?s)real cluster at http://127.0.0.1:\d+.* 1 failed in")

    def test_shared_client(self) -> None:
        """The failure of a shared client names the option; another failure does not."""
        other, _, shared = self.pytest("--tb=short", test_it=_SHARED).partition("_ test_second _")
        self.assertNotIn("raftkv_session", other)
        self.assertRegex(shared, "(?s)set 'raftkv_session = true'.* 2 failed, 1 passed in")

    def test_left_locks(self) -> None:
        """With the option, a test's locks end before the next test. A longer fixture keeps what it holds."""
        self.assertIn(" 2 passed in", self.pytest("-o", "raftkv_session=true", shop=_SHOP, test_it=_LOCKS))

    def test_shared_leaders(self) -> None:
        """A candidate of an import or of a longer fixture keeps a leadership that it wins later; a test's does not."""
        late = "import test_it; test_it.start('late')"
        self.assertIn("= 6 passed", self.pytest("-oraftkv_session=true", shop=_SHOP, late=late, test_it=_LEADERS))

    def test_frozen_time(self) -> None:
        """Nodes and clients keep the real time under freezegun and time-machine."""
        require_package("freezegun")
        require_package("time_machine")
        self.assertIn("= 8 passed in", self.pytest("--tb=short", test_it=_FROZEN))

    def test_fastapi(self) -> None:
        """The manual's first example passes."""
        require_package("fastapi")
        require_package("httpx2")
        self.assertIn(" 1 passed", self.pytest(test_it=(ROOT / "docs/examples/test_theme.py").read_text()))

    def test_django(self) -> None:
        """The manual's application for Django can be tested with the option."""
        require_package("django")
        self.assertIn(" 1 passed", self.pytest("-o", "raftkv_session=true", test_it=_DJANGO))

    def test_own_settings(self) -> None:
        """With the manual's fixture, a test does not see the settings of the previous one."""
        tests = (ROOT / "docs/examples/test_page_size.py").read_text() + _SLOW_SETTINGS
        self.assertIn("= 3 passed in", self.pytest("-oraftkv_session=true", test_it=tests))

    def test_other_runner(self) -> None:
        """``environment()`` redirects the tests of ``manage.py test``."""
        require_package("django")
        self.assertRegex(self.python("manage.py", "test", "manage", manage=_MANAGE), r"Ran 1 test .*\n\nOK")

    def test_stopped_cluster(self) -> None:
        """A cluster that is not running refuses to set the variables, since no address means the default ones."""
        before = dict(os.environ)
        self.assertRaises(RuntimeError, LocalCluster().environment().__enter__)
        self.assertEqual(dict(os.environ), before)
