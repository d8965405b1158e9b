"""Keeps a run of pytest away from the real cluster, also with clients and fixtures that outlive a test.

:mod:`raftkv.testing.pytest_plugin` registers these hooks only in a run that uses ``raftkv_env`` or ``raftkv_session``.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import warnings
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from traceback import walk_stack
from types import NoneType
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

import pytest

from raftkv.client.handles import RUNNER_OBSERVERS, ElectionHandle
from raftkv.client.operations.operation import ELECTIONS
from raftkv.client.programs.call_runner import CallRunner
from raftkv.common.node_urls import TEST_CLUSTERS, nodes_in
from raftkv.errors import LockNotHeld
from raftkv.testing.pytest_requests import RequestGuard
from raftkv.testing.temporary_cluster import TemporaryCluster, is_test_node, own_variables

type _Cluster = TemporaryCluster[Any]
type _Fixture = pytest.FixtureDef[Any]
type _Locks = set[tuple[str, object]]  # names, each with its token or with a campaign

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

    def __init__(self, config: pytest.Config, guard: RequestGuard) -> None:
        self._guard = guard
        self._resources = ExitStack()
        config.add_cleanup(self._resources.close)
        # Registered last, so that it runs before the application's exit handlers.
        stopped = dict.fromkeys(("RAFTKV_ADDRESSES", TEST_CLUSTERS), _NO_NODE)
        self._resources.callback(atexit.register, os.environ.update, stopped)


class RunRedirection(Redirection):
    """With ``raftkv_session``: starts one cluster for the whole run."""

    def __init__(self, config: pytest.Config, cluster: _Cluster, guard: RequestGuard) -> None:
        super().__init__(config, guard)
        self._cluster = self._resources.enter_context(cluster)
        patch = self._resources.enter_context(pytest.MonkeyPatch.context())
        patch.setenv(TEST_CLUSTERS, "")
        self._campaigns = _Campaigns(patch)
        self._resources.enter_context(guard.refusing(any_cluster=True))
        self._resources.enter_context(cluster.environment())
        self._lasting_locks: dict[_Fixture | None, _Locks] = {}  # by their fixture; None for the imports
        self._lasting_threads: dict[_Fixture | None, set[threading.Thread]] = {}  # likewise

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Note what the imports have done."""
        self._guard.note_variables()
        if not any("raftkv_env" in getattr(item, "fixturenames", ()) for item in session.items):
            return
        self._lasting_locks[None] = self._locks()
        self._lasting_threads[None] = set(threading.enumerate()) - {threading.current_thread()}

    def emptied_cluster(self) -> _Cluster:
        """Return the cluster without keys, and without the locks of earlier tests."""
        self._cluster.nodes[0].start()  # an earlier test may have killed it
        lasting = {lock for locks in self._lasting_locks.values() for lock in locks}
        threads = {None, *(each.ident for some in self._lasting_threads.values() for each in some if each.is_alive())}
        campaigns = self._campaigns.current()
        # By name, since a candidate may win later, and each term has another token.
        elections = {lock[0] for lock, thread in campaigns.items() if lock in lasting or thread in threads}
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
            return {*((lock.name, lock.token) for lock in client.locks()), *self._campaigns.current()}


@dataclass
class _Cleanup:
    """The end of a fixture. ``environment`` is entered before its finalizers, and closed after them."""

    request: pytest.FixtureRequest
    has_real_client: bool  #: whether the setup has created one
    has_variables: bool  #: whether the setup has changed the real ones, which the cleanup must then see
    environment: ExitStack = field(default_factory=ExitStack)
    has_begun: bool = False

    def check_client(self, runner: CallRunner) -> None:
        """Warn if real keys may remain."""
        if self.has_real_client and _is_for_tests(runner):
            message = (
                f"the fixture {self.request.fixturename} has served a test with raftkv_env, so it is cleaned up on a "
                "test node; use a separate fixture for the real cluster"
            )
            warnings.warn(message, pytest.PytestWarning, stacklevel=1)


class SingleRedirection(Redirection):
    """Without ``raftkv_session``: only the tests with ``raftkv_env`` are redirected, each to its own cluster."""

    def __init__(self, config: pytest.Config, make_cluster: Callable[[], _Cluster], guard: RequestGuard) -> None:
        super().__init__(config, guard)
        RUNNER_OBSERVERS.append(self._note_client)
        self._resources.callback(RUNNER_OBSERVERS.remove, self._note_client)
        self._make_cluster = make_cluster
        self._is_redirected = False
        self._real_clients = 0  # created without redirection
        self._of_this_test: WeakSet[CallRunner] = WeakSet()
        self._of_earlier_tests: WeakSet[CallRunner] = WeakSet()
        self._cleanups: dict[_Fixture, _Cleanup] = {}

    @contextmanager
    def during_test(self, request: pytest.FixtureRequest) -> Iterator[None]:
        """Surround a test with ``raftkv_env``."""
        self._is_redirected = True
        try:
            yield
        finally:
            self._is_redirected = False
            self._of_earlier_tests.update(runner for runner in self._of_this_test if not runner.closing.is_set)
            self._of_this_test.clear()
            for fixture, cleanup in self._cleanups.items():
                if fixture.argname in request.fixturenames:  # also an older one: it may be a factory of keys
                    cleanup.request.addfinalizer(partial(self._begin_cleanup, cleanup))

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, fixturedef: _Fixture, request: pytest.FixtureRequest) -> Generator[None, Any]:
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
        if shared := named or [runner for runner in self._of_earlier_tests if not runner.closing.is_set]:
            call.excinfo.value.add_note(
                f"A raftkv client has outlived its test's node at {', '.join(sorted(_addresses(shared[0])))}. "
                "If tests or fixtures share it, set 'raftkv_session = true' in pytest's configuration."
            )

    @cached_property
    def _spare_cluster(self) -> _Cluster:
        return self._resources.enter_context(self._make_cluster())

    def _begin_cleanup(self, cleanup: _Cleanup) -> None:
        if cleanup.has_begun:
            return
        cleanup.has_begun = True
        cleanup.environment.enter_context(self._guard.refusing(any_cluster=True))  # it may use an older client
        patch = cleanup.environment.enter_context(pytest.MonkeyPatch.context())
        patch.setenv(TEST_CLUSTERS, _NO_NODE)  # pytest runs the other finalizers even if the node does not start
        RUNNER_OBSERVERS.append(cleanup.check_client)
        cleanup.environment.callback(RUNNER_OBSERVERS.remove, cleanup.check_client)
        spare = self._spare_cluster
        patch.setenv(TEST_CLUSTERS, " ".join([*spare.addresses, *filter(is_test_node, nodes_in(os.environ))]))
        if not cleanup.has_variables:
            cleanup.environment.enter_context(spare.environment())

    def _note_client(self, runner: CallRunner) -> None:
        if not self._is_redirected:
            self._real_clients += not _is_for_tests(runner)
            return
        if any(map(is_test_node, _addresses(runner) & nodes_in(os.environ))):
            self._of_this_test.add(runner)


class _Campaigns:
    """Notes each call of ``lead``, ``run`` and ``every``, for as long as it can campaign."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._callers: WeakKeyDictionary[object, tuple[str, int | None]] = WeakKeyDictionary()
        campaigning = ElectionHandle._campaigning

        def noted(election: ElectionHandle, value: str | bytes | None, **options: Any) -> object:
            campaign = campaigning(election, value, **options)
            files = (frame.f_code.co_filename for frame, _ in walk_stack(sys._getframe()))
            thread = None if any(file.startswith("<frozen importlib") for file in files) else threading.get_ident()
            self._callers[campaign] = ELECTIONS + election._program.name.decode(), thread
            return campaign

        patch.setattr(ElectionHandle, "_campaigning", noted)

    def current(self) -> dict[tuple[str, object], int | None]:
        """Return the caller's thread by lock and campaign; ``None`` for an import. Other threads may add some."""
        found = {key: self._callers[key] for weak in self._callers.keyrefs() if (key := weak()) is not None}
        return {(name, key): thread for key, (name, thread) in found.items()}


def _addresses(runner: CallRunner) -> set[str]:
    return set(runner._parts.core.route.addresses)  # runner.core would bind the client to the running event loop


def _is_for_tests(runner: CallRunner) -> bool:
    return all(map(is_test_node, _addresses(runner) or {os.environ.get("RAFTKV_DISCOVER", "")}))
