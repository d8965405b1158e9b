"""The base of tests in which the nodes name a leader or are silent, on a virtual clock."""

import math
from typing import Any

from twisted.internet.defer import Deferred, succeed

from tests.unit.client.fakes import A, B, C, FakeResponse, FakeTreq
from tests.unit.client.http_case import ClientTestCase

STEP = 1 / 64
WRITTEN = {"revision": 1}
GRANTED = {"name": "x", "token": 7, "lease": 8}
ALIAS = "http://alias:8080"


def view(leader: str, term: int, history: str = "h") -> dict[str, str]:
    """Return the headers of a node that knows a leader, or none for an empty one."""
    return {"X-Raft-Leader": leader.partition("//")[2], "X-Raft-Term": str(term), "X-Raft-History": history}


class Nodes(FakeTreq):
    """Answers health checks with the headers in ``views``. An address without an entry is silent."""

    def __init__(self) -> None:
        super().__init__()
        self.views: dict[str, dict[str, str] | Exception] = {}
        self.asked: list[str] = []
        self.last_headers: dict[str, list[str]] = {}
        self.pending: list[Deferred[Any]] = []

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        address, _, check = url.partition("/health/")
        if not check:
            return super().request(method, url, **options)
        if check == "live":
            self.asked.append(address)
            self.last_headers = options["headers"]
        if address not in self.views:
            self.pending.append(Deferred())
            return self.pending[-1]
        if isinstance(headers := self.views[address], Exception):
            raise headers
        return succeed(FakeResponse(200, headers, b"{}"))


class ChecksTestCase(ClientTestCase):
    """A is the leader of term 1, on a virtual clock."""

    treq: Nodes

    def setUp(self) -> None:
        super().setUp()
        self.treq = Nodes()
        self.treq.views = dict.fromkeys((A, B, C), view(A, 1))
        self.client = self.make()

    def meet(self) -> None:
        """Let the client learn the leader."""
        call = self.client.set("k", "v")
        self.treq.last.answer(200, WRITTEN, **view(A, 1))
        self.successResultOf(call)
        self.treq.sent.clear()
        self.treq.asked.clear()

    def start(self, call: Deferred[Any] | None = None) -> Deferred[Any]:
        """Begin a write, which the end of the test may cancel."""
        started = self.client.set("k", "v") if call is None else call
        self.addCleanup(lambda: started.addErrback(lambda _: None))
        return started

    def wait(self, seconds: float) -> None:
        self.clock.pump([STEP] * math.ceil(seconds / STEP))

    def elect(self, leader: str = C, term: int = 2) -> None:
        """Let A be silent, and the others name a leader."""
        self.treq.views = dict.fromkeys((B, C), view(leader, term))

    def nodes(self) -> list[str]:
        """Return where the requests of calls went."""
        return [url.partition("/v1/")[0] for url in self.treq.urls if "/v1/" in url]
