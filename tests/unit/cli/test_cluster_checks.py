"""The checks of ``raftkv doctor`` on the documents of a cluster."""

from collections import Counter
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.cluster_checks import LOST_MAJORITY_ADVICE, check_cluster, check_full_quotas, check_quotas
from raftkv.errors import PROCESS_SILENT

CLUSTER = {"leader": "a", "term": 7}
LEADERLESS = {"leader": None, "members": [{"id": name, "role": "voter"} for name in "abc"]}


def status(**more: Any) -> dict[str, Any]:
    """Return the status of a healthy node with other values for some fields of ``machine``, or of the status."""
    machine = {
        "time": 1000.0,
        "log_write_seconds": 0.001,
        "open_files": 30,
        "max_open_files": 1000,
        "free_bytes": 50 * 1024**3,
        "disk_bytes": 100 * 1024**3,
    }
    own = {"version": "1.0", "alarms": [], "unreachable": [], "machine": machine}
    for name, value in more.items():
        (machine if name in machine else own)[name] = value
    return own


def refusing(*names: str, **more: Any) -> dict[str, Any]:
    """Return the status of a node that has another history than these members."""
    texts = [f"{name} cannot be reached at h:1 (x and y have different histories)" for name in names]
    return status(unreachable=texts, alarms=["other_history"], **more)


def running(bundle: str | None, openssl: str = "3.6.5") -> dict[str, Any]:
    """Return the status of a node that reports its program."""
    found = status()
    found["machine"]["program"] = {"bundle": bundle, "python": "3.14.8", "openssl": openssl}
    return found


class ClusterChecksTests(SynchronousTestCase):
    """What is found, and what an operator can do."""

    def found(self, cluster: dict[str, Any] = CLUSTER, **statuses: Any) -> dict[str, tuple[str, str, str]]:
        """Return result, message and advice of each check; of several with the same name the last."""
        found = check_cluster(cluster, {"a": status(), "b": status(), **statuses})
        return {each.check: (each.result, each.message, each.advice) for each in found}

    def test_programs(self) -> None:
        """Each node's program is shown. Another OpenSSL is a warning, and another bundle alone is none."""
        versions = "Python 3.14.8, OpenSSL 3.6.5"
        found = self.found(a=running("1f"), b=running("1f"), c=running(None), d=status())["programs"]
        self.assertEqual(
            found[:2], ("ok", f"a and b: bundle 1f, {versions}; c: no bundle, {versions}; d: not reported")
        )
        self.assertEqual(self.found(a=running("1f"), b=running("2e", "3.6.6"))["programs"][0], "warning")

    def test_slow_requests(self) -> None:
        """A slow request is a warning with advice for its cause, also beside a node that reports none."""
        self.assertEqual(self.found(a=status(slow_requests=[]))["slow requests"][0], "ok")
        request = {"operation": "POST /set", "user": "ann", "client": "::1", "size_bytes": 4096, "duration": 2.5}
        request |= {"result": 200, "waited_for": "disk", "reason": "this node's disk", "age": 7.2, "count": 1}
        result, message, advice = self.found(a=status(slow_requests=[request]))["slow requests"]
        self.assertEqual((result, advice[:17]), ("warning", "use a faster disk"))
        self.assertRegex(
            message, r"^a, 7 s ago: POST /set by ann from ::1 took 2.5 s \(4,096 bytes.* this node's disk$"
        )
        _, message, _ = self.found(a=status(slow_requests=[{**request, "count": 40}]))["slow requests"]
        self.assertIn("a, 40 times, last 7 s ago: POST /set", message)

    def test_lost_majority(self) -> None:
        """It counts the voters that are missing, and does not advise starting one that is paused."""
        members = [{"id": name, "role": "learner" if name == "d" else "voter"} for name in "abcd"]
        cluster, own = (
            {"leader": None, "members": members},
            status(unreachable=[f"b is connected, but {PROCESS_SILENT}"]),
        )
        found = self.found(cluster, a=own, b=None, c=None, d=status())
        self.assertIn("only 1 of 3 voters", found["majority"][1])
        self.assertRegex(found["members"][2], "^b is connected.* paused.*; start c,")
        self.assertNotIn("majority", self.found(cluster, c=None, d=None))

    def test_healthy(self) -> None:
        """A healthy cluster passes every check, and there is nothing to do."""
        found = self.found()
        self.assertEqual({(result, advice) for result, _, advice in found.values()}, {("ok", "")})
        self.assertEqual(
            list(found),
            ["members", "leader", "versions", "ports", "alarms", "clocks", "log writes", "open files", "disk space"],
        )
        self.assertEqual(found["log writes"][1], "a 1.0 ms, b 1.0 ms")

    def test_full_disk(self) -> None:
        """The space of a node that reports a full disk is not in order, whatever share of the disk is free."""
        self.assertEqual(self.found(b=status(alarms=["disk_nearly_full"]))["disk space"][0], "warning")

    def test_encryption(self) -> None:
        """A node with unencrypted files in an encrypted cluster is named."""
        a, b = (status(encryption={"active": "k1", "in_use": [key]}) for key in ("k1", "none"))
        self.assertEqual(self.found(a=a, b=a)["encryption"][0], "ok")
        self.assertEqual(self.found(a=a, b=b)["encryption"][:2], ("warning", "a uses k1, b uses k1 and none"))

    def test_two_histories(self) -> None:
        """Members with different histories are named with the way out, and not as a closed port."""
        new = refusing("c", last_index=3, revision=2)
        found = self.found(a=new, b=new, c=refusing("a", "b", last_index=1700, revision=1625))
        self.assertEqual([name for name, (result, _, _) in found.items() if result != "ok"], ["histories"])
        self.assertRegex(found["histories"][1], r"a .* and b \(3 log .* another on c \(1700 log entries, revision 1625")
        self.assertIn("raftkv recover", found["histories"][2])
        self.assertEqual({"ports", "alarms"} & set(found), set())

    def test_history_of_a_node_that_was_not_asked(self) -> None:
        """The asking node may not know the RPC address of a member. Its refusal shows its history, and that it runs."""
        old, new = refusing("a", "b", last_index=3, revision=0), refusing("c", last_index=2, revision=0)
        for b, sides in ((new, r"a and b \(2 log .* another on c"), (None, r"c \(3 log .* another on a and b$")):
            found = self.found(a=None, b=b, c=old)
            self.assertRegex(found["histories"][1], f"^one is on {sides}")
            self.assertNotIn("members", found)
        self.assertEqual(self.found(a=None, b=new, c=old, d=None)["members"][1], "no answer from d")

    def test_lost_key_file(self) -> None:
        """The encryption of a node whose key file is lost does not count as in order."""
        found = self.found(a=status(encryption={"active": "k1", "in_use": ["k1"]}, alarms=["key_file"]))
        self.assertIn("raftkv export", found["alarms"][2])
        self.assertNotIn("encryption", found)

    def test_problems(self) -> None:
        """Each problem names the node and has an advice."""
        for check, changed, message, advice in (
            (
                "ports",
                {"unreachable": ["a cannot be reached at h:1"]},
                "b: a cannot be reached at h:1",
                "open this port",
            ),
            ("alarms", {"alarms": ["disk_full"]}, "b: disk_full: the node uses its reserved", "free disk space"),
            ("alarms", {"alarms": ["newer"]}, "b: newer", "see the manual of that node's version"),
            ("clocks", {"time": 1003.5}, "b is 3.5 s ahead of a", "synchronize the clocks"),
            ("log writes", {"log_write_seconds": 0.2}, "b 200.0 ms", "use a faster disk"),
            ("open files", {"open_files": 900}, "b 900 of 1000", "raise the hard limit"),
        ):
            found = self.found(b=status(**changed))
            self.assertEqual(found[check][0], "problem")
            self.assertIn(message, found[check][1])
            self.assertIn(advice, found[check][2])
            self.assertEqual([name for name, each in found.items() if each[0] != "ok"], [check])

    def test_warnings(self) -> None:
        """Different versions and little disk space are warnings."""
        found = self.found(b=status(version="1.1", free_bytes=1024**3))
        self.assertEqual(found["versions"][:2], ("warning", "a runs 1.0, b runs 1.1"))
        self.assertEqual(found["disk space"][:2], ("warning", "b 1.0 GiB free of 100.0 GiB"))

    def test_silent_node(self) -> None:
        """A node that does not answer is reported once, not also by each node that cannot connect to it."""
        found = self.found(a=status(unreachable=["c cannot be reached at h:1"]), c=None)
        self.assertEqual(found["members"][:2], ("problem", "no answer from c"))
        self.assertEqual([name for name, each in found.items() if each[0] != "ok"], ["members"])

    def test_no_leader(self) -> None:
        """Without a leader, the advice is to start nodes."""
        self.assertEqual(
            self.found({"leader": None, "term": 0})["leader"],
            ("problem", "there is none, so writes fail", f"start nodes until a majority runs; {LOST_MAJORITY_ADVICE}"),
        )

    def test_no_leader_with_a_majority(self) -> None:
        """If a majority can vote, the advice is not to recover, and names slow disks also between their alarms."""
        for more in ({}, {"log_write_seconds": 0.8}, {"alarms": ["disk_stalled"]}):
            advice = self.found(LEADERLESS, a=status(role="candidate"), b=status(role="follower", **more))["leader"][2]
            self.assertNotRegex(advice, "recover|start nodes")
            self.assertRegex(advice, "slow on b: .*raft.electionTimeout" if more else "check the connections")

    def test_no_leader_with_lost_data(self) -> None:
        """A node that answers but has lost data is no part of a majority. Recovery is advised with its risk."""
        for b in (None, status(role="joining"), status(role="follower", alarms=["log_incomplete"])):
            advice = self.found(LEADERLESS, a=status(role="follower"), b=b, d=status(role="follower"))["leader"][2]
            self.assertRegex(advice, "raftkv recover.*can lose writes")

    def test_removal_needs_a_majority(self) -> None:
        """Removing a member is advised only if a majority remains to commit it."""
        self.assertIn("member remove", self.found(LEADERLESS, c=None)["members"][2])
        self.assertNotIn("member remove", self.found(LEADERLESS, b=None, c=None)["members"][2])

    def test_memory_advice(self) -> None:
        """Deleted values stay until a compaction, and more memory does not raise a configured limit."""
        for alarm in ("memory_nearly_full", "memory_full"):
            self.assertRegex(self.found(b=status(alarms=[alarm]))["alarms"][2], "and compact.*limits.maxMemoryBytes")

    def test_without_machine(self) -> None:
        """Nodes that do not report figures about their machine are checked for the rest."""
        old = {"version": "0.1", "alarms": []}
        self.assertEqual(list(self.found(a=old, b=old)), ["members", "leader", "versions", "ports", "alarms"])


class FullQuotaTests(SynchronousTestCase):
    """The use of each quota."""

    def test_threshold(self) -> None:
        """A quota is named above 90 %, the fullest first. A resource without a quota is never full."""
        shop = Counter(keys=90, max_keys=100, lock_bytes=1900, max_lock_bytes=2000, leases=5)
        [found] = check_full_quotas({"shop": shop, "blue": Counter(watches=3, max_watches=3)})
        self.assertEqual(found.message, "blue uses 3 of 3 (--max-watches); shop uses 1,900 of 2,000 (--max-lock-bytes)")
        self.assertEqual(list(check_full_quotas({"shop": Counter(keys=90, max_keys=100)})), [])

    def test_many(self) -> None:
        """Ten quotas are named, and the others are counted."""
        [found] = check_full_quotas({f"n{number}": Counter(keys=1, max_keys=1) for number in range(1000)})
        self.assertRegex(found.message, r"n9 uses 1 of 1 \(--max-keys\); and 990 more$")


class QuotaChecksTests(SynchronousTestCase):
    """Two tenants with 4 MiB each, on nodes of which the fullest has room for 50 MiB."""

    def found(self, engine: str = "memory", **fields: int) -> list[tuple[str, str, str]]:
        """Return result, message and advice."""
        statuses: dict[str, Any] = {"c": None, "d": status()}
        for name, used in (("a", 30), ("b", 42)):
            machine = {"memory_used_bytes": used * 1024**2, "memory_full_bytes": 92 * 1024**2}
            statuses[name] = {"machine": machine, "engine": {"name": engine}}
        tenant = Counter({"max_bytes": 4 * 1024**2, **fields})
        found = check_quotas({"default": Counter(), "blue": tenant, "db": tenant}, statuses)
        return [(each.result, each.message, each.advice) for each in found]

    def test_small_keys(self) -> None:
        """Without ``max_keys``, the bytes may be those of tiny keys."""
        [(result, _, advice)] = self.found()
        self.assertEqual((result, advice[-26:]), ("warning", "--max-keys for blue and db"))

    def test_records(self) -> None:
        """Each key counts with its record, unless it exists and so is a part of the present use."""
        [(result, message, _)] = self.found(max_keys=100_000)
        self.assertEqual(result, "warning")
        self.assertRegex(message, "allow 75 MiB more, .* b is full after 50 MiB")
        self.assertEqual(self.found(max_keys=100_000, keys=50_000)[0][0], "ok")

    def test_nothing_to_compare(self) -> None:
        """An engine keeps the data on disk, and a namespace without ``max_bytes`` has no size."""
        self.assertEqual(self.found("rocksdb") + self.found(max_bytes=0, max_keys=5), [])
