"""Repeats the tests of freed requests through a worker of the leader."""

from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker
from tests.unit.ports import test_freed_requests

ONLY_NODES = True


class WorkerTests(test_freed_requests.FollowerTests):
    def setUp(self) -> None:
        super().setUp()
        self.node = self.leader
        self.worker = MemoryWorker(self.node.site, self.node.clock)

    def connect_http(self, client: ClientSocket) -> None:
        self.worker.accept(client)
        self.advance(0)
