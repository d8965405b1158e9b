"""Runs processes of :mod:`tests.functional.share_worker` at a cluster with TLS and logins, and checks their steps."""

import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from raftkv.client.sync import KVClient
from raftkv.errors import RaftKVError
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.commands import run_here
from tests.functional.processes import PATIENCE_SECONDS, ROOT, STEADY, environment

ELECTIONS = "elections/shop/orders/"
FLAVOURS = ("blocking", "asyncio", "Twisted")


def documented_grant() -> str:
    """Return the rights that the manual names for a worker, as an argument of ``--grant``."""
    page = " ".join((ROOT / "docs/partitions.md").read_text().split())
    ((rights, prefix),) = re.findall(r"account needs (.*?) on the prefix `(.*?)`", page)
    return f"{','.join(re.findall(r'`(\w+)`', rights))}:{prefix}"


class Worker(subprocess.Popen):
    """A worker's process."""

    output: Path

    def log(self) -> str:
        return self.output.read_text()


class Holder(NamedTuple):
    """The process that has a partition, and the token of its leadership."""

    pid: int
    token: int


class ShareTestCase(ClosedNodeTestCase):
    """The workers have the account ``shop``, with the manual's rights and those for the keys of their function."""

    partitions = 16
    ttl = 4
    step_seconds = 1

    def start_cluster(self, size: int) -> None:
        self.workers: list[Worker] = []
        self.make_cluster(size, tls=True, logLevel="info", **(STEADY if size > 1 else {}))
        self.add_account("shop", documented_grant())
        self.raftkv("user add root --role admin --no-password")
        addresses, token = [node.url for node in self.nodes], self.raftkv("token add root").strip()
        self.raftkv("auth close")
        for node in self.nodes:
            node.headers["Authorization"] = f"Bearer {token}"
        self.client = KVClient(addresses, ca=self.certs.authority_path, token=token)
        self.addCleanup(self.client.close)

    def raftkv(self, line: str, *, address: str = "-a unix:data/n1/control.sock --timeout 60") -> str:
        """Run a command, by default as the administrator, and return its output."""
        done = run_here(self.folder, *line.split(), *address.split())
        self.assertEqual(done.returncode, 0, done)
        return done.stdout

    def add_account(self, name: str, *grants: str) -> None:
        own = ("read,write:shop/checkpoints/", "write:shop/steps")
        self.raftkv(f"role add {name} --grant {' --grant '.join((*own, *grants))}")
        self.raftkv(f"user add {name} --role {name} --no-password")
        self.issue_token(name)

    def issue_token(self, name: str, options: str = "") -> None:
        (new := self.folder / "new.token").write_text(self.raftkv(f"token add {name} {options}"))
        new.replace(self.folder / f"{name}.token")

    def start_worker(self, flavour: str, account: str = "shop") -> Worker:
        variables = {
            "RAFTKV_ADDRESSES": ",".join(node.url for node in self.nodes),
            "RAFTKV_CA": str(self.certs.authority_path),
            "RAFTKV_TOKEN_FILE": str(self.folder / f"{account}.token"),
        }
        arguments = map(str, (flavour, self.partitions, self.ttl, self.step_seconds))
        output = self.folder / f"{flavour}-{len(self.workers)}.log"
        with output.open("wb") as log:
            command = [sys.executable, "-m", "tests.functional.share_worker", *arguments]
            worker = Worker(command, env=environment(variables), stdout=log, stderr=log)
        worker.output = output
        self.workers.append(worker)
        self.addCleanup(worker.wait)
        self.addCleanup(worker.kill)
        return worker

    def stop(self, *workers: Worker) -> None:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            self.assertEqual(worker.wait(PATIENCE_SECONDS), 0, worker.log())

    def logs(self, lines: int = 10) -> str:
        own = (f"--- {each.output.name}, {each.pid}\n{each.log()[-200 * lines :]}" for each in self.workers)
        return "\n".join([super().logs(lines // 2), *own])

    def holders(self) -> dict[str, Holder]:
        """Return the holder of each partition. A lock that has expired, or that a restore blocks, has none."""
        return {
            name: Holder(int(lock.label.rpartition(":")[2]), lock.token)
            for lock in self.client.locks()
            if (name := lock.name.removeprefix(ELECTIONS)).isdigit() and lock.label
        }

    def wait_shared(self, *workers: Worker, is_even: bool = True) -> dict[str, Holder]:
        """Wait until these workers have all partitions, and have stored a new step of each; return the holders.

        :param is_even: whether each must have a share, and the shares may differ only by one.
        """
        since = 0

        def shared() -> dict[str, Holder] | None:
            nonlocal since
            time.sleep(0.2)
            try:
                page, holders = self.client.page(prefix="shop/checkpoints/"), self.holders()
            except RaftKVError:
                return None  # the cluster is not back yet
            since = since or page.revision
            writers = {
                record.key.rpartition("/")[2]: int(record.text.split()[1])
                for record in page.records
                if record.mod_revision > max(since, holders.get(record.key.rpartition("/")[2], Holder(0, 0)).token)
            }
            counts = Counter(holder.pid for holder in holders.values())
            sizes = [counts[worker.pid] for worker in workers]
            is_served = sum(sizes) == self.partitions and writers == {name: each.pid for name, each in holders.items()}
            return holders if is_served and (max(sizes) - min(sizes) <= 1 or not is_even) else None

        return self.wait_until(shared, f"a step of each partition in {[worker.pid for worker in workers]}")

    def assert_each_step_once(self) -> None:
        """Stop all workers. Check that they leave no lock, and that each step before a checkpoint was stored once."""
        self.stop(*(worker for worker in self.workers if worker.poll() is None))
        self.assertEqual([lock.name for lock in self.client.locks()], [])
        expected = {
            f"shop/steps/{partition}/{step}": 1
            for partition in range(self.partitions)
            for step in range(int(self.client.get(f"shop/checkpoints/{partition}").split()[0]))
        }
        self.assertEqual({each.key: each.version for each in self.client.range(prefix="shop/steps/")}, expected)
