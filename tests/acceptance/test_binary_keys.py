"""Keys that are not UTF-8, with real programs: etcdctl, released nodes and clients, the commands and the dashboard."""

from tests.functional.commands import CommandTestCase
from tests.functional.dashboard_user import DashboardTestCase
from tests.functional.etcdctl import EtcdctlTestCase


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
