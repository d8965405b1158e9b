"""Refuses a test's requests to a real cluster before they are sent, and fails the test even if it catches the error.

It wraps the methods that make requests only while a fixture is active, so that other programs pay nothing for it.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import urlsplit

import pytest

from raftkv.client.addresses import RPC_OBSERVERS
from raftkv.client.discovered_route import DiscoveredRoute
from raftkv.client.http_call import HTTPCall, HTTPRequest
from raftkv.client.retry import GiveUp, Route
from raftkv.common.node_urls import DEFAULT_ADDRESSES, REAL_CLUSTER, endpoint, nodes_in
from raftkv.errors import BadRequest
from raftkv.testing.temporary_cluster import TEST_NODES

_PROBE_SECONDS: Final = 1.0
_ADVICE: Final = "use the fixture's client(), or from_env() with raftkv_env"


class RequestGuard:
    """A plugin of pytest."""

    def __init__(self) -> None:
        self._original = nodes_in(os.environ)
        self._refused: set[str] = set()  # since the last report
        self._blocks: list[bool] = []  # the argument of each active one; fixtures need not end in reverse order
        self._patches = pytest.MonkeyPatch()
        self._real: set[str] = set()  # endpoints
        self._is_discovered = False
        self._probed: dict[str, bool] = {}

    @contextmanager
    def refusing(self, *, any_cluster: bool) -> Iterator[None]:
        """Refuse requests to the addresses of the environment during a block.

        :param any_cluster: also those to any other running cluster that is not the tests'.
        """
        if not self._blocks:
            self._begin()
        self._probed.clear()
        self._blocks.append(any_cluster)
        try:
            yield
        finally:
            self._blocks.remove(any_cluster)
            if not self._blocks:
                self._patches.undo()
                RPC_OBSERVERS.remove(self._check_native)

    def _begin(self) -> None:
        named = self._original | nodes_in(os.environ) or DEFAULT_ADDRESSES  # an import may have loaded a .env file
        self._real = {endpoint(address) for address in named if not _is_for_tests(address)}
        self._is_discovered = bool(os.environ.get("RAFTKV_DISCOVER"))
        send = HTTPCall.send

        def checked_send(call: HTTPCall[Any], now: float) -> HTTPRequest | GiveUp:
            request = send(call, now)
            if isinstance(request, GiveUp) or not self._is_real(call.address, call._core.route):
                return request
            return GiveUp(self._refusal(call.address))

        self._patches.setattr(HTTPCall, "send", checked_send)
        self._patches.setenv(REAL_CLUSTER, " ".join([str(os.getpid()), *sorted(self._real)]))
        RPC_OBSERVERS.append(self._check_native)

    def _is_real(self, address: str, route: Route) -> bool:
        if _is_for_tests(address):
            return False
        if not self._real.isdisjoint(map(endpoint, [address, *route.addresses])):  # a leader may not be among these
            return True
        if self._is_discovered and isinstance(route, DiscoveredRoute):
            return True
        if any(self._blocks) and address not in self._probed:
            self._probed[address] = _is_node(address)
        return any(self._blocks) and self._probed.get(address, False)

    def _check_native(self, addresses: set[str]) -> None:
        for address in sorted(addresses):
            if any(self._blocks) and not _is_for_tests(address) and _is_node(f"rpc://{address}"):
                raise self._refusal(address)

    def _refusal(self, address: str) -> BadRequest:
        message = f"a test has tried to use the real cluster at {address}, so nothing was sent; {_ADVICE}"
        self._refused.add(message)
        return BadRequest(message)

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any, None]:
        """Fail the phase of a test in which a request was refused."""
        report = (yield).get_result()
        refused, self._refused = self._refused, set()
        if refused and report.failed:
            report.sections.append(("raftkv", "\n".join(sorted(refused))))
        elif refused:
            report.outcome, report.longrepr = "failed", "\n".join(sorted(refused))


def _is_for_tests(address: str) -> bool:
    return endpoint(address) in map(endpoint, TEST_NODES.copy())


def _is_node(url: str) -> bool:
    """Return whether a node listens at an address, and not nothing or a mock. Only a plain HTTP server can be asked."""
    try:
        if url.startswith("unix:"):
            return os.path.exists(url.removeprefix("unix:"))
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
        with socket.create_connection((parts.hostname, port), _PROBE_SECONDS) as probe:
            if parts.scheme != "http":
                return True
            request = f"GET {parts.path.partition('/ns/')[0]}/health/live HTTP/1.1\r\nHost: {parts.netloc}\r\n"
            probe.sendall(f"{request}Connection: close\r\n\r\n".encode())
            return b"\r\nx-raft-" in probe.recv(65536).lower()
    except OSError:  # the request will fail as well, or a mock waits for the event loop that runs this check
        return False
