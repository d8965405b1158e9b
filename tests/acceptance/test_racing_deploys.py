"""Three deploys and an operator write one prefix, while five leaders are killed and five are suspended."""

import json
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count, groupby

from raftkv.client.sync import KVClient
from tests.functional.commands import CommandTestCase

PREFIX, RECORD = "shop/settings/", "shop/settings.applied"
SWITCHES = ("a", "b", "c")


class RacingDeployTests(CommandTestCase):
    """Each run of a deploy has a file of its own, which changes, adds and deletes keys.

    The operator sets a key that all files have, and later adds that value to them, which ends the conflict. It also
    sets the key ``kept``, which no file changes, and later restores it. Meanwhile, only the deploys with ``--keep``
    succeed, which are two of the three.

    :ivar adopted: the operator's values that new files have.
    :ivar runs: by the name of a run: its file, its exit status, and the document that it has printed.
    """

    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        self.cluster = self.make_cluster(logLevel="info")
        self.variables = {"RAFTKV_ADDRESSES": ",".join(node.url for node in self.cluster)}
        self.client = KVClient([node.url for node in self.cluster], timeout=60)
        self.addCleanup(self.client.close)
        self.stop = threading.Event()
        self.adopted: dict[str, str] = {}
        self.runs: dict[str, tuple[dict[str, str], int, dict]] = {}
        self.manual_revisions: set[int] = set()

    def deploy(self, name: str, *options: str) -> None:
        for number in count():
            run = f"{name}-{number}"
            file = {"run": run, "kept": "1", f"only/{run}": run, **dict.fromkeys(SWITCHES, run), **self.adopted}
            done = self.raftkv(
                "apply", "-", PREFIX, "--json", "--prune", "--show-values", *options, data=json.dumps(file)
            )
            self.runs[run] = (file, done.returncode, json.loads(done.stdout or done.stderr.splitlines()[-1]))
            if self.stop.is_set():
                return

    def operate(self) -> None:
        chance = random.Random(1)
        self.wait_for_applies(1)
        for number in count():
            if self.stop.wait(chance.uniform(0, 2)):
                return
            switch, value = chance.choice(SWITCHES), f"manual-{number}"
            self.write("kept", "1" if number % 2 else "off")
            self.write(switch, value)
            self.stop.wait(chance.uniform(0, 1))
            self.adopted = {switch: value}
            self.wait_for_applies(1, having=value)
            self.adopted = {}

    def write(self, name: str, value: str) -> None:
        self.manual_revisions.add(self.client.set(PREFIX + name, value).revision)

    def wait_for_applies(self, number: int, having: str = "1") -> None:
        """Wait until more runs have succeeded with a value in their file."""

        def succeeded() -> int:
            return sum(not status and having in file.values() for file, status, _ in list(self.runs.values()))

        before = succeeded() if having == "1" else 0
        self.wait_until(lambda: self.stop.is_set() or succeeded() >= before + number, "deploys to succeed")

    def disturb(self) -> None:
        for fault in ["kill", "suspend"] * 5:
            self.wait_for_applies(6)
            leader = self.leader(self.cluster)
            others = [node for node in self.cluster if node is not leader]
            if fault == "kill":
                leader.kill()
                self.leader(others)
                leader.start()
            else:
                leader.signal(signal.SIGSTOP)
                self.leader(others)
                time.sleep(5)  # longer than an attempt of the client
                leader.signal(signal.SIGCONT)
            self.wait_ready(*self.cluster)
        self.wait_for_applies(6)

    def test_race(self) -> None:
        """Apart from the operator's writes, each revision equals one file, and no such write is undone."""
        with ThreadPoolExecutor(4) as pool:
            workers = [pool.submit(self.operate), pool.submit(self.deploy, "plain")]
            workers += [pool.submit(self.deploy, name, "--keep") for name in "xy"]
            try:
                self.disturb()
            finally:
                self.stop.set()
        for worker in workers:
            worker.result()
        written = self.check_history()
        for run, (_, status, document) in self.runs.items():
            if status == 0:
                self.assertEqual(written[run], document["revision"])
            elif document["error"]["outcome"] == "not_applied":
                self.assertNotIn(run, written)
        outcomes = Counter(each["error"]["code"] if status else "applied" for _, status, each in self.runs.values())
        kept = sum(not status and bool(each["kept"]) for _, status, each in self.runs.values())
        print(
            f"\n{dict(outcomes)}, {kept} applied with a kept key, {len(self.manual_revisions)} writes of the operator"
        )
        self.assertGreater(outcomes["conflict"], 0)
        self.assertGreater(kept, 0)

    def check_history(self) -> dict[str, int]:
        """Check each revision, and return the revision of each run that has written."""
        last = self.client.set("shop/settings.end", "").revision
        events = []
        with self.client.watch(prefix="shop/settings", from_revision=1) as watch:
            while (event := next(watch)).revision < last:
                events.append(event)
        state: dict[str, str] = {}
        manual: dict[str, str] = {}  # the operator's values that no file has adopted yet
        written: dict[str, int] = {}
        for revision, group in groupby(events, lambda event: event.revision):
            changes = {event.key.removeprefix(PREFIX): event.record and event.record.text for event in group}
            has_record = changes.pop(RECORD, None) is not None
            self.assertEqual(has_record, revision not in self.manual_revisions)
            self.assertEqual([name for name, value in changes.items() if state.get(name) == value], [])
            state = {name: value for name, value in {**state, **changes}.items() if value is not None}
            if not has_record:
                manual |= changes
                continue
            file = self.runs[state["run"]][0]
            self.assertEqual({name: state[name] for name in manual}, manual, f"revision {revision} undoes a write")
            self.assertEqual(state, file | manual, f"revision {revision} is not one file")
            manual = {name: value for name, value in manual.items() if file[name] != value}
            for name in manual.keys() - {"kept"}:  # only a key that the run did not change can be written while it runs
                self.assertRegex(file[name], "^manual-", f"revision {revision} ignores a conflict")
            self.assertNotIn(state["run"], written)
            written[state["run"]] = revision
        return written
