"""Workers of ``client.share`` in all flavours, as processes, at three nodes with TLS and logins."""

import signal

from tests.functional.share_test_case import ELECTIONS, Holder, ShareTestCase, Worker, documented_grant


class PartitionTests(ShareTestCase):
    def test_faults(self) -> None:
        """No step is stored twice or skipped, and each event ends with even shares."""
        self.start_cluster(3)
        blocking, asyncio = self.roll_out("blocking", "asyncio")
        before = self.wait_shared(blocking, asyncio)

        twisted = self.start_worker("Twisted")
        workers = (blocking, asyncio, twisted)
        self.assert_only_moved(twisted, self.wait_shared(*workers), before)

        self.suspend(blocking, asyncio, beside=[twisted])
        (leader := self.leader(self.nodes)).kill()
        self.suspend(twisted, beside=[blocking, asyncio])
        leader.start()

        self.interrupt_cluster(*workers)
        before = self.wait_shared(*workers)

        self.stop(asyncio)
        self.assert_only_moved(asyncio, before, self.wait_shared(blocking, twisted))

        twisted.kill()
        self.wait_shared(blocking)
        self.assert_each_step_once()

    def roll_out(self, *flavours: str) -> list[Worker]:
        """Replace two workers with the example of 0.13.0 one by one; return the new ones."""
        self.add_account("old", documented_grant(), "read,write:shop/orders/workers/")
        first, second = self.start_worker("copied", "old"), self.start_worker("copied", "old")
        self.wait_until(lambda: self.client.count(prefix="shop/orders/workers/") == 2, "the old workers")
        new = [self.start_worker(flavour) for flavour in flavours]
        self.wait_until(lambda: self.client.count(prefix=f"{ELECTIONS}workers/") == len(new), "the new workers")
        self.wait_shared(first, second, *new, is_even=False)
        self.stop(first)
        self.wait_shared(second, *new, is_even=False)
        self.stop(second)
        return new

    def suspend(self, *workers: Worker, beside: list[Worker]) -> None:
        """Suspend workers in the middle of their steps, until the others have continued these."""
        for worker in workers:
            worker.send_signal(signal.SIGSTOP)
        self.wait_shared(*beside)
        for worker in workers:
            worker.send_signal(signal.SIGCONT)
        self.wait_shared(*workers, *beside)

    def interrupt_cluster(self, *workers: Worker) -> None:
        """Kill all nodes, and start them when each worker has lost its lease."""
        logged = {worker: len(worker.log()) for worker in workers}
        for node in self.nodes:
            node.kill()
        self.wait_until(lambda: all("has lost" in each.log()[logged[each] :] for each in workers), "the losses")
        for node in self.nodes:
            node.start()

    def assert_only_moved(self, worker: Worker, beside: dict[str, Holder], without: dict[str, Holder]) -> None:
        """Check that the other partitions have the same leadership beside a worker and without it."""
        moved = {name for name in beside if beside[name] != without[name]}
        self.assertEqual(moved, {name for name in beside if beside[name].pid == worker.pid}, self.logs())
