"""Fixtures for pytest, which loads this module in every run. The server is imported only when a test needs a node."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final, cast

import pytest

from raftkv import testing

if TYPE_CHECKING:
    from raftkv.testing.pytest_redirection import Redirection
    from raftkv.testing.pytest_requests import RequestGuard

# Aliases, since pytest before 8.4.2 evaluates the annotations of fixtures, and these names import the server.
type _Cluster = testing.LocalCluster | testing.ProcessCluster
type _Store = testing.MemoryStore

_SESSION_OPTION: Final = "raftkv_session"
_REDIRECTION: Final[pytest.StashKey[Redirection]] = pytest.StashKey()
_GUARD: Final[pytest.StashKey[RequestGuard]] = pytest.StashKey()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the option for the configuration file."""
    parser.addini(_SESSION_OPTION, "point raftkv's from_env() at one node for the whole run", type="bool")


@pytest.hookimpl(tryfirst=True)  # before conftest.py and plugins such as pytest-django import the application
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Start the node for the whole run, if the option is set."""
    if early_config.getini(_SESSION_OPTION):
        from raftkv.testing.pytest_redirection import NO_NODE, Redirection

        try:
            cluster = _make_cluster(1)
        except pytest.fail.Exception as error:
            if not (early_config.known_args_namespace.help or early_config.known_args_namespace.version):
                raise pytest.UsageError(f"{_SESSION_OPTION}: {error}") from None
            os.environ.update(NO_NODE)  # pytest still imports conftest.py
            return
        early_config.stash[_REDIRECTION] = redirection = Redirection(early_config, cluster, _guard(early_config))
        early_config.pluginmanager.register(redirection)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Refuse a run in which the option has had no effect."""
    if session.config.getini(_SESSION_OPTION) and _REDIRECTION not in session.config.stash:
        raise pytest.UsageError(f"{_SESSION_OPTION}: conftest.py loads the plugin too late; use '-p {__name__}'")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Run ``raftkv_env`` before a test's other fixtures, and register the hooks that the tests need."""
    for item in session.items:
        if "raftkv_env" in (names := getattr(item, "fixturenames", [])):
            names.sort(key=lambda name: name != "raftkv_env")  # another one may write keys, or start the application
    if any(map(_has_nodes, session.items)):
        _guard(session.config)  # now, to see the clients of earlier tests
        if find_spec("msgpack"):
            import_module("msgpack")  # under freezegun, its import warns of the replaced class datetime


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Keep Twisted's timers running in a test with nodes, which may freeze the time."""
    if _has_nodes(item) or item.config.getini(_SESSION_OPTION):
        from raftkv.testing.real_time import protect_reactor

        item.addfinalizer(protect_reactor())


@pytest.fixture(autouse=True)
def _raftkv_guard(request: pytest.FixtureRequest) -> Iterator[None]:
    """Protect the real cluster also from a test's fixtures that precede ours, such as one that deletes all keys."""
    with _guard(request.config).refusing() if _has_nodes(request.node) else nullcontext():
        yield


@pytest.fixture
def raftkv_env(request: pytest.FixtureRequest) -> Iterator[_Cluster]:
    """A running cluster without keys, which ``from_env()`` and the command ``raftkv`` use during the test.

    It needs the option ``raftkv_session``, and is the cluster of the whole run. Revisions continue from test to test.
    Faults, and the clients of its ``client()``, end with the test. With an indirect parameter, it is a new cluster with
    so many nodes; older clients and the running workers of older process pools stay with that of the run.

    A request to any other running cluster is not sent. It fails the test even if the error is caught, unless an earlier
    test has created the client. To distinguish a node from a mock, the fixture gets ``/health/live`` at such an
    address. A server with TLS counts as a node; in a child process, so does a silent one.

    All fixtures import Twisted's default reactor, so install any other one first.

    Limits:

    - For an outage or a mock, a test can point ``RAFTKV_ADDRESSES`` at a loopback port without a node. Other addresses
      are ignored, and so are the default ones and those that the variable had before the first test.
    - If your code loads the address of a stopped local cluster, do not start that cluster during the tests.
    - If a wider-scoped fixture acquires locks in the background or in another process, its setup must wait until they
      are held. Otherwise this fixture releases them.
    - A ``run`` or ``lead`` that an import or a wider-scoped fixture has started keeps its leadership. A test that
      campaigns in that election must resign by itself.
    """
    if _REDIRECTION not in request.config.stash:
        message = f"raftkv_env needs the line '{_SESSION_OPTION} = true' in pytest's configuration"
        pytest.fail(f"{message}, such as under [tool.pytest.ini_options] in pyproject.toml", pytrace=False)
    shared = request.config.stash[_REDIRECTION]
    nodes = _make_cluster(request.param) if hasattr(request, "param") else shared.emptied_cluster()
    with nodes as cluster, cluster.environment():
        yield cast("_Cluster", cluster)


@pytest.fixture
def raftkv_cluster(request: pytest.FixtureRequest) -> Iterator[_Cluster]:
    """A running, empty cluster: one node, or as many as the indirect parameter says. It does not affect ``from_env()``.

    It is a ``LocalCluster``, or a ``ProcessCluster`` if only raftkv-client is installed. A request to the addresses
    that ``from_env()`` would use fails the test, and is not sent.
    """
    with _make_cluster(getattr(request, "param", 1)) as cluster, _guard(request.config).refusing():
        yield cluster


@pytest.fixture
def raftkv_store(request: pytest.FixtureRequest) -> Iterator[_Store]:
    """An empty ``MemoryStore``. It does not affect ``from_env()``, but a request to its addresses fails the test."""
    with _failing_in_one_line():
        store = testing.MemoryStore()
    with _guard(request.config).refusing():
        yield store


def _has_nodes(item: pytest.Item) -> bool:
    return not {"raftkv_env", "raftkv_cluster", "raftkv_store"}.isdisjoint(getattr(item, "fixturenames", ()))


def _make_cluster(nodes: int) -> _Cluster:
    has_server = find_spec("raftkv.testing.local_cluster") is not None
    with _failing_in_one_line():
        return (testing.LocalCluster if has_server else testing.ProcessCluster)(nodes=nodes)


def _guard(config: pytest.Config) -> RequestGuard:
    from raftkv.testing.pytest_requests import RequestGuard

    if _GUARD not in config.stash:
        config.stash[_GUARD] = guard = RequestGuard(config, any_cluster=config.getini(_SESSION_OPTION))
        config.pluginmanager.register(guard)
    return config.stash[_GUARD]


@contextmanager
def _failing_in_one_line() -> Iterator[None]:
    """Report a missing server without a traceback."""
    try:
        yield
    except (ImportError, FileNotFoundError) as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
