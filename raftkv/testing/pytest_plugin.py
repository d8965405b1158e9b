"""Fixtures for pytest, which loads this module in every run. The server is imported only when a test needs a node."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from typing import Final, TypeAlias

import pytest

from raftkv import testing

_Cluster: TypeAlias = "testing.LocalCluster | testing.ProcessCluster"

_SESSION_OPTION: Final = "raftkv_session"
_SESSION_CLUSTER: Final = pytest.StashKey[_Cluster]()
_HAS_IMPORTED_CLIENT: Final = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the option for the configuration file."""
    parser.addini(_SESSION_OPTION, "point raftkv's from_env() at one node for the whole run", type="bool")


@pytest.hookimpl(tryfirst=True)  # before conftest.py and plugins such as pytest-django import the application
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Start the node for the whole run, if the option is set."""
    if early_config.getini(_SESSION_OPTION):
        resources = ExitStack()
        early_config.add_cleanup(resources.close)
        try:
            cluster = _make_cluster(1)
        except pytest.fail.Exception as error:
            raise pytest.UsageError(f"{_SESSION_OPTION}: {error}") from None
        resources.enter_context(cluster)
        resources.enter_context(cluster.environment())
        early_config.stash[_SESSION_CLUSTER] = cluster


def pytest_collection_finish(session: pytest.Session) -> None:
    """Run ``raftkv_env`` before a test's other fixtures, and note whether the imports have created a client."""
    users = [names for item in session.items if "raftkv_env" in (names := getattr(item, "fixturenames", []))]
    for names in users:
        names.sort(key=lambda name: name != "raftkv_env")  # another one may start the application
    if users and _SESSION_CLUSTER not in session.config.stash:
        session.config.stash[_HAS_IMPORTED_CLIENT] = _has_client()


@pytest.fixture
def raftkv_env(request: pytest.FixtureRequest) -> Iterator[_Cluster]:
    """A running cluster without keys, which ``from_env()`` and the command ``raftkv`` use during the test.

    It is that of ``raftkv_cluster``, or with the option ``raftkv_session`` that of the whole run. With an indirect
    parameter, it is a new one with so many nodes.
    """
    from raftkv.client.handles import ENGINES_FROM_ENV

    stash = request.config.stash
    if _SESSION_CLUSTER not in stash and (stash.get(_HAS_IMPORTED_CLIENT, False) or _has_client_from_env()):
        pytest.fail(
            "a raftkv client was created at import or before this test, so it would not use the nodes of raftkv_env; "
            f"set '{_SESSION_OPTION} = true' in pytest's configuration",
            pytrace=False,
        )
    with ExitStack() as resources:
        if hasattr(request, "param"):
            cluster = _make_cluster(request.param)
            resources.enter_context(cluster)
        elif _SESSION_CLUSTER in stash:
            cluster = stash[_SESSION_CLUSTER]
            cluster.nodes[0].start()  # an earlier test may have killed it
            with cluster.client() as client:
                client.delete_prefix("")
        else:
            cluster = request.getfixturevalue("raftkv_cluster")
        with cluster.environment():
            yield cluster
    ENGINES_FROM_ENV.clear()  # those of this test cannot reach a real cluster


@pytest.fixture
def raftkv_cluster(request: pytest.FixtureRequest) -> Iterator[_Cluster]:
    """A running, empty cluster: one node, or as many as the indirect parameter says. It does not affect ``from_env()``.

    It is a ``LocalCluster``, or a ``ProcessCluster`` if only raftkv-client is installed.
    """
    with _make_cluster(getattr(request, "param", 1)) as cluster:
        yield cluster


@pytest.fixture
def raftkv_store() -> testing.MemoryStore:
    """An empty ``MemoryStore``. It does not affect ``from_env()``."""
    with _failing_in_one_line():
        return testing.MemoryStore()


def _make_cluster(nodes: int) -> _Cluster:
    has_server = find_spec("raftkv.testing.local_cluster") is not None
    with _failing_in_one_line():
        return (testing.LocalCluster if has_server else testing.ProcessCluster)(nodes=nodes)


def _has_client() -> bool:
    """Return whether this process has a client, whatever the source of its addresses."""
    handles = sys.modules.get("raftkv.client.handles")
    # Not isinstance(), which would evaluate lazy objects such as Django's settings.
    return handles is not None and any(handles.CallsHandle in kind.__mro__ for kind in map(type, gc.get_objects()))


def _has_client_from_env() -> bool:
    """Return whether a client of ``from_env()`` is open, such as that of a module which an earlier test imported."""
    from raftkv.client.handles import ENGINES_FROM_ENV

    if ENGINES_FROM_ENV:
        gc.collect()
    return any(not engine.closing.is_set for engine in ENGINES_FROM_ENV)


@contextmanager
def _failing_in_one_line() -> Iterator[None]:
    """Report a missing server without a traceback."""
    try:
        yield
    except (ImportError, FileNotFoundError) as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
