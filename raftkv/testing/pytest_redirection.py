"""Keeps a run of pytest away from the real cluster, also with clients and fixtures that outlive a test.

:mod:`raftkv.testing.pytest_plugin` registers these hooks only in a run that uses ``raftkv_env`` or ``raftkv_session``.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
import threading
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from traceback import walk_stack
from types import NoneType
from typing import Any, Final, TypeAlias
from weakref import WeakSet

import pytest

from raftkv.client.handles import CAMPAIGNS, RUNNER_OBSERVERS, RUNNERS_FROM_ENV, CallsHandle
from raftkv.client.operations.operation import ELECTIONS
from raftkv.client.programs.call_runner import CallRunner
from raftkv.common.node_urls import TEST_CLUSTERS, endpoint, nodes_in
from raftkv.errors import LockNotHeld
from raftkv.testing.pytest_requests import RequestGuard
from raftkv.testing.pytest_variables import AddressChanges
from raftkv.testing.temporary_cluster import TEST_ADDRESSES, TemporaryCluster, own_variables

_Cluster: TypeAlias = TemporaryCluster[Any]
_Fixture: TypeAlias = "pytest.FixtureDef[Any]"
_Locks: TypeAlias = set[tuple[str, object]]  # names, each with its token or with a key of CAMPAIGNS

_USE_OPTION: Final = "set 'raftkv_session = true' in pytest's configuration"
_USE_FROM_ENV: Final = "create it with from_env(), without addresses"
_NO_NODE: Final = "http://pytest-has-stopped-its-nodes:0"  # invalid, so clients and commands fail at once, and show it
_WITHOUT_CLEANUP: Final = (
    "raftkv_env",
    "raftkv_cluster",
    "raftkv_store",
    "_raftkv_guard",
    "monkeypatch",
    "tmp_path_factory",
)


class Redirection:
    """What runs with and without ``raftkv_session`` share."""

    def __init__(self, config: pytest.Config) -> None:
        self._resources = ExitStack()
        config.add_cleanup(self._resources.close)
        RUNNER_OBSERVERS.append(self._note_client)
        self._resources.callback(RUNNER_OBSERVERS.remove, self._note_client)
        self._is_redirected = True
        self._changes = AddressChanges(lambda: self._is_redirected)
        config.pluginmanager.register(self._changes)
        # Registered last, so that it runs before the application's exit handlers.
        stopped = dict.fromkeys(("RAFTKV_ADDRESSES", TEST_CLUSTERS), _NO_NODE)
        self._resources.callback(atexit.register, os.environ.update, stopped)

    def _note_client(self, runner: CallRunner) -> None:
        """Called for each new HTTP client."""
        raise NotImplementedError


class RunRedirection(Redirection):
    """With ``raftkv_session``: starts one cluster for the whole run."""

    def __init__(self, config: pytest.Config, cluster: _Cluster, guard: RequestGuard) -> None:
        super().__init__(config)
        self._cluster = self._resources.enter_context(cluster)
        self._resources.enter_context(pytest.MonkeyPatch.context()).setenv(TEST_CLUSTERS, "")
        self._resources.enter_context(guard.refusing(any_cluster=True))
        self._resources.enter_context(cluster.environment())
        self._lasting_locks: dict[_Fixture | None, _Locks] = {}  # by their fixture; None for the imports
        self._lasting_threads: dict[_Fixture | None, set[threading.Thread]] = {}  # likewise

    def note_imports(self) -> None:
        """Note the state after the collection, if a test uses ``raftkv_env``."""
        self._lasting_locks[None] = self._locks()
        self._lasting_threads[None] = set(threading.enumerate()) - {threading.current_thread()}

    def emptied_cluster(self) -> _Cluster:
        """Return the cluster without keys, and without the locks of earlier tests."""
        self._cluster.nodes[0].start()  # an earlier test may have killed it
        lasting = {lock for locks in self._lasting_locks.values() for lock in locks}
        threads = {None, *(each.ident for some in self._lasting_threads.values() for each in some if each.is_alive())}
        # By name, since a candidate may win later, and each term has another token.
        elections = {lock[0] for lock, thread in _campaigns().items() if lock in lasting or thread in threads}
        with self._cluster.client() as client:
            client.delete_range(all_keys=True)
            held = [each for each in client.locks() if each.name not in elections]
            for lock in [each for each in held if (each.name, each.token) not in lasting]:
                with suppress(LockNotHeld):  # its holder was faster
                    for _ in range(1 + lock.waiting):
                        client.unlock(lock.name)
        return self._cluster

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, fixturedef: _Fixture) -> Iterator[None]:
        """Note the locks and threads of a fixture that outlives its test."""
        if is_lasting := self._lasting_locks and fixturedef.scope != "function":
            before, threads = self._locks(), set(threading.enumerate())
        yield
        if is_lasting:
            self._lasting_threads[fixturedef] = set(threading.enumerate()) - threads
            self._lasting_locks[fixturedef] = self._locks() - before

    def pytest_fixture_post_finalizer(self, fixturedef: _Fixture) -> None:
        """Forget them."""
        self._lasting_locks.pop(fixturedef, None)
        self._lasting_threads.pop(fixturedef, None)

    def _locks(self) -> _Locks:
        if not self._cluster.nodes[0].is_running:
            return set()
        with self._cluster.client() as client:
            return {*((lock.name, lock.token) for lock in client.locks()), *_campaigns()}

    def _note_client(self, runner: CallRunner) -> None:
        if self._changes.foreign & _addresses(runner) - TEST_ADDRESSES:
            pytest.fail(
                f"RAFTKV_ADDRESSES was overwritten, so a client would use {_targets([runner])}; {_USE_FROM_ENV}"
            )


@dataclass
class _Cleanup:
    """The end of a fixture. ``environment`` is entered before its finalizers, and closed after them."""

    request: pytest.FixtureRequest
    has_real_client: bool  #: whether the setup has created one
    has_variables: bool  #: whether the setup has changed the real ones, which the cleanup must then see
    environment: ExitStack = field(default_factory=ExitStack)
    has_begun: bool = False

    def check_client(self, runner: CallRunner) -> None:
        """Refuse a new client with the real addresses of the variables, and warn if real keys may remain."""
        fixture = f"the fixture {self.request.fixturename} has served a test with raftkv_env"
        if {*map(endpoint, _addresses(runner))} & {*map(endpoint, nodes_in(os.environ) - TEST_ADDRESSES)}:
            pytest.fail(f"{fixture}, so its cleanup must not use {_targets([runner])}; {_USE_FROM_ENV}")
        if self.has_real_client and _is_for_tests(runner):
            _warn(f"{fixture}, so it is cleaned up on a test node; use a separate fixture for the real cluster")


class SingleRedirection(Redirection):
    """Without ``raftkv_session``: only the tests with ``raftkv_env`` are redirected, each to its own cluster."""

    def __init__(self, config: pytest.Config, make_cluster: Callable[[], _Cluster]) -> None:
        super().__init__(config)
        self._make_cluster = make_cluster
        self._is_redirected = False
        self._real_clients = 0  # created without redirection
        self._imported: list[CallRunner] = []
        self._of_this_test: WeakSet[CallRunner] = WeakSet()
        self._of_earlier_tests: WeakSet[CallRunner] = WeakSet()
        self._cleanups: dict[_Fixture, _Cleanup] = {}

    def note_imports(self) -> None:
        """Note the clients that the imports have created, whatever the source of their addresses."""
        # Not isinstance(), which would evaluate lazy objects such as Django's settings.
        clients = [each for each in gc.get_objects() if CallsHandle in type(each).__mro__]
        self._imported = [each._runner for each in clients if hasattr(each, "_runner")]  # unless its creation failed

    @contextmanager
    def during_test(self, request: pytest.FixtureRequest) -> Iterator[None]:
        """Surround a test with ``raftkv_env``; fail it if an older client could reach the real cluster."""
        if older := self._imported or _open(RUNNERS_FROM_ENV):
            fixed = [runner for runner in older if not RUNNERS_FROM_ENV.get(runner)]
            pytest.fail(
                f"a raftkv client for {_targets(fixed or older)} was created at import or before this test, so it "
                f"would not use the nodes of raftkv_env; {_USE_FROM_ENV if fixed else _USE_OPTION}",
                pytrace=False,
            )
        self._is_redirected = True
        try:
            yield
        finally:
            self._is_redirected = False
            self._of_earlier_tests.update(runner for runner in self._of_this_test if not runner.closing.is_set)
            self._of_this_test.clear()
            RUNNERS_FROM_ENV.clear()  # leaving a client open does not fail the next test
            for fixture, cleanup in self._cleanups.items():
                if fixture.argname in request.fixturenames:  # also an older one: it may be a factory of keys
                    cleanup.request.addfinalizer(partial(self._begin_cleanup, cleanup))

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, fixturedef: _Fixture, request: pytest.FixtureRequest) -> Generator[None, Any, None]:
        """Note a fixture, unless its cleanup concerns only the real cluster."""
        real_clients, variables = self._real_clients, own_variables()
        outcome = yield
        has_real_client = real_clients != self._real_clients
        # Through a plain value, a later test cannot add anything to the cleanup.
        is_plain = outcome.excinfo is not None or type(outcome.get_result()) in (NoneType, bool, int, str)
        if not (has_real_client and is_plain) and fixturedef.argname not in _WITHOUT_CLEANUP:
            has_variables = not self._is_redirected and variables != own_variables()
            self._cleanups[fixturedef] = _Cleanup(request, has_real_client, has_variables)

    def pytest_fixture_post_finalizer(self, fixturedef: _Fixture) -> None:
        """End the redirection of a cleanup."""
        if (cleanup := self._cleanups.pop(fixturedef, None)) is not None:
            cleanup.environment.close()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        """Explain a failure that a shared client may have caused."""
        if call.excinfo is None or call.excinfo.errisinstance((pytest.skip.Exception, pytest.xfail.Exception)):
            return
        text = call.excinfo.exconly()  # a cleanup that has failed may have closed its client
        named = [runner for runner in self._of_earlier_tests if any(each in text for each in _addresses(runner))]
        if shared := named or _open(self._of_earlier_tests):
            call.excinfo.value.add_note(
                f"A raftkv client has outlived its test's node at {_targets(shared[:1])}. "
                f"If tests or fixtures share it, {_USE_OPTION}."
            )

    @cached_property
    def _spare_cluster(self) -> _Cluster:
        return self._resources.enter_context(self._make_cluster())

    def _begin_cleanup(self, cleanup: _Cleanup) -> None:
        if cleanup.has_begun:
            return
        cleanup.has_begun = True
        patch = cleanup.environment.enter_context(pytest.MonkeyPatch.context())
        patch.setenv(TEST_CLUSTERS, _NO_NODE)  # pytest runs the other finalizers even if the node does not start
        RUNNER_OBSERVERS.append(cleanup.check_client)
        cleanup.environment.callback(RUNNER_OBSERVERS.remove, cleanup.check_client)
        spare = self._spare_cluster
        patch.setenv(TEST_CLUSTERS, " ".join([*spare.addresses, *nodes_in(os.environ) & TEST_ADDRESSES]))
        if not cleanup.has_variables:
            cleanup.environment.enter_context(spare.environment())
        cleanup.environment.callback(_forget_clients_of, spare)

    def _note_client(self, runner: CallRunner) -> None:
        if not self._is_redirected:
            self._real_clients += not _is_for_tests(runner)
            return
        if _addresses(runner) & nodes_in(os.environ) & TEST_ADDRESSES:
            self._of_this_test.add(runner)


def _warn(message: str) -> None:
    """Warn at the line that has called raftkv."""
    modules = [frame.f_globals.get("__name__", "") for frame, _ in walk_stack(sys._getframe())]
    level = next((place for place, name in enumerate(modules, 1) if not name.startswith("raftkv.")), 1)
    warnings.warn(message, pytest.PytestWarning, stacklevel=level)


def _campaigns() -> dict[tuple[str, object], int | None]:
    """Return the lock and the thread of each ``lead`` and ``run``. Other threads may add some meanwhile."""
    found = {key: CAMPAIGNS[key] for weak in CAMPAIGNS.keyrefs() if (key := weak()) is not None}
    return {(ELECTIONS + name.decode(), key): thread for key, (name, thread) in found.items()}


def _addresses(runner: CallRunner) -> set[str]:
    return set(runner._parts.core.route.addresses)  # runner.core would bind the client to the running event loop


def _is_for_tests(runner: CallRunner) -> bool:
    return (_addresses(runner) or {os.environ.get("RAFTKV_DISCOVER", "")}) <= TEST_ADDRESSES


def _targets(runners: Iterable[CallRunner]) -> str:
    return ", ".join(sorted({each for runner in runners for each in _addresses(runner) or ["discovered nodes"]}))


def _forget_clients_of(cluster: _Cluster) -> None:
    for runner in [each for each in RUNNERS_FROM_ENV if _addresses(each) == set(cluster.addresses)]:
        del RUNNERS_FROM_ENV[runner]


def _open(runners: Iterable[CallRunner]) -> list[CallRunner]:
    """Return the runners of a weak collection that are neither closed nor garbage."""
    if any(not runner.closing.is_set for runner in runners):
        gc.collect()
    return [runner for runner in runners if not runner.closing.is_set]
