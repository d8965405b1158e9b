"""Points a whole run of pytest at one node, and removes what a test has left on it.

:mod:`raftkv.testing.pytest_plugin` registers these hooks only with the option ``raftkv_session``.
"""

import atexit
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from tempfile import NamedTemporaryFile
from traceback import walk_stack
from typing import Any, Final
from weakref import WeakKeyDictionary

import pytest

from raftkv.client.api.handles import ElectionHandle
from raftkv.client.operations.operation import ELECTIONS
from raftkv.common.node_urls import TEST_CLUSTERS, TEST_NODES
from raftkv.errors import LockNotHeld
from raftkv.testing.pytest_requests import RequestGuard
from raftkv.testing.temporary_cluster import TemporaryCluster

type _Cluster = TemporaryCluster[Any]
type _Fixture = pytest.FixtureDef[Any]
type _Locks = set[tuple[str, object]]  # names, each with its token or with a campaign

#: The address is invalid, so clients and commands fail at once, and show it.
NO_NODE: Final = dict.fromkeys(("RAFTKV_ADDRESSES", TEST_CLUSTERS), "http://pytest-has-stopped-its-nodes:0")


class Redirection:
    """A plugin of pytest, which runs the cluster until the run ends."""

    def __init__(self, config: pytest.Config, cluster: _Cluster, guard: RequestGuard) -> None:
        self._guard = guard
        resources = ExitStack()
        config.add_cleanup(resources.close)
        # Registered last, so that it runs before the application's exit handlers.
        resources.callback(atexit.register, os.environ.update, NO_NODE)
        patch = resources.enter_context(pytest.MonkeyPatch.context())
        patch.setenv(TEST_NODES, resources.enter_context(NamedTemporaryFile(prefix="raftkv-")).name)  # noqa: SIM115
        os.chmod(os.environ[TEST_NODES], 0o644)  # a child may run as another user
        self._cluster = resources.enter_context(cluster)
        patch.setenv(TEST_CLUSTERS, "")
        resources.enter_context(guard.refusing())
        resources.enter_context(cluster.environment())
        self._campaigns = _Campaigns(patch)
        self._lasting_locks: dict[_Fixture | None, _Locks] = {}  # by their fixture; None for the imports
        self._lasting_threads: dict[_Fixture | None, set[threading.Thread]] = {}  # likewise

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Note what the imports have done."""
        self._guard.note_variables()
        if not any("raftkv_env" in getattr(item, "fixturenames", ()) for item in session.items):
            return
        self._lasting_locks[None] = self._locks()
        self._lasting_threads[None] = set(threading.enumerate()) - {threading.current_thread()}

    @pytest.fixture(autouse=True)
    def _raftkv_addresses(self) -> Iterator[None]:
        """End an outage that a test has simulated."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTKV_ADDRESSES", os.environ.get("RAFTKV_ADDRESSES", ""))
            yield

    @contextmanager
    def emptied_cluster(self) -> Iterator[_Cluster]:
        """Provide the cluster for one test, without the keys, locks and faults of earlier tests."""
        self._end_faults()
        self._empty()
        with self._cluster._clients:  # each has connections, and may have work in the background
            yield self._cluster
            self._end_faults()  # also for the tests without this fixture

    def _end_faults(self) -> None:
        if not self._cluster.nodes:
            pytest.fail("a test has stopped the cluster that all tests share; use kill() of its node", pytrace=False)
        self._cluster.nodes[0]._end_faults()

    def _empty(self) -> None:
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
        if not any(node.is_running for node in self._cluster.nodes):
            return set()
        with self._cluster.client() as client:
            return {*((lock.name, lock.token) for lock in client.locks()), *self._campaigns.current()}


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
