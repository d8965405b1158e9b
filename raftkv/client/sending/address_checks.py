"""Checks the addresses of an HTTP client in the background: the given ones, and those that the members advertise.

:mod:`raftkv.client.routing.history_comparison` and :class:`raftkv.client.routing.route.Route` decide what follows
from the responses. The checks have connections of their own, so that no call waits for a new one.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from weakref import ref

from raftkv.client.operations.wire_types import WireAddress, decode_field
from raftkv.client.results import UnexpectedAnswer
from raftkv.client.routing.addresses import leader_address
from raftkv.client.sending.http_call import Core
from raftkv.client.sending.reporting import Reporter
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Runtime, Stopped, read_whole, spawn
from raftkv.common.node_urls import COMPARISON_SECONDS, members_id


class AddressChecks:
    """The checks of one client. Only the request for the list of members has credentials.

    :param reporter: is notified when the calls move to another node.
    :param closing: ends them.
    """

    def __init__(self, core: Core, runtime: Runtime, reporter: Reporter, closing: Flag) -> None:
        self._core = core
        self._runtime = runtime
        self._reporter = reporter
        self._closing = closing
        self._over: Flag | None = None  # of the comparison that calls wait for
        self._until = 0.0
        self._cancel: Callable[[], object] | None = None  # ends the pause before a check of the members

    def after_success(self) -> None:
        """After a successful call or group of calls, report a change of the node, and start the checks that are due."""
        if (node := self._core.route.preferred) != self._reporter.node:
            self._reporter.moved(self._runtime.now(), node)
        self.start()

    def start(self) -> None:
        """Ask the other addresses in the background, once for each history, and the members if that is due."""
        route = self._core.route
        if addresses := route.take_uncompared():
            self._ask_all(addresses, route.comparison.accept)
        members = route.members
        if members.due < math.inf and (seconds := members.plan_check(self._runtime.now(), self._core.random)):
            if members.id == members_id(address.partition("://")[2] for address in route.given):
                route.list_members(route.given, self._core.random)
            elif not self._closing.is_set:
                # Unlike a coroutine, a timer keeps no thread during a fork, and no client that the program has dropped.
                self.stop()
                self._cancel = self._runtime.call_later(seconds, partial(self._begin_check, ref(self)))

    def stop(self) -> None:
        """Cancel a check of the members that has not begun."""
        if cancel := self._cancel:
            self._cancel = None
            cancel()

    @staticmethod
    def _begin_check(weak: ref[AddressChecks]) -> None:
        if (checks := weak()) is not None:
            checks._cancel = None
            with suppress(RuntimeError):  # without a thread, until the next check
                spawn(checks._runtime, checks._check_members())

    async def _check_members(self) -> None:
        if self._core.route.members.is_outdated:
            with suppress(ExchangeFailed, Stopped, UnexpectedAnswer):  # the next check asks again
                await self._list_members()
        self._ask_all(self._core.route.unreached, lambda: None, compares=False)

    async def _list_members(self) -> None:
        core, members = self._core, self._core.route.members
        if not (source := members.source):
            return  # another history has begun meanwhile
        request = core.probe(source, "/v1/cluster/addresses", core.policy.attempt_timeout_seconds)
        request.headers = {**request.headers, **({"Authorization": f"Bearer {core.token}"} if core.token else {})}
        with closing(await self._runtime.open(request, self._closing)) as response:
            answer = await read_whole(response, request.timeout_seconds, self._closing)
        named = [each.http_addr for each in decode_field("members", list[WireAddress], answer.body)]
        is_current = answer.headers.get("x-raft-members") == members.id  # a proxy may choose any node
        if is_current and answer.headers.get("x-raft-history") == core.route.history:
            core.route.list_members([url for each in named if (url := leader_address(each, asked=source))], core.random)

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

    def _ask_all(self, addresses: Sequence[str], done: Callable[[], None], *, compares: bool = True) -> None:
        pending = set(addresses)

        def ended(address: str) -> None:
            pending.remove(address)
            if not pending:
                done()

        for address in addresses:
            try:
                spawn(self._runtime, self._ask(address, ended, compares=compares))
            except RuntimeError:  # without a thread, the address is compared when a call uses it
                ended(address)

    async def _ask(self, address: str, ended: Callable[[str], None], *, compares: bool) -> None:
        core, is_compared = self._core, compares and self._core.route.is_given(address)
        with suppress(ExchangeFailed, Stopped):  # a node that is down is compared when a call uses it
            probe = core.probe(address, "/health/live", core.policy.attempt_timeout_seconds)
            response = await self._runtime.open(probe, self._closing)
            response.close()
            headers = response.headers
            if "x-raft-leader" in headers:  # otherwise it is the response of a proxy
                history, has_leader = headers.get("x-raft-history", ""), bool(headers["x-raft-leader"])
                if is_compared:
                    core.route.comparison.note(address, history, has_leader=has_leader)
                else:  # a removed node that still runs has an older list, and its successor may have the same ID
                    is_current = headers.get("x-raft-members") == core.route.members.id
                    core.route.reached(address, history, headers.get("x-raft-node") if is_current else None)
        ended(address)
