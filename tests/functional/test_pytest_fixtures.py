"""The fixture ``raftkv_env`` keeps an application's tests away from the cluster that the environment names."""

import os
import subprocess
import sys

from raftkv.testing import LocalCluster
from tests.functional.example_suite import EXAMPLES, SUITE, counted_requests
from tests.functional.processes import FunctionalTestCase, environment, require_package

_OFF = "-oraftkv_session=false"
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
    assert [record.text for record in raftkv_env.client().range(prefix="")] == ["2", "1"]
    assert raftkv_cluster.client().page().revision == 0
    os.environ["RAFTKV_NAMESPACE"] = "left-behind"

@pytest.mark.parametrize("raftkv_env", [3], indirect=True)
def test_three_nodes(raftkv_env, application):
    raftkv_env.leader().kill()
    assert application.increment("order").value == 1

def test_after():
    assert [name for name in os.environ if name.startswith("RAFTKV_")] == ["RAFTKV_ADDRESSES"]
"""
_WITHOUT_OPTION = """
import os
import pytest

@pytest.fixture(scope="session")
def application():
    print("has", "run")

def test_env(application, raftkv_env):
    print("has", "run")

def test_other_fixtures(raftkv_cluster, raftkv_store):
    assert os.environ["RAFTKV_ADDRESSES"] == os.environ["REAL"]
    assert os.environ["RAFTKV_LOCK"] == "real=1"
"""
_UNTOUCHED = """
import os, sys

def test_plain():
    assert os.environ["RAFTKV_ADDRESSES"] == os.environ["REAL"]
    assert not [name for name in os.environ if name.startswith("PYTEST_RAFTKV")]
    assert "raftkv.client" not in sys.modules
"""
_FAULTS = """
import pytest
from shop import client

kept = []

def assert_healthy():
    node = kept[0].nodes[0]
    assert node.is_running
    client.set("order", "1")
    assert "disk_full" not in node.status()["alarms"]

@pytest.mark.parametrize("has_fixture", [True, False])
@pytest.mark.parametrize("faults", ["fill_disk", "delay", "kill", "fill_disk delay kill"])
class TestFault:
    def test_fault(self, raftkv_env, faults, has_fixture):
        kept.append(raftkv_env)
        for fault in faults.split():
            getattr(raftkv_env.nodes[0], fault)(*[3600] * (fault == "delay"))

    def test_next(self, request, faults, has_fixture):
        if has_fixture:
            request.getfixturevalue("raftkv_env")
        assert_healthy()
"""
_IN_PAIRS = """
def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: item.callspec.id)
"""
_LEFT_CLIENTS = """
import pytest

kept = []

def test_first(raftkv_env):
    kept.append(raftkv_env.client())
    kept[0].set("order", "1")

def test_second(raftkv_env):
    assert raftkv_env.client().set("order", "1").revision > 1
    with pytest.raises(Exception, match="closed"):
        kept[0].get("order")
"""
_POOL = """
from concurrent.futures import ProcessPoolExecutor
from raftkv.client.sync import KVClient

def count():
    with KVClient.from_env(timeout=5) as client:
        return client.increment("order").value

def in_child(function, *arguments):
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()
"""
_CHILDREN = """
import os
from concurrent.futures import ProcessPoolExecutor
import pytest
import loader
from pool import count, in_child

older = ProcessPoolExecutor(1)
older.submit(abs, 0).result()

@pytest.mark.parametrize("raftkv_env", [1, 1], indirect=True)
def test_own_nodes(raftkv_env):
    assert in_child(count) == 1
    assert raftkv_env.client().get("order") == "1"

def test_outage(monkeypatch):
    monkeypatch.setenv("RAFTKV_ADDRESSES", dead := loader.dead_address())
    assert in_child(os.getenv, "RAFTKV_ADDRESSES") == dead

def test_after_the_outage():
    assert in_child(count) == 1

def test_older_pool(raftkv_env):
    assert (in_child(count), older.submit(count).result()) == (1, 2)
    assert raftkv_env.client().get("order") == "2"

def test_environment(raftkv_env, raftkv_cluster):
    assert in_child(count) == 1
    with raftkv_cluster.environment():
        assert in_child(count) == 1
    assert in_child(count) == 2

def test_chosen_cluster(request, monkeypatch):
    in_child(abs, 0)
    cluster = request.getfixturevalue("raftkv_cluster")
    monkeypatch.setenv("RAFTKV_ADDRESSES", cluster.addresses[0])
    in_child(count)
    assert cluster.client().get("order") == "1"
"""
_WORKER = """
import asyncio, os
from twisted.internet.defer import Deferred
from raftkv.client import KVClient, aio, sync
from raftkv.client.native import NativeClient
from raftkv.errors import RaftKVError

async def write(client):
    try:
        return (await client.increment("order")).value
    except RaftKVError as error:
        return str(error)
    finally:
        await client.close()

def count(flavour, *addresses, **options):
    if flavour == "blocking":
        with sync.KVClient(*addresses, **options) as client:
            try:
                return client.increment("order").value
            except RaftKVError as error:
                return str(error)
    if flavour == "asyncio":
        return asyncio.run(write(aio.KVClient(*addresses, **options)))
    from twisted.internet.selectreactor import SelectReactor
    reactor, results = SelectReactor(), []
    client = (NativeClient if flavour == "native" else KVClient)(*addresses, reactor=reactor, **options)
    writing = lambda: Deferred.fromCoroutine(write(client)).addBoth(results.append).addBoth(lambda _: reactor.stop())
    reactor.callWhenRunning(writing)
    reactor.run(installSignalHandlers=False)
    return results[0]

def count_twice(address):
    with sync.KVClient(address) as client:
        return [client.increment("order").value for _ in range(2)]
"""
_GUARDED_CHILDREN = """
import http.server, multiprocessing, os, subprocess, sys, threading
from concurrent.futures import ProcessPoolExecutor
import pytest
import loader
from worker import count, count_twice

FLAVOURS = ["blocking", "asyncio", "twisted"]
REAL, OTHER, OTHER_RPC = (os.environ[name] for name in ("REAL", "OTHER", "OTHER_RPC"))

@pytest.fixture(scope="module", params=["forkserver", "fork"])
def child(request):
    with ProcessPoolExecutor(1, multiprocessing.get_context(request.param)) as pool:
        pool.submit(abs, 0).result()
        yield lambda *arguments, **options: pool.submit(*arguments, **options).result()

def assert_refused(text):
    assert "so nothing was sent" in text

def command(*arguments):
    return subprocess.run([sys.executable, "-m", "raftkv.cli", *arguments], capture_output=True, text=True)

@pytest.mark.parametrize("flavour", FLAVOURS)
@pytest.mark.parametrize("address", [REAL, OTHER.replace("127.0.0.1", "localhost")], ids=["real", "other"])
def test_refused(child, flavour, address):
    assert_refused(child(count, flavour, address))

def test_native(child):
    assert_refused(child(count, "native", OTHER_RPC))

def test_younger_cluster(child, raftkv_cluster):
    assert [child(count, flavour, raftkv_cluster.addresses) for flavour in FLAVOURS] == [1, 2, 3]
    assert child(count, "native", raftkv_cluster.rpc_addresses) == 4

@pytest.mark.parametrize("flavour", ["blocking", "native"])
def test_discovered(child, flavour):
    address = OTHER_RPC if flavour == "native" else OTHER.removeprefix("http://")
    assert_refused(child(count, flavour, discover=f"dns:localhost:{address.partition(':')[2]}"))

def test_outage(child):
    assert "no success within" in child(count, "blocking", f"http://{loader.dead_address()}", timeout=0.2)

class Mock(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        body = b'{"value": 7, "revision": 1}'
        self.wfile.write(b"HTTP/1.1 200 OK\\r\\nContent-Length: %d\\r\\n\\r\\n%s" % (len(body), body))

def test_mock(child):
    with http.server.HTTPServer(("127.0.0.1", 0), Mock) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        assert child(count_twice, f"http://127.0.0.1:{server.server_port}") == [7, 7]
        server.shutdown()

def test_commands(raftkv_cluster):
    own, source = raftkv_cluster.addresses[0], f"dns:localhost:{OTHER.rpartition(':')[2]}"
    assert command("set", "order", "1", "-a", own).returncode == 0
    assert_refused(command("set", "order", "1", "-a", OTHER).stderr)
    assert_refused(command("get", "order", "-a", REAL).stderr)
    assert_refused(command("set", "order", "1", "--discover", source).stderr)
    assert_refused(command("mirror", "--from", own, "--to", OTHER, "--check").stderr)
"""
_KEPT_SERVER = """
import os
import pytest
from pool import in_child

servers = set()

@pytest.mark.parametrize("fixture", ["tmp_path", "raftkv_env", "raftkv_env", "raftkv_store", "tmp_path"])
def test_kept(request, monkeypatch, fixture):
    request.getfixturevalue(fixture)
    monkeypatch.setenv("COLOUR", fixture)
    servers.add(in_child(os.getppid))
    assert len(servers) == 1

def test_changed(monkeypatch):
    assert in_child(os.getenv, "RAFTKV_NAMESPACE") is None
    monkeypatch.setenv("RAFTKV_NAMESPACE", "shop")
    assert in_child(os.getenv, "RAFTKV_NAMESPACE") == "shop"

def test_restored():
    assert in_child(os.getenv, "RAFTKV_NAMESPACE") is None
"""
_CHILDREN_WITHOUT_OPTION = """
import os
import pytest
from pool import count, in_child
from raftkv.testing import LocalCluster

def test_before():
    in_child(abs, 0)

def test_refused(raftkv_cluster):
    with pytest.raises(ValueError, match="needs-raftkv_env"):
        in_child(count)

def test_after():
    assert in_child(os.getenv, "PYTEST_RAFTKV_REFUSED") is None

def test_environment():
    in_child(abs, 0)
    with LocalCluster() as cluster, cluster.environment():
        assert in_child(count) == 1
        assert cluster.client().get("order") == "1"
    assert in_child(os.getenv, "RAFTKV_ADDRESSES") == os.environ["REAL"]
"""
_IN_A_WORKER = """
import os
from raftkv.client.sync import KVClient

def test_dotenv(raftkv_env, monkeypatch):
    monkeypatch.setenv("RAFTKV_ADDRESSES", os.environ["HIDDEN"])
    KVClient.from_env(timeout=5).set("order", "1")
"""
_MAIN_PROCESS = """
import os, loader

os.environ["HIDDEN"] = hidden = loader.dead_address()
os.environ["PYTEST_RAFTKV_REFUSED"] = f"{os.getppid()} {hidden}"
"""
_OWN_START_METHOD = """
import multiprocessing

def test_start_method(raftkv_env, raftkv_cluster):
    multiprocessing.set_start_method("spawn")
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
_SLOW_SETTINGS = """
import time
from unittest import mock

# As on a busy machine, the next test begins before the settings have seen the cleanup.
build = Settings.__init__
Settings.__init__ = lambda self, **values: time.sleep(0.2) or build(self, **values)

def test_mock():
    with mock.patch.object(type(settings), "current", Settings(batch_size=7)):
        assert settings.current.batch_size == 7
    assert settings.current.batch_size == 20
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

def test_open(shop, factory, raftkv_env):
    assert raftkv_env.client().get("shop/open") == "no"
    factory()
    atexit.register(write)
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

@pytest.mark.parametrize("fixture", ["raftkv_cluster", "raftkv_store"])
def test_innocent(request, fixture):
    request.getfixturevalue(fixture).client().set("order", "1")
    with pytest.raises(Exception, match="nothing was sent"):
        kept[0].set("order", "1")  # as its background work would

def test_unaffected(raftkv_cluster):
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
from raftkv.client.routing import route as route_module
from raftkv.client.sync import KVClient

route_module._FIRST_CHECK_SECONDS = (3600, 3600)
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
_NATIVE = """
import loader
from raftkv.client.native import NativeClient

def test_native(raftkv_env):
    NativeClient(raftkv_env.rpc_addresses)
    NativeClient(loader.dead_address())
"""
_REAL_REQUESTS = """
import contextlib, os, subprocess, sys
import pytest
from raftkv.client.sync import KVClient

def write():
    with contextlib.suppress(Exception), KVClient.from_env() as client:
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

def test_without_fixture():
    with KVClient.from_env() as client:
        assert client.get("order") is None
"""
_OTHER_CLUSTERS = """
import contextlib, http.server, os, threading
import pytest
from raftkv.client.native import NativeClient
from raftkv.client.sync import KVClient

@pytest.mark.parametrize("name", ["REAL", "OTHER"])
@pytest.mark.parametrize("raftkv_env", [1], indirect=True)
def test_bad_address(raftkv_env, name):
    with contextlib.suppress(Exception), KVClient(os.environ[name].replace("127.0.0.1", "localhost")) as client:
        client.set("order", "1")

def test_bad_native(raftkv_env):
    NativeClient(os.environ["OTHER_RPC"])

def test_mock(raftkv_env):
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with KVClient(f"http://127.0.0.1:{server.server_port}") as client, pytest.raises(Exception, match="501"):
            client.get("order", timeout=1)
        server.shutdown()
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
            variables = environment({**variables, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}, str(EXAMPLES))
            command = [sys.executable, "-B", *arguments]
            before = counted_requests(real.addresses[0])
            done = subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)
            self.has_reached_real = counted_requests(real.addresses[0]) != before
            self.assertEqual(real.client().page().revision, 0, done.stdout)
        return done.stdout + done.stderr

    def pytest(self, *arguments: str, **modules: str) -> str:
        """Run pytest with the option in its file."""
        (self.folder / "pytest.ini").write_text("[pytest]\nraftkv_session = true\n")
        return self.python("-mpytest", "-praftkv.testing.pytest_plugin", "-pno:cacheprovider", *arguments, **modules)

    def test_redirection(self) -> None:
        """Clients, commands and earlier fixtures use the nodes of raftkv_env, which are not those of raftkv_cluster."""
        self.assertIn(" 3 passed in", self.pytest(test_it=_ORDINARY))

    def test_without_option(self) -> None:
        """Without the option, neither a test with raftkv_env nor its fixtures run. The other fixtures work."""
        output = self.pytest(_OFF, "-s", test_it=_WITHOUT_OPTION)
        self.assertRegex(output, "_\nraftkv_env needs the line 'raftkv_session = true' .*\n=")
        self.assertNotIn("has run", output)
        self.assertIn(" 1 passed, 1 error in", output)

    def test_untouched_run(self) -> None:
        """A run without the option and the fixtures keeps its variables, and does not import the client."""
        self.assertIn("= 1 passed in", self.pytest(_OFF, test_it=_UNTOUCHED))

    def test_late_plugin(self) -> None:
        """No test runs if the option cannot act, since only conftest.py loads the plugin."""
        (self.folder / "pytest.ini").write_text("[pytest]\nraftkv_session = true\n")
        output = self.python("-mpytest", conftest="pytest_plugins = 'raftkv.testing.pytest_plugin'", test_it=_UNTOUCHED)
        self.assertIn("too late; use '-p raftkv.testing.pytest_plugin'", output)
        self.assertNotIn("passed", output)

    def test_missing_command(self) -> None:
        """Without the server and its command, a run fails in one line. --help works, and reaches no cluster."""
        client_only = "import os, sys; os.environ['PATH'] = ''; sys.modules['raftkv.testing.local_cluster'] = None"
        modules = {"client_only": client_only, "shop": _SHOP, "conftest": "import shop; shop.client.set('order', '1')"}
        self.assertRegex(self.pytest("-pclient_only", **modules), r"\AERROR: .*raftkv is not on the path.*\s*\Z")
        self.assertIn("raftkv_session (bool)", self.pytest("-pclient_only", "--help"))

    def test_faults(self) -> None:
        """A fault ends with its test, also if the next test does not have the fixture."""
        self.assertIn("= 16 passed in", self.pytest("-x", shop=_SHOP, conftest=_IN_PAIRS, test_it=_FAULTS))

    def test_left_clients(self) -> None:
        """The clients of the fixture are closed after their test, and the revisions continue."""
        self.assertIn("= 2 passed in", self.pytest(test_it=_LEFT_CLIENTS))

    def test_stopped_shared_cluster(self) -> None:
        """The error says what to do if a test stops the cluster of the run."""
        output = self.pytest(test_it="def test_outage(raftkv_env): raftkv_env.stop()")
        self.assertIn("has stopped the cluster that all tests share; use kill()", output)

    def test_children(self) -> None:
        """A child of the default start method gets the variables of its moment, and an older pool still works."""
        self.assertIn("= 7 passed in", self.pytest(loader=_LOADER, pool=_POOL, test_it=_CHILDREN))

    def test_addresses_in_children(self) -> None:
        """A child is refused at other nodes, wherever it has their addresses from, and reaches younger test nodes."""
        with LocalCluster() as other:
            setup = f"import os; os.environ.update(OTHER={other.addresses[0]!r}, OTHER_RPC={other.rpc_addresses[0]!r})"
            output = self.pytest(conftest=setup, loader=_LOADER, worker=_WORKER, test_it=_GUARDED_CHILDREN)
            self.assertEqual(other.client().page().revision, 0, output)
        self.assertIn("= 25 passed", output)

    def test_fork_server(self) -> None:
        """Tests share the fork server until one changes a variable of raftkv."""
        self.assertIn("= 7 passed in", self.pytest(pool=_POOL, test_it=_KEPT_SERVER))

    def test_children_without_option(self) -> None:
        """Such a child is refused the real cluster only during raftkv_cluster, and follows ``environment()``."""
        self.assertIn("= 4 passed in", self.pytest(_OFF, pool=_POOL, test_it=_CHILDREN_WITHOUT_OPTION))

    def test_addresses_of_the_main_process(self) -> None:
        """A worker, as of pytest-xdist, ignores the real addresses that its main process has hidden."""
        self.assertIn(
            "= 1 passed in", self.pytest("-pearly", loader=_LOADER, early=_MAIN_PROCESS, test_it=_IN_A_WORKER)
        )

    def test_own_start_method(self) -> None:
        """The fixtures leave the choice of the start method to the program."""
        self.assertIn("= 1 passed in", self.pytest(test_it=_OWN_START_METHOD))

    def with_other_cluster(self, *arguments: str, **modules: str) -> str:
        """Run pytest beside a second cluster, which must get no write either."""
        with LocalCluster() as other:
            setup = f"import os; os.environ.update(OTHER={other.addresses[0]!r}, OTHER_RPC={other.rpc_addresses[0]!r})"
            output = self.pytest(*arguments, conftest=setup, **modules)
            self.assertEqual(other.client().page().revision, 0, output)
        self.assertNotRegex(output, r"(FAILED|ERROR) test_it.py::test_(?!bad)")
        self.assertRegex(output, r"real cluster at http://\S+:\d+, so nothing was sent; use the fixture's")
        return output

    def test_real_requests(self) -> None:
        """Without the option, a fixture's test cannot send a request to the environment's cluster, and fails."""
        self.assertIn(" 2 failed, 4 passed, 1 error in", self.with_other_cluster(_OFF, test_it=_REAL_REQUESTS))

    def test_other_clusters(self) -> None:
        """With the option, that applies to any other running cluster, but not to a mock."""
        self.assertIn(" 3 failed, 1 passed in", self.with_other_cluster(test_it=_OTHER_CLUSTERS))

    def test_innocent_tests(self) -> None:
        """No test fails because another one's client exists, or is refused meanwhile."""
        output = self.pytest(_OFF, test_it=_OLDER_CLIENTS)
        self.assertIn("FAILED test_it.py::test_bad_client", output)
        self.assertIn(" 1 failed, 4 passed in", output)

    def test_retries_without_a_node(self) -> None:
        """No test fails because a cache retries at an address where nothing listens."""
        setup = "import loader; loader.load(loader.dead_address())"
        self.assertIn("= 1 passed in", self.pytest(_OFF, loader=_LOADER, conftest=setup, test_it=_RETRYING_CACHE))

    def test_no_list_of_members(self) -> None:
        """The client of an import does not ask the real cluster for its members during a test."""
        self.assertIn("= 1 passed in", self.pytest(_OFF, test_it=_LEARNING_CLIENT))

    def test_real_cluster(self) -> None:
        """With the option turned off on the command line, a test reaches the real cluster."""
        test = "from shop import client\ndef test_real(): assert client.get('order') is None"
        self.assertIn("= 1 passed in", self.pytest(_OFF, shop=_SHOP, test_it=test))
        self.assertTrue(self.has_reached_real)

    def test_cost(self) -> None:
        """The check of a request does not grow with the nodes of earlier tests."""
        self.assertIn("= 1 passed in", self.pytest(test_it=_COST))

    def test_session(self) -> None:
        """With the option, even a client of conftest.py uses the node, which runs without keys for each test."""
        self.assertIn(" 2 passed in", self.pytest(shop=_SHOP, conftest="import shop", test_it=_AT_IMPORT))

    def test_long_fixtures(self) -> None:
        """A fixture that outlives its test is cleaned up on a test node, and an exit handler gets an error."""
        output = self.pytest(test_it=_LONG_FIXTURES)
        self.assertIn(" 2 passed in", output)
        self.assertIn("pytest-has-stopped-its-nodes", output)

    def test_overwritten_variables(self) -> None:
        """With the option, the variables lead only to the tests' nodes."""
        output = self.pytest(test_it=_DOTENV)
        self.assertRegex(output, "(?s)nothing was sent.*FAILED test_it.py::test_own_settings.* 1 failed, 3 passed in")

    def test_chosen_addresses(self) -> None:
        """A test may point the variables at a dead port or a mock, without a warning."""
        self.assertIn(
            "= 6 passed", self.pytest("-Werror::pytest.PytestWarning", loader=_LOADER, test_it=_CHOSEN + _NATIVE)
        )

    def test_outages(self) -> None:
        """A test may choose a loopback port without a node, except that of an import. Its choice ends with it."""
        with LocalCluster() as other:
            setup = f"{_OUTAGE_FIXTURE}\nos.environ['OTHER'] = {other.addresses[0]!r}"
            output = self.pytest("-Werror::pytest.PytestWarning", loader=_LOADER, conftest=setup, test_it=_OUTAGES)
            self.assertEqual(other.client().page().revision, 0, output)
        self.assertIn("= 25 passed in", output)

    def test_address_in_the_code(self) -> None:
        """Even with the option, the request of such a client is refused."""
        shop = "import os" + _SHOP.replace(".from_env()", '(os.environ["REAL"])')
        using = "from conftest import client\ndef test_write(): client.set('order', '1')"
        failed = self.pytest(conftest=shop, test_it=using)
        self.assertRegex(failed, r"(?s)real cluster at http://127.0.0.1:\d+.* 1 failed in")

    def test_left_locks(self) -> None:
        """With the option, a test's locks end before the next test. A longer fixture keeps what it holds."""
        self.assertIn(" 2 passed in", self.pytest(shop=_SHOP, test_it=_LOCKS))

    def test_shared_leaders(self) -> None:
        """A candidate of an import or of a longer fixture keeps a leadership that it wins later; a test's does not."""
        late = "import test_it; test_it.start('late')"
        self.assertIn("= 6 passed", self.pytest(shop=_SHOP, late=late, test_it=_LEADERS))

    def test_frozen_time(self) -> None:
        """Nodes and clients keep the real time under freezegun and time-machine."""
        require_package("freezegun")
        require_package("time_machine")
        self.assertIn("= 8 passed in", self.pytest("--tb=short", test_it=_FROZEN))

    def test_examples(self) -> None:
        """The manual's examples for FastAPI, Django and Celery pass, and the real cluster receives no request."""
        for name in ("fastapi", "httpx2", "django", "celery"):
            require_package(name)
        self.assertIn("= 6 passed", self.pytest(**SUITE))
        self.assertFalse(self.has_reached_real)

    def test_order_worker(self) -> None:
        """The manual's test of a worker of ``share`` passes."""
        modules = {name: (EXAMPLES / f"{name}.py").read_text() for name in ("order_worker", "test_order_worker")}
        self.assertIn("= 1 passed in", self.pytest(**modules))
        self.assertFalse(self.has_reached_real)

    def test_own_settings(self) -> None:
        """With the manual's fixture, a test does not see the settings of the previous one."""
        tests = SUITE["test_shop"] + _SLOW_SETTINGS
        self.assertIn("= 4 passed in", self.pytest(test_it=tests))

    def test_other_runner(self) -> None:
        """``environment()`` redirects the tests of ``manage.py test``."""
        require_package("django")
        self.assertRegex(self.python("manage.py", "test", "manage", manage=_MANAGE), r"Ran 1 test .*\n\nOK")

    def test_stopped_cluster(self) -> None:
        """A cluster that is not running refuses to set the variables, since no address means the default ones."""
        before = dict(os.environ)
        self.assertRaises(RuntimeError, LocalCluster().environment().__enter__)
        self.assertEqual(dict(os.environ), before)
