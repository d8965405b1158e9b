"""The dashboard's lists are complete or mark their gaps, and it says when it is refused or out of date."""

import signal
import socket

from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_folders import FolderTestCase
from tests.functional.dashboard_user import DashboardTestCase

_CHANGES = "[...document.querySelectorAll('.changes li')].map((one) => one.querySelector('a')?.innerText ?? 'gap')"
_GREEN = """[...document.querySelectorAll("body *")].filter((one) => one.checkVisibility()).flatMap((one) =>
    [getComputedStyle(one), getComputedStyle(one, "::before")].flatMap((style) => [style.color, style.backgroundColor])
        .filter((colour) => (([r, g, b]) => g - r > 30 && g > b)(colour.match(/[\\d.]+/g).map(Number))))"""


class ListTests(FolderTestCase):
    """Lists beside other clients, and on a slow link."""

    def texts(self, selector: str) -> list[str]:
        """Return the texts of some elements."""
        return self.browser.run(f"[...document.querySelectorAll({selector!r})].map((one) => one.innerText)")

    def watch(self) -> None:
        """Open Watches, and wait until it has shown a change."""
        self.go("watches", "", "Waiting for changes")
        self.wait_until(lambda: self.node.request("GET", "/v1/watches").json["count"], "the watch")
        self.put({"first": ""})
        self.wait_for(f"{_CHANGES}.length === 1")

    def test_new_prefix(self) -> None:
        """Changes that were received for one prefix are not listed under the next."""
        self.browser.run(
            "const real = setInterval; setInterval = (call, ms) => real(() => window.isHeld || call(), ms)"
        )
        self.watch()
        self.browser.run("isHeld = true")
        self.put({"other/1": "", "job/1": ""})
        self.browser.run("fetch('v1/status').then(() => new Promise(requestAnimationFrame))")
        self.fill("Show changes", "job/")
        self.see("Waiting for changes", "job/…")
        self.browser.run("isHeld = false")
        self.put({"other/2": "", "job/2": ""})
        self.see("job/2")
        self.assertEqual(self.browser.run(_CHANGES), ["job/2"])

    def test_prefix_with_space(self) -> None:
        """A space at the end belongs to a watched prefix."""
        self.watch()
        self.fill("Show changes", "New ")
        self.see("Waiting for changes", "New")
        self.put({"Newark": "", "New York": ""})
        self.see("New York")
        self.assertEqual(self.browser.run(_CHANGES), ["New York"])

    def test_pause(self) -> None:
        """After a pause, the list has the changes that it has missed, or a mark if the history lacks them."""

        def pause() -> None:
            self.click("Pause")
            self.wait_until(lambda: not self.node.request("GET", "/v1/watches").json["count"], "the end of the watch")

        self.watch()
        pause()
        self.put({"missed": ""})
        self.click("Continue")
        self.see("missed")
        pause()
        for key in ("compacted", "also compacted"):
            self.put({key: ""})
        self.administer("POST", "/v1/compact", {"revision": self.node.set("elsewhere", "").json["revision"]})
        self.put({"kept": ""})
        self.click("Continue")
        self.see("kept", "Changes may be missing here")
        self.assertEqual(self.browser.run(_CHANGES), ["kept", "gap", "missed", "first"])

    def test_next_twice(self) -> None:
        """The number of a page is that of its rows, also after two clicks before a response."""
        self.put({f"a/{number:03}": "" for number in range(120)})
        self.go("folder", "a/", "120 keys, read at")
        self.hold_responses("continue=")
        for _ in range(2):
            self.browser.run("document.querySelector('.detail .pager :last-child').click()")
            self.browser.run("new Promise(requestAnimationFrame)")
        self.pass_responses()
        self.wait_for("document.querySelector('tbody th')?.innerText === '050'")
        self.assertEqual(self.texts(".detail .pager span"), ["Page 2"])

    def test_key_that_keeps_changing(self) -> None:
        """A key is shown even if each response is overtaken by the next change."""
        self.put({"k": "first"})
        self.go("keys", "k", "first")
        self.browser.run(
            """const real = fetch;
            window.fetch = async (path, sent) => {
                const response = await real(path, sent);
                if (!path.endsWith("get?key=k")) return response;
                await real("ns/shop/v1/kv/k", {method: "PUT", body: "later"});
                return new Promise((resolve) => setTimeout(resolve, 500, response));
            }"""
        )
        self.put({"k": "second"})
        self.wait_for("document.querySelector('.detail pre').innerText === 'later'")

    def test_keys_of_lease(self) -> None:
        """The link of a lease leads to it, whatever its page is, and its keys stay current."""
        for _ in range(51):
            lease = self.administer("POST", "/ns/shop/v1/leases", {"ttl": 900})["lease"]
        self.administer("PUT", f"/ns/shop/v1/kv/old?lease={lease}", b"")
        self.go("keys", "old")
        self.click(f"lease {lease}")
        self.see("Time to live")
        self.assertEqual(self.texts("tbody th"), [str(lease)])
        self.wait_for("document.querySelector('td a')?.innerText === 'old'")
        self.administer(
            "POST",
            "/ns/shop/v1/txn",
            {"success": [{"op": "put", "key": "new", "value": "", "lease": lease}, {"op": "delete", "key": "old"}]},
        )
        self.wait_for("document.querySelector('td a')?.innerText === 'new'")
        self.administer("DELETE", f"/ns/shop/v1/leases/{lease}")
        self.see("There is no such lease")

    def test_waiters(self) -> None:
        """A lock lists its first waiters in order and as text, and the question names the next holder."""
        path = "/ns/shop/v1/locks/job"
        self.administer("POST", path, {"ttl": 900, "label": "holder"})
        labels = [f"<i>web-{number}" for number in range(12, 0, -1)]
        for count, label in enumerate(labels, 1):
            body = f'{{"ttl": 900, "wait": 300, "label": "{label}"}}'
            waiter = socket.create_connection(("127.0.0.1", self.node.http_port))
            self.addCleanup(waiter.close)
            head = f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
            waiter.sendall(f"POST {path} HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
            self.wait_until(lambda count=count: self.administer("GET", path)["waiting"] == count, "the wait")
        self.go("locks", "", "holder", "and 2 more")
        self.assertEqual(self.texts(".waiters li"), labels[:10])
        self.click("Release")
        self.see("The next holder is <i>web-12.")
        self.click("Release")
        self.see("<i>web-12, lease", "and 1 more")

    def test_held_after_compaction(self) -> None:
        """A lock from before a compaction is held for "at least" its time, in the page and in the API."""
        for path in ("locks/job", "elections/boss"):
            self.administer("POST", f"/ns/shop/v1/{path}", {"ttl": 900})
        self.go("locks", "", "job", "boss")
        self.assertNotIn("at least", self.text())
        self.assertNotIn("held_is_minimum", self.administer("GET", "/ns/shop/v1/locks/job"))
        self.put({"k": ""})
        self.administer("POST", "/v1/compact", {"revision": self.node.status()["revision"]})
        self.see("at least")
        self.assertIs(self.administer("GET", "/ns/shop/v1/elections/boss")["leader"]["held_is_minimum"], True)

    def test_last_page_ends(self) -> None:
        """If all rows of the last page end, the previous page is shown."""
        for view, is_empty in (("locks", "Nothing is locked"), ("leases", "You have no leases")):
            paths = [f"/ns/shop/v1/locks/{view}{number:02}" for number in range(53)]
            leases = [self.node.request("POST", path, {"ttl": 900}).json["lease"] for path in paths]
            self.go(view, "", "Page 1")
            self.click("Next")
            self.see("Page 2")
            for lease in leases[41:]:
                self.administer("DELETE", f"/ns/shop/v1/leases/{lease}")
            self.wait_for("document.querySelectorAll('tbody tr').length === 41")
            for lease in leases[:41]:
                self.administer("DELETE", f"/ns/shop/v1/leases/{lease}")
            self.see(is_empty)

    def test_back_to_page(self) -> None:
        """Back from a key returns to the page of its folder."""
        self.put({f"a/{number:03}": "" for number in range(120)})
        self.go("folder", "a/", "120 keys, read at")
        self.browser.run("document.querySelector('.detail .pager :last-child').click()")
        self.wait_for("document.querySelector('tbody th')?.innerText === '050'")
        self.wait_for("Object.values(history.state).includes(2)")
        self.browser.run("document.querySelector('tbody a').click()")
        self.see("The value is empty.")
        self.browser.run("history.back()")
        self.wait_for("document.querySelector('tbody th')?.innerText === '050'")
        self.assertEqual(self.texts(".detail .pager span"), ["Page 2"])

    def test_open_comparison(self) -> None:
        """A comparison stays open while the key changes, and the list follows after it is closed."""
        for value in ("first", "second"):
            self.put({"k": value})
        self.go("keys", "k", "Revision 1")
        self.browser.run("document.querySelector('.history summary').click()")
        self.see("1 line removed")
        self.put({"k": "third"})
        self.see("third", "The key has changed", "1 line removed")
        self.assertNotIn("(current)", self.browser.run("document.querySelector('.history').textContent"))
        self.browser.run("document.querySelector('.history summary').click()")
        self.see("Revision 2")
        self.see_no("The key has changed")

    def test_double_click(self) -> None:
        """Two clicks before the first response open one question."""
        self.administer("POST", "/ns/shop/v1/locks/job", {"ttl": 900})
        self.go("locks", "", "job")
        self.hold_responses("locks/job")
        self.click("Release", "Release")
        self.pass_responses()
        self.see("Release this lock?")
        self.browser.run("fetch('v1/status').then(() => new Promise(requestAnimationFrame))")
        self.assertEqual(self.browser.run("document.querySelectorAll('dialog').length"), 1)

    def test_quota_of_watches(self) -> None:
        """A watch that the quota refuses names the quota, and begins when that is raised."""
        self.administer("PUT", "/v1/namespaces/shop", {"max_watches": 1})
        other = socket.create_connection(("127.0.0.1", self.node.http_port))
        self.addCleanup(other.close)
        other.sendall(b"GET /ns/shop/v1/watch?key=k HTTP/1.1\r\nHost: localhost\r\n\r\n")
        self.assertIn(b"200", other.recv(1000))
        self.go("watches", "", "Changes do not reach this page", "max_watches")
        other.close()
        self.see("Waiting for changes")

    def test_long_line(self) -> None:
        """A change in the middle of a long line is shown, also beside a new line and between other changes."""
        half = "x" * 3000
        for value in (f"{half}a{half}", f"{half}b{half}\n", f"1{half}c{half}1\n"):
            self.put({"k": value})
        self.go("keys", "k", "Revision 1")
        self.browser.run("document.querySelectorAll('.history summary')[1].click()")
        self.see("1 line removed, 2 added")
        self.assertEqual(self.texts("del mark, ins mark"), ["a", "b"])
        self.browser.run("document.querySelector('.history summary').click()")
        self.click("Show the middle", "Show the middle")
        self.see("xcx")

    def test_many_long_lines(self) -> None:
        """A long line is compared only with the lines to which it can have moved, not with all changed ones."""
        script = """import("./dashboard/difference.js").then(({compare}) => {
            const lines = (letter, count) => Array(count).fill(letter.repeat(3000)).join("\\n");
            return Math.max(...compare(lines("a", 300), lines("b", 301)).map((row) => row.counterparts.length));
        })"""
        self.assertEqual(self.browser.run(script), 3)

    def test_space_after_search(self) -> None:
        """A space at the end of a search, as after a paste, is ignored."""
        self.put({"a/port": ""})
        self.go("keys", "")
        self.fill("Show keys", "port ")
        self.see("1 match")
        self.fill("Kind of search", "prefix")
        self.fill("Show keys", "a/p ")
        self.wait_for("document.querySelector('.tree li')?.innerText === 'a/port'")


class EditorTests(FolderTestCase):
    """What the user has typed."""

    def test_ended_lease(self) -> None:
        """After the end of a key's lease, the typed value can be saved without it, and the page says so first."""
        for successor, button in (({}, "Create the key again"), ({"k": "other"}, "Replace this value with mine")):
            lease = self.administer("PUT", "/ns/shop/v1/kv/k?ttl=900", b"old")["lease"]
            self.go("keys", "k", "3 bytes")
            self.click("Edit")
            self.fill("Value", "mine")
            self.administer("DELETE", f"/ns/shop/v1/leases/{lease}")
            self.put(successor)
            self.click("Save")
            self.see("Nothing was saved", f"The key had lease {lease}, and comes back without it")
            self.assertNotIn("The value was saved", self.text())
            self.click(button)
            self.see("The value was saved")
            self.assertEqual(self.stored(), {"k": "mine"})

    def test_living_lease(self) -> None:
        """A deleted key is created again with its lease, if that has not ended."""
        lease = self.node.request("POST", "/ns/shop/v1/leases", {"ttl": 900}).json["lease"]
        self.administer("PUT", f"/ns/shop/v1/kv/k?lease={lease}", b"old")
        self.go("keys", "k", "3 bytes")
        self.click("Edit")
        self.administer("DELETE", "/ns/shop/v1/kv/k")
        self.click("Save", "Create the key again")
        self.see("The value was saved")
        self.assertEqual(self.administer("GET", "/ns/shop/get?key=k")["lease"], lease)

    def test_new_managed_key(self) -> None:
        """A new key has the notice of ``raftkv apply`` while its name is a managed one."""
        self.put({"a.applied": '{"sha256": {"b": ""}}'})
        self.go("keys", "", "New key")
        self.fill("Key", "a/b")
        self.see("raftkv apply manages this key")
        self.fill("Key", "a/bc")
        self.see_no("raftkv apply")

    def end_login(self) -> None:
        """Type a value as bob, and revoke that login."""
        self.put({"k": "old"})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["admin"], "password": PASSWORD})
        self.close_cluster()
        self.log_in("bob")
        self.see("Log out")
        self.go("keys", "k", "3 bytes")
        self.click("Edit")
        self.fill("Value", "typed")
        (token,) = self.administer("GET", "/v1/auth/tokens?user=bob")["tokens"]
        self.administer("DELETE", f"/v1/auth/tokens/{token['id']}")
        self.see("Your login has ended")

    def test_ended_login(self) -> None:
        """The same user can save the typed value after the next login."""
        self.end_login()
        self.log_in("bob")
        self.see_no("Your login has ended")
        self.click("Save")
        self.see("The value was saved", "5 bytes")
        self.assertEqual(self.stored(), {"k": "typed"})

    def test_login_of_another_user(self) -> None:
        """Another user gets a new page."""
        self.end_login()
        self.log_in("alice")
        self.see("alice", "3 bytes")
        self.assertEqual(self.browser.run("document.querySelectorAll('textarea, dialog').length"), 0)


class RefusalTests(DashboardTestCase):
    """A user with the rights to one prefix."""

    def test_refusals(self) -> None:
        """A watch of another prefix, and a link to a key of another namespace, say why they show nothing."""
        node = self.closed_node()
        self.administer("PUT", "/v1/namespaces/shop", {})
        grant = {"namespace": "shop", "prefix": "app/", "rights": ["read"]}
        self.administer("PUT", "/v1/auth/roles/app", {"grants": [grant]})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["app"], "password": PASSWORD})
        self.open(node)
        self.log_in("bob")
        self.see("No key selected")
        self.click("Watches")
        self.fill("Show changes", "secret/")
        self.see("You may not read keys that start with secret/")
        self.assertNotIn("Waiting for changes", self.text())
        for namespace in ("other", "default"):
            self.browser.run(f"location.hash = 'keys@{namespace}/app/x'")
            self.see(f"You lack the rights to open this address in the namespace {namespace}.")

    def test_lease_of_another_user(self) -> None:
        """Such a lease counts the keys that the user cannot read, and has no Revoke; the user's own lease has."""
        node = self.closed_node()
        self.administer("PUT", "/v1/auth/roles/app", {"grants": [{"prefix": "app/", "rights": ["read", "write"]}]})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["app"], "password": PASSWORD})
        lease = self.administer("POST", "/v1/leases", {"ttl": 900})["lease"]
        for key in ("app/a", "secret"):
            self.administer("PUT", f"/v1/kv/{key}?lease={lease}", b"")
        self.open(node)
        self.log_in("bob")
        self.see("No key selected")
        self.browser.run(f"location.hash = 'leases/{lease}'")
        self.see("2 keys", "app/a", "and 1 more")
        self.assertNotRegex(self.text(), "Revoke|secret")
        self.browser.run(
            """fetch("v1/kv/app/own?ttl=900", {method: "PUT"}).then((response) => response.json())
                .then(({lease}) => (location.hash = `leases/${lease}`))"""
        )
        self.click("Revoke")
        self.see("1 key will be deleted")


class OutageTests(DashboardTestCase):
    """A page whose node or cluster fails."""

    def test_silent_node(self) -> None:
        """A suspended node is reported before any request has timed out. Nothing is green then, or after its end."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.open(node)
        self.see("The only member is healthy")
        self.wait_for(f"{_GREEN}.length")
        self.browser.run("AbortSignal.timeout = () => undefined")
        node.signal(signal.SIGSTOP)
        try:
            self.see("n1 does not answer in time.")
            self.assertEqual(self.browser.run(_GREEN), [])
        finally:
            node.signal(signal.SIGCONT)
        self.see_no("does not answer")
        self.wait_for(f"{_GREEN}.length")
        node.kill()
        self.see("n1 does not answer.")
        self.assertEqual(self.browser.run(_GREEN), [])

    def test_no_leader(self) -> None:
        """With the other nodes suspended, Watches says that there is no leader, and a reload shows the page."""
        node, *others = self.make_cluster()
        self.open(node)
        self.click("Watches")
        self.see("Waiting for changes")
        self.browser.run("const real = setTimeout; setTimeout = (call, ms) => real(call, ms === 15000 ? 1e6 : ms)")
        for other in others:
            other.signal(signal.SIGSTOP)
            self.addCleanup(other.signal, signal.SIGCONT)
        self.wait_for("/Changes do not reach this page.*leader/.test(document.body.innerText)")
        self.browser.run("window.isOld = true; location.reload()")
        self.wait_for("!window.isOld")
        self.click("Cluster")
        self.see("No leader")

    def test_logout(self) -> None:
        """Log out works without a leader. Without its node, the page says that the user is still logged in."""
        node, *others = self.make_cluster(tls=True)
        self.close_cluster()
        self.open(node)
        self.log_in("alice")
        self.see("Log out")
        for each in (node, *others):
            each.kill()
        self.click("Log out")
        self.see("You are still logged in.")
        node.start()
        self.wait_for("fetch('health/live').then(({ok}) => ok, () => false)")
        self.click("Log out")
        self.see("You are logged out")
        self.assertNotIn("alice", self.text())
        for other in others:
            other.start()
        self.wait_ready(node)
        self.click("Log in")
        self.wait_for("document.activeElement?.name === 'user'")
