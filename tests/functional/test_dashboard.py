"""The dashboard in Chromium."""

import json
import signal
from unittest import skipUnless

import grpc

from tests import marks
from tests.functional.browser import Browser
from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_user import DashboardTestCase
from tests.functional.proxies import NGINX, ProxyTestCase

_CHOOSE_EMPTY_FILE = """(() => {
    const chosen = new DataTransfer(), field = document.querySelector("input[type=file]");
    chosen.items.add(new File([], "empty"));
    field.files = chosen.files;
    field.dispatchEvent(new Event("change"));
})()"""

_SAMPLE_OF_ONE_SECOND = """async (before, after) => {
    const { withSample } = await import(new URL("cluster.js", document.querySelector("script[src]").src));
    const status = { node_id: "n1", revision: 0 };
    return withSample(withSample([], { status, metrics: before }, 0), { status, metrics: after }, 1000).at(-1);
}"""


class DashboardTests(DashboardTestCase):
    """The dashboard of an open cluster."""

    @marks.more_programs
    def test_slow_requests(self) -> None:
        """A reload lowers the threshold, and the page then lists a large transaction without its keys."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.open(node)
        self.see("The only member is healthy")
        node.configure(limits={"slowRequest": 0.001})
        node.request("POST", "/v1/reload")
        puts = [{"op": "put", "key": f"hidden/{number}", "value": "x" * 8000} for number in range(100)]
        node.request("POST", "/v1/txn", {"success": puts})
        self.see("Slow requests", "POST /v1/txn", "anonymous from 127.0.0.1", "Count", "What to do")
        self.assertNotIn("hidden/", self.text())

    @marks.more_programs
    def test_requests_of_etcd_clients(self) -> None:
        """The rate of requests includes puts over gRPC and the older gateway, but no health checks and no locks."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        browser = self.open(node)
        before = node.request("GET", "/metrics").body.decode()
        with grpc.insecure_channel(f"127.0.0.1:{node.http_port}") as channel:
            for _ in range(10):
                channel.unary_unary("/etcdserverpb.KV/Put")(b"\n\x01k", timeout=30)
            channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=30)
            channel.unary_unary("/v3lockpb.Lock/Lock")(b"\n\x01l", timeout=30)
        self.assertEqual(node.request("POST", "/v3beta/kv/put", {"key": "aw=="}).status, 200)
        after = node.request("GET", "/metrics").body.decode()
        sample = browser.run(f"({_SAMPLE_OF_ONE_SECOND})(...{json.dumps([before, after])})")
        self.assertEqual(sample["requestRate"], 11)
        self.assertGreater(sample["milliseconds"], 0)

    @marks.more_programs
    def test_silent_member(self) -> None:
        """The page says what to check on a paused member, and how many failures the cluster tolerates."""
        node, second, last = self.make_cluster()
        self.open(node)
        self.see("Tolerates one failure")
        last.signal(signal.SIGSTOP)
        self.addCleanup(last.signal, signal.SIGCONT)
        self.see("No answer from n3", "paused, swapping", "One more failure stops the cluster", "n3 does not answer")
        second.kill()
        self.see("The cluster has no working leader")

    @marks.more_programs
    def test_long_names(self) -> None:
        """The table of members fits a window of 1,280 pixels, and a single node says what it is."""
        node = self.make_node("raftkv_production_eu_central_1_0123456789abcdef")
        node.start()
        self.wait_ready(node)
        self.open(node).show(1280, 800)
        self.see("One more failure stops the cluster", "only one voter", f"127.0.0.1:{node.http_port}")
        self.assertTrue(
            self.browser.run(
                "(({scrollWidth, clientWidth}) => scrollWidth <= clientWidth)(document.querySelector('.members'))"
            )
        )

    @marks.more_programs
    def test_editor(self) -> None:
        """Keys are found by a part of their name, versions are compared, JSON is coloured, and a semaphore is a row."""
        node = self.make_node(limits={"maxTransactionOperations": 5000})
        node.start()
        self.wait_ready(node)
        puts = [{"op": "put", "key": f"n/{number:04}/a+b", "value": ""} for number in range(2100)]
        node.request("POST", "/v1/txn", {"success": puts})
        for colour in ("red", "<b>green</b>", "blue"):
            node.set("theme", json.dumps({"colour": colour, **dict.fromkeys("abcdef", 0), "last": colour == "blue"}))
        browser = self.open(node)

        def texts(selector: str) -> list[str]:
            return browser.run(f"[...document.querySelectorAll({selector!r})].map((one) => one.textContent)")

        # The second page needs names beyond the first request, whose revision is gone by then.
        self.click("Keys")
        self.fill("Show keys", "0/A+")
        self.see("200 matches in the first 2,000 of 2,101 keys", "n/0490/a+b")
        self.assertEqual(texts(".matches mark"), ["0/a+"] * 50)
        browser.run("location.hash = location.hash.replace('keys', 'keys/theme')")
        self.see("Revision 2")
        node.request("POST", "/v1/compact", {"revision": node.set("z", "").json["revision"]})
        for page in range(2, 6):
            self.click("Next")
            self.see(f"Page {page}")
        self.see("210 matches in 2,102 keys", "n/2090/a+b")

        self.assertEqual((texts(".json-name")[0], texts(".json-string")), ('"colour"', ['"blue"']))
        browser.run("document.querySelectorAll('.history summary')[1].click()")
        self.see("1 line removed, 1 added", "5 unchanged lines")
        self.assertEqual((texts("del mark"), texts("ins mark")), (["red"], ["<b>green</b>"]))
        self.fill("Show of revision", "4")
        self.see("2 lines removed, 2 added")
        self.assertEqual(texts("ins"), ['  "colour": "blue",', '  "last": true'])
        self.fill("Show of revision", "")
        self.see('"colour": "red"')

        # The queue is longer than a page, and its oldest places have the last names.
        for number in range(52):
            place = f"jobs.semaphore/{99 - number:016}"
            lease = node.request("POST", f"/v1/locks/{place}", {"ttl": 600, "label": f"web-{number}"}).json["lease"]
            node.request("POST", "/set", {"key": place, "value": "2", "lease": lease})
        node.request("POST", "/v1/locks/migration", {"ttl": 600})
        self.click("Locks")
        self.see("semaphore, 2 of 2 held", "web-0,", "web-1,")
        self.assertEqual(texts("tbody th"), ["jobs"])
        self.assertEqual(texts(".waiters li"), [f"web-{number}" for number in range(2, 12)])
        self.see("and 40 more")
        browser.run("document.querySelector('.slot button').click()")
        self.see("Release this slot?")
        self.click("Release")
        self.see("web-2,")
        self.click("Next")
        self.see("migration")
        self.assertEqual(texts("tbody th"), ["migration"])

    def test_dashboard(self) -> None:
        """Keys are shown as text, edits never overwrite others' changes, and the page survives its node."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        odd = "odd/<img src=x onerror=alert(1)>\u202e"
        node.request("POST", "/v1/txn", {"success": [{"op": "put", "key": odd, "value": "<b>bold</b>"}]})
        node.set("motd", "one\r\ntwo\r\n")
        browser = self.open(node)

        self.see("The only member is healthy")
        self.click("Keys")
        self.see("odd/")

        # The keyboard leads from the search to its result, also before that has arrived, and back.
        browser.press("/")
        browser.type("otd")
        browser.press("Enter")
        self.wait_for("document.activeElement.closest('.matches') && document.activeElement.textContent === 'motd'")
        browser.press("ArrowUp")
        self.wait_for("document.activeElement.id === 'search'")
        self.fill("Show keys", "")
        browser.press("ArrowDown")
        self.wait_for("document.activeElement.textContent === 'odd/'")
        self.click("odd/")
        self.see("<img src=x onerror=alert(1)>U+202E")
        browser.run("document.querySelector('.tree li li a').click()")
        self.see("<b>bold</b>")

        # An edit keeps the ends of lines, and does not overwrite what another client has written since.
        self.click("motd")
        self.see_no("<b>bold</b>")  # the previous key has the same buttons
        self.click("Edit")
        self.fill("Value", "one\ntwo\nthree")
        node.set("motd", "other")
        self.see("This key was set since you began to edit.")
        self.click("Save")
        self.see("Nothing was saved.")
        self.assertEqual(node.get("motd"), "other")
        self.click("Replace this value with mine")
        self.see("The value was saved.")  # only for a few seconds
        self.see("Revision 3")
        self.assertEqual(node.get("motd"), "one\r\ntwo\r\nthree")

        self.click("Delete")
        self.see("Delete this key?")
        self.click("Delete")
        self.see("The key was deleted.")
        self.assertIsNone(node.get("motd"))
        self.assertEqual([problem for problem in browser.problems if "404" not in str(problem)], [])
        node.set("motd", "back")
        self.click("Refresh", "motd")
        self.see("back")

        # An empty file is a value, and a lease id of an etcd client may be too large for JavaScript's numbers.
        lease = 2**62 + 1
        node.request("POST", "/v3/lease/grant", {"ID": str(lease), "TTL": 600})
        node.request("POST", "/set", {"key": "motd", "value": "leased", "lease": lease})
        self.see(f"lease {lease}")
        self.click("Edit")
        self.see("Or the content of a file")
        browser.run(_CHOOSE_EMPTY_FILE)
        self.wait_for("document.querySelector('textarea').disabled")
        self.click("Save")
        self.see("The value is empty.", f"lease {lease}")

        # JSON that an edit has made invalid is saved only after a question.
        node.set("motd", '{"debug":false}')
        self.see("15 bytes, JSON")
        self.click("Edit")
        self.fill("Value", '{"debug":true,')
        self.click("Save")
        self.see("Save invalid JSON?")
        browser.press("Escape")
        self.wait_for("!document.querySelector('dialog')")
        self.assertEqual(node.get("motd"), '{"debug":false}')
        self.click("Save", "Save anyway")
        self.see("14 bytes, text")
        self.assertEqual(node.get("motd"), '{"debug":true,')

        # An address that was typed by hand may be malformed.
        browser.run("location.hash = 'keys/100%'")
        self.see("100%", "This key does not exist")

        node.kill()
        self.see("n1 does not answer.")
        self.assertIn("odd/", self.text())
        node.start()
        self.see_no("does not answer")


@skipUnless(NGINX, "nginx is not installed")
class ProxyTests(DashboardTestCase, ProxyTestCase):
    """The dashboard behind nginx."""

    def test_restart(self) -> None:
        """During the proxy's errors, a page says that it gets no changes. Afterwards, it gets those it has missed."""
        node = self.started()
        port = self.run_nginx("proxy_set_header Host $http_host;", node)
        browser = self.open(node)
        for place in ("keys/a", "watches"):
            browser.visit(f"http://127.0.0.1:{port}/#{place}")
            self.wait_until(lambda seen=f"seen in {place}": node.set("a", seen) and seen in self.text(), "a change")
            node.set("a", "no read is under way")
            self.see("no read is under way")
            node.kill()
            browser.problems.clear()
            self.wait_until(lambda: browser.run("1") and "v1/watch?" in str(_bad_gateways(browser)), "the proxy's 502")
            self.see("Changes do not reach this page")
            node.start()
            self.wait_ready(node)
            node.set("a", "missed")
            self.see("missed")
            self.see_no("Changes do not reach this page")


def _bad_gateways(browser: Browser) -> list[object]:
    return [problem for problem in browser.problems if "status of 502" in str(problem)]


class LoginTests(DashboardTestCase):
    """The dashboard of a closed cluster."""

    def test_second_cluster(self) -> None:
        """Neither a visit, a login nor a logout at a cluster on another port ends the login to the first."""
        first, second = self.make_node(), self.make_node("n2")
        for node in (first, second):
            node.start()
            self.wait_ready(node)
            node.control("PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": PASSWORD})
            node.control("POST", "/v1/auth/close")
        browser = self.open(first)
        self.log_in("alice")
        self.see("Log out")
        browser.add_tab(f"{second.url}/")
        self.log_in("alice")
        self.click("Log out")
        self.see("Log in")
        browser.show_tab(0)
        self.assertEqual(browser.run("fetch('v1/auth/self').then(({status}) => status)"), 200)

    def test_accounts(self) -> None:
        """An administrator sets up a user, who sees only what the role allows, and nothing once disabled."""
        browser = self.open(self.closed_node())
        self.log_in("alice", "a wrong password")
        self.see("The user or the password is wrong.")
        self.fill("Password", PASSWORD)
        self.click("Log in", "Accounts", "Namespaces", "New namespace")
        self.assertEqual(browser.run("[document.cookie, localStorage.length, sessionStorage.length]"), ["", 0, 0])
        self.fill("Name", "shop")
        self.fill("Maximum number of keys", "100")
        self.click("Save")
        self.see("0 of 100")
        self.click("Roles", "New role", "Grant rights to keys", "write", "lock")
        self.fill("Namespace", "shop")
        self.fill("Prefix", "cart/")
        self.fill("Name", "clerk")
        self.click("Grant rights to keys")
        self.fill("Namespace", "shop")
        self.fill("Range", "key")
        self.fill("Key", "motd")
        self.click("Save", "Users", "New user", "clerk")
        self.fill("Name", "bob")
        self.fill("Password", PASSWORD)
        self.fill("Namespace for etcd", "shop")
        self.click("Save")
        self.see("The user bob was saved.")
        self.assertEqual(self.administer("GET", "/v1/auth/users/bob")["etcd_namespace"], "shop")
        for key in ("cart/1", "motd", "salaries"):
            self.administer("PUT", f"/ns/shop/v1/kv/{key}", b"first value")
        for name in ("cart/checkout", "salaries"):
            self.administer("POST", f"/ns/shop/v1/locks/{name}", {"ttl": 600, "label": "<i>web-1</i>"})
        self.click("Audit trail")
        self.see("salaries", "clerk", "bob")
        for value in (b"earlier", b"later"):
            self.administer("PUT", "/v1/kv/edited", value)
        browser.run("location.hash = 'keys/edited'")
        written = r"/Revision \d+ \d{4}-\d\d-\d\d \d\d:\d\d:\d\d by \(control socket\) earlier/"
        self.wait_for(f"{written}.test(document.querySelector('.history')?.innerText)")
        browser.run("window.isOld = true")
        self.click("Log out")
        self.wait_for("!window.isOld")  # the old page may show the form, too

        self.log_in("bob")
        self.see("cart/1", "motd")
        browser.problems.clear()
        self.assertNotRegex(self.text(), "salaries|Cluster")
        self.click("motd")
        self.see("first value")
        self.assertNotIn("Edit", self.text())
        self.click("cart/1", "Edit")
        self.fill("Value", "second value")
        self.click("Save")
        self.see("The value was saved.")
        self.assertEqual(self.administer("GET", "/ns/shop/get?key=cart/1")["value"], "second value")
        for view, text in (
            ("Locks", "cart/checkout"),
            ("Locks", "<i>web-1</i>, lease"),
            ("Leases", "no leases"),
            ("Accounts", "read on motd in shop"),
        ):
            self.click(view)
            self.see(text)
            self.assertNotRegex(self.text(), "salaries|alice|Audit")
        self.click("Watches")
        self.wait_until(lambda: self.administer("PUT", "/ns/shop/v1/kv/cart/2", b"") and "cart/2" in self.text(), "it")
        self.assertEqual(browser.problems, [])  # no request was refused

        self.administer("PUT", "/v1/auth/users/bob", {"disabled": True})
        self.see("Your login has ended.")
        self.assertNotIn("cart/", self.text())
