"""Refuses a test's requests to a real cluster before they are sent, and fails the test even if it catches the error.

A request may come from the background, while an unrelated test runs. So a refusal does not itself fail the test if no
node listens at the address, or if an earlier test has created the client.

It wraps the methods that make requests only while a fixture is active, so that other programs pay nothing for it.
In a child process, the clients and the command refuse by themselves; see :mod:`raftkv.common.node_urls`.
"""

import os
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from raftkv.client.api.handles import RUNNER_OBSERVERS
from raftkv.client.routing.addresses import RPC_OBSERVERS
from raftkv.client.routing.discovered_route import DiscoveredRoute
from raftkv.client.routing.retry import GiveUp
from raftkv.client.routing.route import Route
from raftkv.client.sending.address_checks import AddressChecks
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.http_call import HTTPCall, HTTPRequest
from raftkv.common.node_urls import DEFAULT_ADDRESSES, REAL_CLUSTER, REFUSAL, endpoint, is_node, is_test_node, nodes_in
from raftkv.errors import BadRequest
from raftkv.testing.fork_server import pass_on_variables


class RequestGuard:
    """A plugin of pytest.

    :param any_cluster: whether to refuse requests also to any other running cluster that is not the tests'.
    """

    def __init__(self, config: pytest.Config, *, any_cluster: bool) -> None:
        self._any_cluster = any_cluster
        self._pid = os.getpid()
        # In a worker of pytest-xdist, the main process has hidden the real addresses already.
        self._original = nodes_in(os.environ).union(os.environ.get(REAL_CLUSTER, "").split()[1:])
        self._refused: set[tuple[str, bool]] = set()  # since the last report: messages, and whether they fail the test
        self._blocks = 0  # the active ones; fixtures need not end in reverse order
        self._patches = pytest.MonkeyPatch()
        self._real: set[str] = set()  # endpoints
        self._is_discovered = False
        self._is_node = cache(partial(is_node, if_silent=False))  # for each block; a mock's port may be used again
        self._is_running = cache(partial(is_node, if_silent=False))  # for the run; the request is refused anyway
        self._test = ""  # the ID of the latest one
        self._creators: WeakKeyDictionary[Route, str] = WeakKeyDictionary()  # the test of each client that has one
        RUNNER_OBSERVERS.append(self._note_client)
        config.add_cleanup(partial(RUNNER_OBSERVERS.remove, self._note_client))

    @contextmanager
    def refusing(self) -> Iterator[None]:
        """Refuse requests to the addresses of the environment during a block."""
        if not self._blocks:
            self._begin()
        self._is_node.cache_clear()
        self._blocks += 1
        try:
            yield
        finally:
            self._blocks -= 1
            if not self._blocks:
                self._patches.undo()
                RPC_OBSERVERS.remove(self._check_native)

    def note_variables(self) -> None:
        """During a block, count the present addresses of the environment as real too, as those of a ``.env`` file."""
        named = self._original | nodes_in(os.environ) or DEFAULT_ADDRESSES
        self._real = self._real | {endpoint(address) for address in named if not is_test_node(address)}
        self._patches.setenv(REAL_CLUSTER, " ".join([str(os.getpid()), *sorted(self._real)]))
        pass_on_variables()

    def _begin(self) -> None:
        self._real = set()
        self.note_variables()
        self._is_discovered = bool(os.environ.get("RAFTKV_DISCOVER"))
        send, check_members = HTTPCall.send, AddressChecks._check_members

        def checked_send(call: HTTPCall[Any], now: float) -> HTTPRequest | GiveUp:
            request = send(call, now)
            if isinstance(request, GiveUp) or not self._is_real(call.address, call._core.route):
                return request
            is_older = self._creators.get(call._core.route, self._test) != self._test
            return GiveUp(self._refusal(call.address, fails=not is_older and bool(self._is_running(call.address))))

        async def check_unless_real(checks: AddressChecks) -> None:
            route = checks._core.route
            if not self._is_real(route.preferred, route):
                await check_members(checks)

        self._patches.setattr(HTTPCall, "send", checked_send)
        self._patches.setattr(AddressChecks, "_check_members", check_unless_real)
        RPC_OBSERVERS.append(self._check_native)

    def _is_real(self, address: str, route: Route) -> bool:
        if is_test_node(address):
            return False
        if not self._real.isdisjoint(map(endpoint, [address, *route.addresses])):  # a leader may not be among these
            return True
        if self._is_discovered and isinstance(route, DiscoveredRoute):
            return True
        return self._any_cluster and bool(self._is_node(address))

    def _check_native(self, addresses: set[str]) -> None:
        for address in sorted(addresses) if os.getpid() == self._pid else ():  # a fork is refused when it connects
            if self._any_cluster and not is_test_node(address) and is_node(f"rpc://{address}", if_silent=False):
                raise self._refusal(address, fails=True)

    def _refusal(self, address: str, *, fails: bool) -> BadRequest:
        message = REFUSAL.format(address)
        self._refused.add((message, fails))
        return BadRequest(message)

    def _note_client(self, runner: CallRunner) -> None:
        if self._test:
            self._creators[runner._parts.core.route] = self._test

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        """Note the running test."""
        self._test = nodeid

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any]:
        """Fail the phase of a test in which a request was refused."""
        report = (yield).get_result()
        refused, self._refused = self._refused, set()
        text = "\n".join(message for message, _ in sorted(refused))
        if refused and report.failed:
            report.sections.append(("raftkv", text))
        elif any(fails for _, fails in refused.copy()):
            report.outcome, report.longrepr = "failed", text
