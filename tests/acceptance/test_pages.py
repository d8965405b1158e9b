"""A page in Chromium that watches keys through nginx while nodes die and come back."""

from unittest import skipUnless

from tests.functional.browser import CHROMIUM, Browser
from tests.functional.processes import Node
from tests.functional.proxies import NGINX, ProxyTestCase

ROUNDS = 6

WATCH = """
window.told = [];
window.ids = [];
window.openings = 0;
window.source = new EventSource("/v1/watch?prefix=job/");
source.addEventListener("open", () => openings++);
source.addEventListener("put", event => told.push(JSON.parse(event.data).kv.value));
for (const type of ["put", "progress"])
    source.addEventListener(type, event => ids.push(Number(event.lastEventId)));
"""

WRITE = """
fetch("/set", {method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify(%s)})
    .then(answer => answer.status)
"""


@skipUnless(CHROMIUM and NGINX, "chromium or nginx is not installed")
class PageTests(ProxyTestCase):
    """One page, many failures."""

    timeout = 600

    def test_page_survives_its_nodes(self) -> None:
        """A page receives every write once and in order, through elections, lost majorities and restarts."""
        nodes = self.make_cluster()
        port = self.run_nginx("proxy_set_header Host $http_host; proxy_http_version 1.1;", *nodes)
        browser = Browser(self.folder / "browser", f"http://127.0.0.1:{port}/health/live")
        self.addCleanup(browser.close)
        browser.run(WATCH)
        self.wait_until(lambda: browser.run("ids.length"), "the watch to begin")
        written = []
        for number in range(ROUNDS):
            # Every other time the majority is lost, so that the browser meets a cluster without a leader.
            # In these rounds each node dies at least once, and so does the one that serves the watch.
            gone = [node for node in nodes if node is not nodes[number % 3]] if number % 2 else [self.leader(nodes)]
            for node in gone:
                node.kill()
            if number % 2:
                (left,) = (node for node in nodes if node not in gone)
                self.wait_until(lambda left=left: not self.is_ready(left), "the majority to be missed")  # type: ignore[misc]
            for node in gone:
                node.start()
            self.wait_ready(*nodes)
            for part in range(3):
                value = f"{number}.{part}"
                self.assertEqual(browser.run(WRITE % f'{{key: "job/{part}", value: "{value}"}}'), 200)
                written.append(value)
            self.wait_until(lambda: len(browser.run("told")) >= len(written), f"the events of round {number}", 60)
        self.assertEqual(browser.run("told"), written)
        ids = browser.run("ids")
        self.assertEqual(ids, sorted(ids))
        self.assertGreater(browser.run("openings"), 1)

    def is_ready(self, node: Node) -> bool:
        """Return whether a node says that it is ready."""
        return node.request("GET", "/health/ready").status == 200
