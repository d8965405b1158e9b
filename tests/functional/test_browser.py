"""A page in Chromium that reads and watches keys."""

from unittest import skipUnless

from tests import marks
from tests.functional.browser import CHROMIUM, Browser
from tests.functional.processes import FunctionalTestCase, Node

WATCH = """
window.told = [];
window.source = new EventSource({url!r});
for (const type of ["put", "compacted", "progress"])
    source.addEventListener(type, event => told.push([type, event.lastEventId]));
"""


@skipUnless(CHROMIUM, "chromium is not installed")
class BrowserTests(FunctionalTestCase):
    """EventSource, and the browser's cache."""

    def browse(self, node: Node) -> Browser:
        """Open a page of a node."""
        browser = Browser(self.folder / "browser", node.url + "/health/live")
        self.addCleanup(browser.close)
        return browser

    @marks.more_programs
    def test_event_source_waits_for_a_leader(self) -> None:
        """A page that starts to watch without a leader receives later events once there is one."""
        first, *others = self.make_cluster()
        browser = self.browse(first)
        for node in others:
            node.kill()
        self.wait_until(lambda: first.request("GET", "/health/ready").status == 503, "the leader to be missed")
        browser.run(WATCH.format(url="/v1/watch?key=a"))
        self.wait_until(lambda: browser.run("source.readyState") != 0, "an answer")
        self.assertEqual(browser.run("source.readyState"), 1)
        others[0].start()
        self.wait_until(lambda: ["progress", "0"] in browser.run("told"), "the watch to begin")
        self.assertEqual(first.set("a", "1").status, 200)
        self.wait_until(lambda: ["put", "1"] in browser.run("told"), "the event")

    def test_event_source_and_cache(self) -> None:
        """A page gets one event about a compaction, and its cache separates JSON and raw values."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        for value in ("1", "2", "3"):
            node.set("a", value)
        browser = self.browse(node)
        node.request("POST", "/v1/compact", {"revision": 3})
        browser.run(WATCH.format(url="/v1/watch?key=a&from_revision=1"))

        read = "fetch('/v1/kv/a', {headers: {Accept: %r}}).then(answer => answer.text())"
        raw, document = read % "application/octet-stream", read % "application/json"
        for value in ("3", "4", "5"):
            for _ in range(2):
                self.assertIn(f'"value":"{value}"', browser.run(document))
                self.assertEqual(browser.run(raw), value)
            node.set("a", str(int(value) + 1))

        self.wait_until(lambda: browser.run("source.readyState") == 2, "the page to stop asking")
        self.assertEqual(browser.run("told"), [["compacted", "compacted"]])
