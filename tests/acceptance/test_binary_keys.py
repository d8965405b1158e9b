"""Keys that are not UTF-8, with real programs: etcdctl, released nodes and clients, the commands and the dashboard."""

from __future__ import annotations

import json
import subprocess
import sys

from tests.functional.commands import CommandTestCase
from tests.functional.dashboard_user import DashboardTestCase
from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import environment
from tests.support.released.programs import MixedClusterTestCase, released_program

OLD_CLIENT = """
import json, sys
from twisted.internet.task import react
from raftkv.client import NativeClient, Range
from raftkv.client.sync import KVClient

async def main(reactor):
    native = NativeClient(sys.argv[2])
    with KVClient(sys.argv[1]) as client, client.watch(prefix="a/", from_revision=1) as events:
        pages = [client.page(prefix="a/"), await native.page(prefix="a/")]
        pages += (await native.transaction(success=[Range(prefix="a/")])).results
        print(json.dumps([next(events).key, *(page.records[0].key for page in pages)]))
    await native.close()

react(main)
"""


class ReleaseTests(MixedClusterTestCase):
    """Beside released programs."""

    release = "0.1.0"

    timeout = 300

    def test_upgrade_and_back(self) -> None:
        """A released member prevents binary keys. Released clients list and watch them. Without them, it can return."""
        old, second, _ = nodes = self.make_mixed_cluster()
        for leader in (old, second):
            self.make_leader(leader)
            self.assertIn(b"level 4", second.request("PUT", "/v1/kv/a/%FD", b"1").body)
            self.assertEqual(old.request("PUT", "/v1/kv/a/%FD", b"1").status, 400)
            self.assertEqual(second.request("PUT", "/v1/kv/%C3%A9", b"1").status, 200)
        self.assertEqual([node.status()["feature_level"] for node in nodes], [0] * 3)
        self.restart_with(old, None)
        self.wait_until(lambda: old.request("PUT", "/v1/kv/a/%FD", b"1").status == 200, "the new level")
        for revision in ("0.1.0-early", "0.1.0"):
            command = [sys.executable, "-c", OLD_CLIENT, second.url, second.settings["rpcAddr"]]
            folder = released_program(revision)
            done = subprocess.run(
                command, cwd=folder, env=environment(first_path=folder), capture_output=True, timeout=90, check=False
            )
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertEqual(json.loads(done.stdout), ["a/\\xfd"] * 4)
        self.assertEqual(second.control("POST", "/v1/cluster/feature-level", {"level": 0}).status, 409)
        deleted = second.request("DELETE", "/v1/kv/a/%FD").json["revision"]
        second.control("POST", "/v1/compact", {"revision": deleted})
        self.assertEqual(second.control("POST", "/v1/cluster/feature-level", {"level": 0}).status, 200)
        self.assert_same_state(nodes)
        for node in nodes:
            self.assertEqual(node.control("POST", "/v1/snapshots?compact=true").status, 200)
        self.restart_with(old, "0.1.0")
        self.make_leader(old)
        self.assertEqual([each["key"] for each in old.request("GET", "/v1/kv?prefix=").json["kvs"]], ["é"])
        self.assert_same_state(nodes)


class SelfTests(EtcdctlTestCase):
    """The tests of etcdctl, whose keys are random bytes."""

    timeout = 400

    def test_checks(self) -> None:
        """No request fails, and the keys can be listed meanwhile. The verdict on speed depends on the machine."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        for check in ("perf", "datascale"):
            process, output = self.start_etcdctl([node], "check", check)
            self.wait_until(lambda: b"key_base64" in node.request("GET", "/v1/kv?prefix=&limit=100").body, "the keys")
            process.wait(180)
            self.assertNotIn("error", output().lower())
            self.assertRegex(output(), "Throughput" if check == "perf" else "PASS: Approximate system memory")


class CommandTests(CommandTestCase):
    """The command line."""

    def test_commands(self) -> None:
        """Commands take the bytes of their arguments, print escapes, and export and import the exact key."""
        self.start_node()
        self.call("set a/\udcfd/\udc80 1")
        self.assertEqual(self.call("ls a"), "a/\\xfd/\n")
        self.assertEqual(self.documents("ls a/\udcfd")[0]["key_base64"], "YS/9L4A=")
        for command in ("history", "watch --from-revision 1 --limit 1"):
            self.assertEqual(self.call(f"{command} a/\udcfd --prefix"), "1\tput\ta/\\xfd/\\x80\t1\n")
        for dump in (self.call("export a/\udcfd"), '{"header":{},"kvs":[{"key":"YS/9L4A=","value":"MQ=="}],"count":1}'):
            self.assertTrue(self.documents("delete a/\udcfd/\udc80")[0]["deleted"])
            self.call("import", data=dump)
            self.assertEqual(self.call("get a/\udcfd/\udc80"), "1")


class PageTests(DashboardTestCase):
    """The dashboard."""

    def test_dashboard(self) -> None:
        """A binary key in a binary folder is shown, edited and deleted."""
        node, path = self.make_node(), "/v1/kv/%C3%A9%FD/%F0%9F%92%80%80"
        node.start()
        self.wait_ready(node)
        node.request("PUT", path, b"before")
        self.open(node)
        self.click("Keys", "é\\xfd/", "💀\\x80")
        self.see("before")
        self.click("Edit")
        self.fill("Value", "after")
        self.click("Save")
        self.wait_until(lambda: node.request("GET", path).json["value"] == "after", "the new value")
        node.request("PUT", path, b"watched")
        self.see("watched")
        self.click("Delete")
        self.see("Delete this key?")
        self.click("Delete")
        self.wait_until(lambda: node.request("GET", path).status == 404, "the deletion")
