"""A tenant that takes all it can get of everything that the namespaces share, and keeps asking for more."""

import http.client
import itertools
import json
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any

from tests.functional.processes import Node
from tests.tools.rehearsal.cluster import GREEDY, NO_RESPONSE, basic, connect, send
from tests.tools.rehearsal.cluster_setup import CALL_SECONDS, LOGIN_SECONDS, SHARED_LIMITS
from tests.tools.rehearsal.journal import Fault, counted
from tests.tools.rehearsal.scenario import Rehearsal

_PATH = f"/ns/{GREEDY}/v1"
_KEPT_SECONDS = 3600
_WAITERS = 20
_RATE = 20  # from the end of the first round on, which it would prolong
_TOKENS_IN_ROUND = 5  # their limit is that of one user, and too large to be reached here
_PAUSE_SECONDS = 4
_FIRST_CONNECTIONS = 12  # one alone takes minutes to reach the limits on a busy machine

#: What it asks for, and what the refusal must name.
_LIMITS = {
    "client ids": "limits.maxSessions",
    "locks": "limits.maxLockWaiters",
    "waiters": "limits.maxLockWaiters",
    "leases": "limits.maxLeases",
    "keys with a TTL": "limits.maxLeases",
    "watches": "limits.maxWatchers",
    "writes": "requests_per_second",
}
REFUSED = {what: counted(f"greedy tenant: refused {what}") for what in _LIMITS}
_GOT = {what: counted(f"greedy tenant: got {what}") for what in (*_LIMITS, "tokens")}


class _Interrupted(Exception):
    """A node is unavailable or has a full disk; the next round begins again."""


class GreedyTenant:
    """It begins with :meth:`take_all`."""

    def __init__(self, run: Rehearsal) -> None:
        self._run = run
        self._token = run.cluster.administer("POST", "/v1/auth/tokens", {"user": GREEDY})["token"]
        self._numbers = itertools.count()
        self._leases: list[int] = []  # of its locks, and of its waits for one of them
        self._waiters: list[http.client.HTTPConnection] = []
        self._watches: dict[str, deque[ExitStack]] = {node.name: deque() for node in run.cluster.nodes}
        self._turns = itertools.cycle(run.cluster.nodes)

    def take_all(self) -> None:
        """Return when all limits of the cluster are reached."""
        run, cluster, node = self._run, self._run.cluster, next(self._turns)
        call, lock = partial(cluster.call, node, "POST", **self._headers), f"{_PATH}/locks/wanted"
        self._leases = [call(f"{_PATH}/leases", {"ttl": _KEPT_SECONDS})["lease"] for _ in range(2)]
        call(lock, {"lease": self._leases[0]})
        waiting = {"ttl": _KEPT_SECONDS, "wait": _KEPT_SECONDS}
        self._waiters = [send(node, "POST", lock, waiting, **self._headers) for _ in range(_WAITERS)]
        run.journal.count(_GOT["waiters"], _WAITERS)
        with ThreadPoolExecutor(_FIRST_CONNECTIONS) as pool:
            run.journal.wait_until(
                lambda: any([*pool.map(lambda _: self._round(), range(_FIRST_CONNECTIONS))]), "the limits to be reached"
            )
        cluster.administer("PUT", f"/v1/namespaces/{GREEDY}", {"requests_per_second": _RATE})

    def keep_asking(self) -> None:
        """Take what becomes free, and use up the rate."""
        while self._run.pause(_PAUSE_SECONDS):
            self._round(has_rate=True)

    def _round(self, *, has_rate: bool = False) -> bool:
        node = next(self._turns)
        with suppress(_Interrupted, *NO_RESPONSE), closing(connect(node, CALL_SECONDS)) as connection:

            def ask(method: str, path: str, body: Any = None, **headers: str) -> Any:
                connection.request(method, path, json.dumps(body).encode(), self._headers | headers)
                return _outcome(connection.getresponse())

            def new_id(number: int) -> Any:
                return ask("PUT", f"{_PATH}/kv/key", **{"X-Client-Id": f"id-{number}", "X-Request-Seq": "1"})

            def lock(name: object, wait: float = 0) -> Any:
                found = ask("POST", f"{_PATH}/locks/{name}", {"lease": self._leases[wait > 0], "wait": wait})
                if found.get("error", {}).get("code") == "lease_not_found":
                    if not self._run.ledger.recovered_at:
                        raise Fault(f"the greedy tenant has lost its lease: {found}")
                    granted = ask("POST", f"{_PATH}/leases", {"ttl": _KEPT_SECONDS})  # a recovery ends all leases
                    self._leases[wait > 0] = granted.get("lease", self._leases[wait > 0])
                return found

            def lease(number: int) -> Any:
                return ask("POST", f"{_PATH}/leases", {"ttl": _KEPT_SECONDS})

            self._exhaust("locks", lock)
            self._exhaust("waiters", lambda number: lock("wanted", wait=0.1))
            self._exhaust("leases", lease)
            self._exhaust("keys with a TTL", lambda number: ask("PUT", f"{_PATH}/kv/{number}?ttl={_KEPT_SECONDS}"))
            self._exhaust("client ids", new_id)
            for each in self._run.cluster.nodes:
                self._exhaust("watches", lambda number, each=each: self._watch(each))
            for _ in range(_TOKENS_IN_ROUND):
                created = ask("POST", "/v1/auth/tokens", {"ttl": LOGIN_SECONDS}, **basic(GREEDY))
                self._run.journal.count(_GOT["tokens"], "token" in created)
            if has_rate:
                self._exhaust("writes", lambda number: ask("PUT", f"{_PATH}/kv/key"), at_most=5 * _RATE)
            return True
        return False

    @property
    def _headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self._token}"}

    def _exhaust(self, what: str, ask: Callable[[int], Any], at_most: int = 0) -> None:
        """Repeat a request until it is refused.

        :param at_most: for a rate, which a slow machine does not reach.
        """
        journal, limit = self._run.journal, _LIMITS[what]
        for _ in range(at_most or 2 * SHARED_LIMITS[limit]):
            error = ask(next(self._numbers)).get("error")
            if error is None:
                journal.count(_GOT[what])
                continue
            if limit in error["message"]:
                journal.count(REFUSED[what])
            elif error["code"] != "lock_held" and _LIMITS["writes"] not in error["message"]:
                raise _Interrupted  # such as too many pending writes during a bulk load
            return
        if not at_most:
            journal.fault("a limit does not hold", f"{limit} allows the greedy tenant any number of {what}")

    def _watch(self, node: Node) -> Any:
        # Without progress, the node would take it for a browser, and wait for a free place instead of refusing.
        path, kept = f"{_PATH}/watch?key=quiet&progress=60", self._watches[node.name]
        with ExitStack() as cleanup:
            connection = cleanup.enter_context(closing(connect(node, CALL_SECONDS)))
            connection.request("GET", path, None, self._headers | {"Accept": "text/event-stream"})
            response = cleanup.enter_context(connection.getresponse())
            if response.status != 200:
                return _outcome(response)
            kept.append(cleanup.pop_all())
        if len(kept) > SHARED_LIMITS["limits.maxWatchers"]:  # the oldest one has ended with a restart of the node
            kept.popleft().close()
        return {}


def _outcome(response: http.client.HTTPResponse) -> Any:
    document = json.loads(response.read())
    if response.status >= 500:
        raise _Interrupted
    if response.status not in (200, 201, 409, 429) and document["error"]["code"] != "lease_not_found":
        raise Fault(f"the greedy tenant got {response.status} {document}")
    return document
