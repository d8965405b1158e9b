"""The programs of the manual outlive each fault of their cluster that an operator can repair.

``RAFTKV_FAULTS=full_quota,restore`` selects faults. The full disk needs root, or user namespaces.
"""

import contextlib
import http.client
import itertools
import json
import math
import os
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from raftkv.client.sync import KVClient
from raftkv.errors import DiskFull, Forbidden, QuotaExceeded, RaftKVError, RequestTimeout, Unauthenticated
from tests.acceptance.example_programs import Beat, Job, Program, Service, Site
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.commands import run_here
from tests.functional.processes import PATIENCE_SECONDS, STEADY, TWISTD, Node, free_port
from tests.functional.smalldisk import SmallDisk

FAULTS = (
    *("no_leader", "all_nodes_down", "full_disk", "full_memory", "full_quota"),
    *("replaced_token", "missing_role", "compaction", "restore", "recovery"),
)
NAMESPACES = ("shop", "preloaded")  # so that each of the two gunicorns must elect a scheduler
GRANTS = ("read,write,lock:shop/", "read,write,lock:elections/shop/", "read,write:services/shop/")
_FAULT_SECONDS = 15  # longer than the programs' leases and calls
_RECOVERY_SECONDS = 30
_EXIT_SECONDS = 14  # as in the manual: ten for the function's last call, and two each to resign and to close
_RATE_SECONDS = 3  # for which the runs of a job are counted
_DISK_SIZE = "1g"
_JOB_RUN = "executed successfully"
_TASK_SENT = "Sending due task tick"


class SurvivalTests(ClosedNodeTestCase):
    """Three nodes with TLS and logins; see :mod:`tests.acceptance.example_programs` for their clients."""

    timeout = 1800

    def test_faults(self) -> None:
        """Pages answer throughout. Soon after each remedy, settings arrive, jobs run once, and services are listed."""
        self.start_cluster()
        self.start_programs()
        self.check_recovery("start", PATIENCE_SECONDS)
        self.check_handovers()
        for fault in os.environ.get("RAFTKV_FAULTS", ",".join(FAULTS)).split(","):
            self.fault = fault
            getattr(self, fault)()
            self.check_recovery(fault, _RECOVERY_SECONDS)

    # -- the faults, each with its remedy ------------------------------------------------------------------------------

    def no_leader(self) -> None:
        leader = self.wait_until(self.leading_node, "a leader")
        lost = [leader, next(node for node in self.nodes if node is not leader)]
        self.kill(*lost)
        self.endure(RequestTimeout)
        self.start(*lost)

    def all_nodes_down(self) -> None:
        self.kill(*self.nodes)
        self.endure(RequestTimeout)
        self.start(*self.nodes)

    def full_disk(self) -> None:
        for node, disk in zip(self.nodes, self.disks, strict=True):
            disk.resize(f"{shutil.disk_usage(node.data_dir).used // 1024 + 1024}k")
        self.endure(DiskFull, keep_up=self.fill)
        for disk in self.disks:
            disk.resize(_DISK_SIZE)
        self.raftkv("delete --prefix filler/ --namespace shop")

    def full_memory(self) -> None:
        self.endure(DiskFull, keep_up=self.fill)
        self.assertIn("memory_full", self.raftkv("status --json"))
        self.raftkv("delete --prefix filler/ --namespace shop")
        self.raftkv("compact --keep 1")

    def full_quota(self) -> None:
        for name in NAMESPACES:
            self.raftkv(f"namespace set {name} --max-keys 1 --max-bytes 1 --max-leases 1 --max-locks 1")
        self.endure(QuotaExceeded)
        for name in NAMESPACES:
            self.raftkv(f"namespace set {name} --max-keys 0 --max-bytes 0 --max-leases 0 --max-locks 0")

    def replaced_token(self) -> None:
        self.raftkv(f"token remove {self.token_id}")
        self.endure(Unauthenticated, has_credentials=False)
        self.issue_token()

    def missing_role(self) -> None:
        self.raftkv(f"user set shop --remove-role {','.join(NAMESPACES)}")
        self.endure(Forbidden)
        self.raftkv(f"user set shop --add-role {','.join(NAMESPACES)}")

    def compaction(self) -> None:
        """The programs miss the compacted revisions, since the nodes listen on other ports meanwhile."""
        self.move_nodes({node: free_port() for node in self.nodes})
        for number in range(3):
            self.raftkv(f"set shop/flags/missed {number} --namespace shop")
        self.raftkv("compact --keep 1")
        self.endure(RequestTimeout)
        began = time.time()
        self.move_nodes(self.ports)
        self.wait_until(lambda: self.fastapi.events("is read again", began), "a cache to notice", _RECOVERY_SECONDS)
        self.remedied_at = self.started_at

    def restore(self) -> None:
        self.raftkv("snapshot save backup.snapshot")
        self.raftkv("set shop/flags/lost 1 --namespace shop")
        self.kill(*self.nodes)
        self.endure(RequestTimeout)
        for node in self.nodes:
            self.wipe(node)
            self.run_command(f"snapshot restore backup.snapshot --config {node.path.name}")
        self.start(*self.nodes)

    def recovery(self) -> None:
        survivor, *lost = self.nodes
        self.kill(*lost)
        self.endure(RequestTimeout)
        survivor.stop()
        self.run_command(f"recover data/{survivor.name} --force-new-cluster --node-id {survivor.name} --yes")
        self.start(survivor)
        self.remedied_at = self.started_at
        for node in lost:
            self.wipe(node)
            node.start()

    # -- what is checked -----------------------------------------------------------------------------------------------

    def endure(
        self, error: type[RaftKVError], *, keep_up: Callable[[], None] = bool, has_credentials: bool = True
    ) -> None:
        """Restart a worker of each program, and wait until all serve although writes fail with a certain error.

        :param has_credentials: without them, ``raftkv elect`` and ``lead`` do not start.
        """
        keep_up()
        self.assert_write_fails(error)
        until = time.monotonic() + _FAULT_SECONDS
        kept = {site: set(site.pages()) for site in self.sites}
        ended = {self.fastapi: min(kept[self.fastapi])}
        ended |= {site: site.events(_JOB_RUN)[-1][0] for site in self.djangos}
        for job in self.jobs:
            job.terminate_leader()
            if has_credentials or job.name != "saver":
                job.replenish()
        if has_credentials:
            self.beat.restart()
        for site, pid in ended.items():
            kept[site].remove(pid)
            site.terminate(pid)
        self.service.restart()

        def missing() -> list[str]:
            keep_up()
            found = [s.name for s in self.sites if len(s.pages().keys() - {ended.get(s)}) != 2]
            found += [job.name for job in self.jobs if not job.is_loaded() or math.inf in job.exits.values()]
            return found + ["service"] * (None in self.service.page_sizes()) + ["time"] * (time.monotonic() < until)

        self.wait_for_all(missing, f"during {self.fault}, a worker was not replaced", time.time() + 60)
        self.check_exits()
        self.assert_write_fails(error)
        for site, pids in kept.items():
            self.assertEqual({site.pages().get(pid) for pid in pids}, {"dark"}, f"{site.name} has lost its flags")
        self.workers = [set(site.pages()) for site in self.sites]

    def check_exits(self) -> None:
        """Check and print how long the last process of each program took to exit after SIGTERM."""
        seconds = {each.name: round([*each.exits.values()][-1], 1) for each in (*self.sites, *self.jobs)}
        print(f"\n      {self.fault}: exits after {seconds} s ", end="", flush=True)
        self.assertLessEqual(max(seconds.values()), _EXIT_SECONDS, "\n".join(each.log() for each in self.programs))

    def check_handovers(self) -> None:
        """In a healthy cluster, a leader has a successor when it exits. Print the time from SIGTERM to its job."""
        for job in self.jobs:
            began, pid = time.time(), job.terminate_leader()
            self.wait_until(lambda j=job, p=pid: j.events(Job.RUN)[-1][0] != p or j.exits[p] < math.inf, "an end")
            leader = self.clients["shop"].election(f"shop/{job.name}").info().leader
            self.assertEqual([int(leader.label.rpartition(":")[2])], job.workers())
            self.wait_until(lambda j=job, p=pid: j.events(Job.RUN)[-1][0] != p, "the successor's job")
            print(f"\n      {job.name}: handed over in {time.time() - began:.2f} s ", end="", flush=True)
        self.check_recovery("handover", PATIENCE_SECONDS)

    def check_recovery(self, fault: str, limit_seconds: float) -> None:
        """Check what the programs do after a remedy, and print how long they took."""
        began, self.remedied_at = self.remedied_at or time.time(), None
        deadline = began + limit_seconds
        for job in self.jobs:
            job.replenish()
        for flag, page in (("off", "light"), ("on", "dark")):  # the first alone could be the fallback
            size = next(self.numbers)
            self.wait_for_all(lambda f=flag, s=size: self.change(f, s), f"after {fault}, writes fail", deadline)
            self.wait_for_all(lambda p=page, s=size: self.lagging(p, s), f"after {fault}, a setting is old", deadline)
        self.wait_for_all(lambda: self.not_back(began), f"after {fault}, something is missing", deadline)
        print(f"\n      {fault}: back after {time.time() - began:.1f} s ", end="", flush=True)
        self.check_single_schedulers()
        if self.workers:
            self.assertEqual([set(site.pages()) for site in self.sites], self.workers, "a worker has restarted")

    def change(self, flag: str, page_size: int) -> list[str]:
        """Write the settings, and return the error if there is one."""
        try:
            for client in self.clients.values():
                client.put_many({"shop/flags/dark": flag, "shop/settings/page_size": str(page_size)})
        except RaftKVError as error:
            return [str(error)]
        return []

    def lagging(self, page: str, page_size: int) -> list[str]:
        """Return the programs in which a worker lacks the settings."""
        sites = [f"{site.name} {site.pages()}" for site in self.sites if list(site.pages().values()) != [page] * 2]
        return sites + ["service"] * (self.service.page_sizes() != [page_size] * 2)

    def not_back(self, since: float) -> list[str]:
        """Return the jobs that have not run, the elections without both workers, and a wrong list of servers."""
        found = [f"the job of {site.name}" for site in self.djangos if not site.events(_JOB_RUN, since)]
        found += ["the task of beat"] * (not self.beat.events(_TASK_SENT, since))
        found += [job.name for job in self.jobs if not job.events(Job.RUN, since)]
        elections = [("shop", "beat"), ("shop", "scheduler"), ("preloaded", "scheduler")]
        try:
            for namespace, name in elections + [("shop", job.name) for job in self.jobs]:
                info = self.clients[namespace].election(f"shop/{name}").info()
                found += [f"{name} in {namespace}: {info}"] * (not info.leader or info.candidates != 1)
            listed = sorted(json.loads(r.text)["port"] for r in self.clients["shop"].range(prefix="services/shop/"))
        except RaftKVError as error:
            return [str(error)]
        return found + [f"the servers {listed}"] * (listed != [Service.COMMAND_PORT, *self.service.servers])

    def check_single_schedulers(self) -> None:
        """Wait for the next run of each job. Check that no two processes have ever run it side by side."""
        now = time.time()
        self.wait_for_all(lambda: self.not_back(now), "a job has run only once", now + _RECOVERY_SECONDS)
        time.sleep(max(0, now + _RATE_SECONDS - time.time()))
        for job in self.jobs:
            pids = [pid for pid, _ in job.events(Job.RUN, now)]
            self.assertEqual(len(set(pids)), 1, job.log())
            self.assertLessEqual(len(pids), math.ceil(time.time() - now) + 1, job.log())
        for site in self.djangos:
            runs = Counter(planned for _, planned in site.events("scheduled at .*"))
            self.assertEqual(max(runs.values()), 1, f"{site.name}: {runs}")
        turns = [pid for pid, _ in itertools.groupby(pid for pid, _ in self.beat.events(_TASK_SENT))]
        self.assertEqual(len(turns), len(set(turns)), f"two beats have alternated: {turns}")

    def assert_write_fails(self, kind: type[RaftKVError]) -> None:
        """Check that the fault is in effect. On a busy machine, a write may also time out."""

        def is_refused() -> bool:
            with self.new_client("shop") as client:
                key = f"shop/probe/{next(self.numbers)}"
                return isinstance(self.assertRaises(RaftKVError, client.set, key, "x" * 100_000, timeout=3), kind)

        self.wait_until(is_refused, kind.__name__)

    def wait_for_all(self, missing: Callable[[], list[str]], what: str, deadline: float) -> None:
        """Wait until a list is empty, at most until a Unix time. No page may fail meanwhile."""
        while True:
            found = missing()
            failures = [f"{site.name}: {failure}" for site in self.sites for failure in site.failures]
            if failures or time.time() > deadline:
                reason = f"pages have failed: {failures[:5]}" if failures else f"{what} in time: {found}"
                self.fail("\n".join([reason, *(program.log() for program in self.programs), self.logs(8)]))
            if not found:
                return
            time.sleep(0.3)

    # -- the cluster and its programs ----------------------------------------------------------------------------------

    def setUp(self) -> None:
        super().setUp()
        self.disks: list[SmallDisk] = []
        self.programs: list[Program] = []
        self.workers: list[set[int]] = []  # of each site, at the end of the fault
        self.remedied_at: float | None = None  # if that was before the end of the fault's method
        self.numbers = itertools.count(100)

    def _kill_all(self) -> None:
        try:
            super()._kill_all()
        finally:
            for disk in self.disks:
                disk.remove()

    def leaked_secrets(self) -> list[str]:
        """Other tests search for them; here it would mean reading hundreds of megabytes."""
        return []

    def start_cluster(self) -> None:
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        small = {"logSegmentBytes": "4MiB", "diskReserve": "16MiB", "limits": {"maxMemoryBytes": "256MiB"}}
        for name in peers:
            node = self.make_node(name, peers=peers, tls=True, logLevel="info", **STEADY, **small)
            self.disks.append(SmallDisk(node, _DISK_SIZE))
        self.ports = {node: node.http_port for node in self.nodes}
        self.addresses = [node.url for node in self.nodes]
        self.start(*self.nodes)
        for name in NAMESPACES:
            self.raftkv(f"namespace add {name}")
            self.raftkv(f"role add {name} --namespace {name} --grant {' --grant '.join(GRANTS)}")
        self.raftkv(f"user add shop --role {','.join(NAMESPACES)} --no-password")
        self.token_file = self.folder / "shop.token"
        self.issue_token()
        self.close_cluster()
        self.clients = {name: self.new_client(name) for name in NAMESPACES}
        for client in self.clients.values():
            self.addCleanup(client.close)

    def start_programs(self) -> None:
        def make(kind: type[Program], name: str, namespace: str = "shop") -> Any:
            variables = {"RAFTKV_ADDRESSES": ",".join(self.addresses), "RAFTKV_CA": str(self.certs.authority_path)}
            variables |= {"RAFTKV_TOKEN_FILE": str(self.token_file), "RAFTKV_NAMESPACE": namespace}
            self.programs.append(program := kind(self.folder / name, variables))
            self.addCleanup(program.kill)
            return program

        self.fastapi, self.beat, self.service = make(Site, "fastapi"), make(Beat, "beat"), make(Service, "service")
        self.djangos = [make(Site, "django"), make(Site, "preloaded", "preloaded")]
        self.sites = [self.fastapi, *self.djangos]
        self.fastapi.serve_fastapi()
        self.djangos[0].serve_django()
        self.djangos[1].serve_django("--preload")
        self.beat.start()
        self.service.start()
        mailer, timer, saver = self.jobs = [make(Job, name) for name in ("mailer", "timer", "saver")]
        mailer.start(sys.executable, "-m", "uvicorn", "observed_job:app", "--port=0")
        timer.start(*TWISTD, "--pidfile=", "-ny", "observed_timer.py")
        saver.start(sys.executable, "saving_job.py")

    def new_client(self, namespace: str) -> KVClient:
        """Return a client with the programs' account."""
        token = self.token_file.read_text
        return KVClient(self.addresses, ca=self.certs.authority_path, token=token, namespace=namespace, timeout=5)

    def issue_token(self) -> None:
        token = json.loads(self.raftkv("token add shop --json"))
        self.token_id = token["id"]
        (new := self.token_file.with_suffix(".new")).write_text(token["token"])
        new.replace(self.token_file)

    def raftkv(self, line: str) -> str:
        """Run a command as the administrator, and return its output."""
        return self.run_command(f"{line} -a unix:data/n1/control.sock --timeout 60")

    def run_command(self, line: str) -> str:
        done = run_here(self.folder, *line.split())
        self.assertEqual(done.returncode, 0, done)
        return done.stdout

    def fill(self) -> None:
        """Write until the cluster refuses."""

        def is_refused() -> bool:
            with contextlib.suppress(OSError, http.client.HTTPException):
                path = f"/ns/shop/v1/kv/filler/{next(self.numbers)}"
                return leader.control("PUT", path, os.urandom(1_000_000)).status == 507
            return False

        leader = self.wait_until(self.leading_node, "a leader")
        self.wait_until(is_refused, "a full cluster", 300)

    def leading_node(self) -> Node | None:
        return next((node for node in self.nodes if node.control("GET", "/v1/status").json["role"] == "leader"), None)

    def start(self, *nodes: Node) -> None:
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        self.started_at = time.time()

    def kill(self, *nodes: Node) -> None:
        for node in nodes:
            node.kill()

    def move_nodes(self, http_ports: dict[Node, int]) -> None:
        self.kill(*self.nodes)
        for node, port in http_ports.items():
            node.http_port = port
            node.configure(httpAddr=f"127.0.0.1:{port}")
        self.start(*self.nodes)

    def wipe(self, node: Node) -> None:
        """Empty a data directory, which is a mount point."""
        for path in node.data_dir.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
