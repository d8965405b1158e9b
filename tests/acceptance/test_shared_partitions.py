"""Further cases of ``client.share`` with real processes; ``tests.functional.test_partitions`` has the main one."""

import shutil
import signal
from collections import Counter

from tests.functional.share_test_case import ELECTIONS, FLAVOURS, ShareTestCase, documented_grant


class RestoreTests(ShareTestCase):
    """The restored checkpoints are older than the steps that the functions have reached."""

    def check_restore(self) -> None:
        self.start_cluster(3)
        workers = [self.start_worker(flavour) for flavour in FLAVOURS]
        self.wait_shared(*workers)
        self.raftkv("snapshot save backup.snapshot")
        self.wait_shared(*workers)
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            shutil.rmtree(node.data_dir)
            self.raftkv(f"snapshot restore backup.snapshot --config {node.path.name}", address="")
        for node in self.nodes:
            node.start()
        self.wait_shared(*workers)
        self.assert_each_step_once()

    def test_restore(self) -> None:
        """The workers continue at the restored checkpoints."""
        self.check_restore()

    def test_restore_within_ttl(self) -> None:
        """So they do if the restore ends before their leases would."""
        self.ttl = 40
        self.check_restore()


class AccountTests(ShareTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start_cluster(1)

    def test_expired_token(self) -> None:
        """Workers log that their token has expired, and continue when its file has a new one."""
        self.issue_token("shop", "--ttl 20s")
        workers = [self.start_worker(flavour) for flavour in FLAVOURS]
        self.wait_until(self.holders, "a claim")
        self.wait_until(lambda: all("or expired" in worker.log() for worker in workers), "the expiry in each log")
        self.wait_until(lambda: not self.holders(), "the end of the leases")
        self.issue_token("shop")
        self.wait_shared(*workers)
        self.assert_each_step_once()

    def test_missing_rights(self) -> None:
        """A worker names each right of the manual if it is missing, and starts when it is granted."""
        rights = documented_grant().partition(":")[0].split(",")
        workers = []
        for missing, flavour in zip(rights, FLAVOURS, strict=True):
            name = f"without-{missing}"
            self.add_account(name, f"{','.join(each for each in rights if each != missing)}:{ELECTIONS}")
            workers.append(self.start_worker(flavour, name))
        for missing, worker in zip(rights, workers, strict=True):
            self.wait_until(worker.log, f"a warning without {missing}")
            self.assertRegex(worker.log(), rf"WARNING share.* needs the right {missing} on \w+ {ELECTIONS}")
        self.assertEqual(self.holders(), {})
        for missing in rights:
            self.raftkv(f"role set without-{missing} --grant {documented_grant()}")
        self.wait_shared(*workers)
        self.assert_each_step_once()


class LibraryTests(ShareTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start_cluster(1)

    def test_gevent(self) -> None:
        """Workers with gevent join, outlast a suspension, and stop."""
        first, second = self.start_worker("gevent"), self.start_worker("gevent")
        self.wait_shared(first, second)
        first.send_signal(signal.SIGSTOP)
        self.wait_shared(second)
        first.send_signal(signal.SIGCONT)
        self.wait_shared(first, second)
        self.assert_each_step_once()

    def test_anyio(self) -> None:
        """When anyio cancels the block, each function's shielded cleanup can write, and the lease ends at once."""
        self.ttl = 600
        worker = self.start_worker("anyio")
        self.wait_shared(worker)
        self.assert_each_step_once()
        self.assertEqual(self.client.count(prefix="shop/steps-ended/"), self.partitions)
        self.assertEqual(worker.log(), "")


class ListTests(ShareTestCase):
    partitions = 1000
    ttl = 60
    step_seconds = 3600

    def test_lock_list(self) -> None:
        """``raftkv lock --list`` shows an operator each worker and each partition, with its process."""
        self.start_cluster(1)
        workers = [self.start_worker(flavour) for flavour in ("asyncio", "Twisted")]
        shares = {worker.pid: 500 for worker in workers}
        self.wait_until(lambda: Counter(each.pid for each in self.holders().values()) == shares, "even shares")
        self.add_account("operator", "lock:")
        address = f"-a {self.nodes[0].url} --ca {self.certs.authority_path} --token-file operator.token"

        heading, *lines = (line.split() for line in self.raftkv("lock --list", address=address).splitlines())
        pids = {line[0].removeprefix(ELECTIONS): int(line[heading.index("label")].split(":")[-1]) for line in lines}
        self.assertEqual(len(lines), 1002)
        self.assertCountEqual([pids.pop(name) for name in [*pids] if name.startswith("workers/")], [*shares])
        self.assertEqual(pids, {name: holder.pid for name, holder in self.holders().items()})
