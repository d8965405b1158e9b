"""Asks the given addresses of an HTTP client for their histories; :mod:`raftkv.client.history_comparison` decides."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from raftkv.client.http_call import Core
from raftkv.client.runtime import ExchangeFailed, Flag, Runtime, Stopped, spawn
from raftkv.common.node_urls import COMPARISON_SECONDS


class AddressChecks:
    """The comparisons of one client. They are health checks without credentials.

    :param closing: ends them.
    """

    def __init__(self, core: Core, runtime: Runtime, closing: Flag) -> None:
        self._core = core
        self._runtime = runtime
        self._closing = closing
        self._over: Flag | None = None  # of the comparison that calls wait for
        self._until = 0.0

    def start(self) -> None:
        """Ask the other addresses in the background, once for each history."""
        if addresses := self._core.route.take_uncompared():
            self._ask_all(addresses, self._core.route.comparison.accept)

    async def compare(self, deadline: float, stop: Flag) -> None:
        """Wait for a comparison of all addresses, which concurrent calls share."""
        runtime = self._runtime
        if (over := self._over) is None or over.is_set:
            over = self._over = Flag()
            self._until = runtime.now() + COMPARISON_SECONDS
            self._ask_all(self._core.route.begin_comparison(), partial(self._end, over))
        until, woken = self._until, Flag()
        forget_stop, forget_over = stop.on_set(woken.set), over.on_set(woken.set)
        try:
            if not await runtime.wait(woken, max(0.0, min(until, deadline) - runtime.now())) and until <= deadline:
                self._end(over)
        finally:
            forget_stop()
            forget_over()

    def _end(self, over: Flag) -> None:
        if not over.is_set:
            self._core.route.comparison.end()
            over.set()

    def _ask_all(self, addresses: Sequence[str], done: Callable[[], None]) -> None:
        pending = set(addresses)

        def ended(address: str) -> None:
            pending.remove(address)
            if not pending:
                done()

        for address in addresses:
            try:
                spawn(self._runtime, self._ask(address, ended))
            except RuntimeError:  # without a thread, the address is compared when a call uses it
                ended(address)

    async def _ask(self, address: str, ended: Callable[[str], None]) -> None:
        core = self._core
        with suppress(ExchangeFailed, Stopped):  # a node that is down is compared when a call uses it
            probe = core.probe(address, "/health/live", core.policy.attempt_timeout_seconds)
            response = await self._runtime.open(probe, self._closing)
            response.close()
            headers = response.headers
            if "x-raft-leader" in headers:  # otherwise it is the response of a proxy
                history, has_leader = headers.get("x-raft-history", ""), bool(headers["x-raft-leader"])
                core.route.comparison.note(address, history, has_leader=has_leader)
        ended(address)
