"""All views of the dashboard: on several screens, with the keyboard alone, and with a million keys.

The screenshots stay in the folders of the tests.
"""

import shutil
import subprocess
import time
from functools import cache
from pathlib import Path
from unittest import SkipTest

from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_user import DashboardTestCase

SCREENS = {"light": (1100, 640, "light"), "dark": (1100, 640, "dark"), "phone": (360, 640, "light")}
VIOLATIONS = "axe.run().then(({violations}) => violations.map(({id, nodes}) => [id, nodes[0].html]))"


@cache
def axe() -> str:
    """Install axe-core, which checks the accessibility of pages, and return its script."""
    if shutil.which("npm") is None:
        raise SkipTest("npm is not installed")
    subprocess.run(["npm", "install", "--silent", "--prefix", "axe", "axe-core@4"], check=True, timeout=300)
    return Path("axe/node_modules/axe-core/axe.min.js").read_text()


class ViewTests(DashboardTestCase):
    """The views with data."""

    timeout = 900

    def inspect(self, name: str) -> None:
        """Check that the view fits each screen, is accessible there, and has loaded nothing from other hosts."""
        if not self.browser.run("'axe' in window"):
            self.browser.run(axe())
        for screen, (width, height, scheme) in SCREENS.items():
            self.browser.show(width, height, scheme=scheme)
            (self.folder / f"{name}-{screen}.png").write_bytes(self.browser.picture())
            self.assertLessEqual(self.browser.run("document.documentElement.scrollWidth"), width, (name, screen))
            self.assertEqual(self.browser.run(VIOLATIONS), [], (name, screen))
        self.browser.show(*SCREENS["light"][:2])
        origins = self.browser.run("performance.getEntriesByType('resource').map(({name}) => new URL(name).origin)")
        self.assertEqual(set(origins), {self.browser.run("location.origin")})

    def test_views(self) -> None:
        """Each view shows the current state of a cluster, in light and dark, and on a phone."""
        node, _, last = self.make_cluster(electionTimeout=2, heartbeatInterval=0.2, limits={"maxLeases": 5})
        for size in (10, 20):
            node.set("config/database", f'{{"host":"db.example","pool":{size}}}')
        node.request("POST", "/v1/locks/migration", {"ttl": 900})
        node.request("POST", "/v1/elections/scheduler", {"ttl": 900, "value": "worker-7"})
        self.open(node)
        self.see("All 3 members are healthy", "leads in term")
        for number in range(2):
            node.request("PUT", f"/v1/kv/services/web/{number}?ttl=900", b"10.0.0.5:80")
        last.kill()
        self.see("2 of 3 members running", "No answer", "n1, n2: 80 %")
        self.inspect("cluster")
        self.click("Keys", "config/", "database")
        self.see('"pool": 20', '"pool":10')
        self.browser.run("document.querySelector('.history summary').click()")
        self.see("1 line removed")
        self.inspect("key")
        self.click("Open services/")
        self.see("2 keys", "10.0.0.5:80")
        self.inspect("folder")
        self.click("Copy")
        self.see("Name of the copy")
        self.inspect("copy")
        self.click("Cancel", "database")
        self.fill("Show keys", "base")
        self.see("1 match")
        self.inspect("search")
        self.click("Edit", "after")
        self.inspect("edit")
        self.click("Save")
        self.see("with lease")
        self.click("Locks")
        self.see("migration", "worker-7")
        self.inspect("locks")
        self.click("Leases")
        self.see("5 leases")
        self.inspect("leases")
        self.click("Locks", "Release")
        self.confirm("Release")
        self.see_no("worker-7")
        self.click("Leases", "Revoke")
        self.confirm("Revoke")
        self.see("was revoked")
        self.click("Watches")
        self.see("Waiting for changes", "all keys")
        node.set("news", "<i>fresh</i>")
        self.see("<i>fresh</i>")
        self.inspect("watches")
        self.nodes[1].kill()
        self.click("Cluster")
        self.see("1 of 3 members running", "No leader is known.", "Writes fail", "start or reconnect")

    def test_accounts(self) -> None:
        """Tokens are created and revoked, accounts changed and removed, and the audit trail is searched."""
        node = self.closed_node()
        grants = [{"prefix": "<b>app/", "rights": ["read", "write"]}, {"start": "a", "end": "m", "rights": ["read"]}]
        role = self.administer("PUT", "/v1/auth/roles/app", {"grants": grants})
        self.administer("PUT", "/v1/auth/users/ci:Bob+1@example.org", {"roles": ["app"]})
        self.administer("PUT", "/v1/namespaces/team-a", {"max_bytes": 1 << 30})
        for number in range(60):
            self.administer("PUT", f"/ns/team-a/v1/kv/job/{number}", b"v")
        self.open(node)
        self.see("Password")
        self.inspect("login")
        self.log_in("alice")
        self.click("Accounts", "Roles")
        self.see("<b>app/")
        self.inspect("roles")
        self.click("Edit app", "monitor")
        self.inspect("role")
        self.click("Save", "Tokens", "New token")
        self.assertEqual(self.administer("GET", "/v1/auth/roles/app"), {**role, "cluster": ["monitor"]})
        self.fill("Note", "<i>deploy</i>")
        self.fill("User", "ci:Bob+1@example.org")
        self.fill("Expires", "3600")
        self.click("app", "Save")
        self.see("shown only once", "<i>deploy</i>")
        self.inspect("tokens")
        bearer = {"Authorization": "Bearer " + self.browser.run("document.querySelector('.secret').textContent")}
        self.assertEqual(node.request("GET", "/v1/auth/self", headers=bearer).json["user"], "ci:Bob+1@example.org")
        self.click("Revoke <i>deploy</i>", "Revoke")
        self.see("The token was revoked.")
        self.assertEqual(node.request("GET", "/v1/auth/self", headers=bearer).status, 401)

        self.click("Users", "New user")
        self.fill("Name", "etcd client")
        self.fill("Certificates", "cn:etcd client, dns:ci.example")
        self.click("Save")
        self.see("The user etcd client was saved.")
        saved = self.administer("GET", "/v1/auth/users/etcd%20client")
        self.assertEqual(saved["certificates"], ["cn:etcd client", "dns:ci.example"])
        self.wait_for("!document.querySelector('dialog')")
        self.click("New user")
        self.fill("Name", "alice")
        self.click("Save")
        self.see("This user exists already.")
        self.click("Cancel", "Discard")
        self.wait_for("!document.querySelector('dialog')")  # its close event comes later, and would end the next form
        self.click("Edit ci:Bob+1@example.org", "Disabled")
        self.administer("PUT", "/v1/auth/users/ci:Bob+1@example.org", {"roles": []})
        self.click("Save")
        self.see("this user was changed")
        self.inspect("user")
        self.click("Cancel")
        self.see("Discard your changes?")
        self.inspect("discard")
        self.click("Discard", "Remove ci:Bob+1@example.org", "Remove")
        self.see("The user ci:Bob+1@example.org was removed.")
        self.click("Remove alice", "Remove")
        self.see("administrator")
        self.inspect("users")

        self.click("Audit trail")
        self.see("job/59")
        self.inspect("audit")
        self.fill("Keys that", "job/")
        self.fill("From revision", "")
        self.click("Show")
        self.see("job/0")
        self.click("Next")
        self.see("job/59", "Page 2")
        self.click("Namespaces")
        self.see("of 1 GiB")
        self.inspect("namespaces")
        self.fill("Namespace", "team-a")
        self.click("Keys", "job/", "Accounts", "Namespaces", "Remove team-a")
        self.see("60 keys will be deleted")
        self.click("Remove")
        self.see("The namespace team-a was removed.")

        self.administer("POST", "/v1/auth/open")
        self.see("The cluster is open")
        self.click("Log out", "Log in")
        self.log_in("alice")
        self.see("Accounts")
        self.administer("PUT", "/v1/auth/users/alice", {"password": PASSWORD + "!"})
        self.see_no("Accounts")
        self.browser.visit(node.url + "/")
        self.see("healthy", "Log in")

    def test_ranges(self) -> None:
        """A search is limited to the permitted ranges, and the page follows changes of the rights."""
        node = self.closed_node()
        grants = [{"start": "k15", "end": "k35", "rights": ["read"]}, {"key": "k20", "rights": ["read"]}]
        self.administer("PUT", "/v1/auth/roles/app", {"grants": grants})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["app"], "password": PASSWORD})
        for key in ("k10", "k16", "k20", "k30", "k35"):
            self.administer("PUT", f"/v1/kv/{key}", b"v")
        self.open(node)
        self.log_in("bob")
        self.fill("Show keys", "0")
        self.see("2 matches in 3 keys")
        self.fill("Kind of search", "prefix")
        for prefix, keys in (("", "k16,k20,k30"), ("k1", "k16"), ("k2", "k20"), ("k3", "k30"), ("k35", "")):
            self.fill("Show keys", prefix)
            self.wait_for(f"[...document.querySelectorAll('.tree li')].map((one) => one.innerText).join() === {keys!r}")
        self.see("You may not read")
        self.administer("PUT", "/v1/auth/users/bob", {"roles": []})
        self.see("Your account")

    def test_mistyped_boolean(self) -> None:
        """A boolean is JSON, so an edit that makes it invalid is saved only after a question."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        node.set("dark", "true")
        browser = self.open(node)
        browser.run("location.hash = 'keys/dark'")
        self.click("Edit")
        self.fill("Value", "false")
        self.click("Save")
        self.see("5 bytes", "Revision 1")
        self.click("Edit")
        self.fill("Value", "True")
        self.click("Save")
        self.see("Save invalid JSON?")
        (self.folder / "question.png").write_bytes(browser.picture())
        self.assertEqual(node.get("dark"), "false")
        self.click("Save anyway")
        self.see("4 bytes", "Revision 2")
        self.click("Edit")
        self.fill("Value", "any text")
        self.click("Save")
        self.see("8 bytes")

    def test_deleted_key(self) -> None:
        """The page of a deleted key names the command for its values, also after the key was created again."""
        node = self.closed_node()
        self.administer("PUT", "/v1/namespaces/shop", {})
        self.administer("POST", "/set", {"key": "dark", "value": "true"})
        self.administer("DELETE", "/v1/kv/dark")
        browser = self.open(node)
        self.log_in("alice")
        self.see("alice")
        browser.run("location.hash = 'keys/dark'")
        self.see("This key does not exist", "Last value", "by (control socket)", "run raftkv history KEY.")
        self.inspect("deleted")
        self.administer("POST", "/set", {"key": "dark", "value": "false"})
        self.see("The key was created at revision 3.", "run raftkv history KEY.")
        (self.folder / "created.png").write_bytes(browser.picture())
        browser.run("location.hash = 'keys@shop/dark'")
        self.see("run raftkv history KEY --namespace shop.")

    def test_own_locks(self) -> None:
        """A role with the right to some locks sees them, although it cannot list all locks."""
        node = self.closed_node()
        self.administer("PUT", "/v1/auth/roles/shop", {"grants": [{"prefix": "shop/", "rights": ["lock"]}]})
        self.administer("PUT", "/v1/auth/users/shop", {"roles": ["shop"], "password": PASSWORD})
        for name in ("shop/stock", "other/stock"):
            self.administer("POST", f"/v1/locks/{name}", {"ttl": 600})
        browser = self.open(node)
        self.log_in("shop")
        self.click("Locks")
        self.see("shop/stock")
        self.assertNotIn("other/stock", self.text())
        self.assertEqual(browser.run("fetch('v1/locks').then(({status}) => status)"), 403)

    def test_closed_cluster_without_leader(self) -> None:
        """Status and metrics stay available to a user who has logged in, however old the node's accounts are."""
        node, *others = self.make_cluster(tls=True, electionTimeout=2, auth={"maxStaleness": 5})
        self.close_cluster()
        self.open(node)
        self.log_in("alice")
        self.see("All 3 members are healthy")
        for other in others:
            other.kill()
        self.wait_for("fetch('get?key=k&consistency=stale').then(({status}) => status === 503)")
        self.see("1 of 3 members running", "No leader is known.")
        self.assertNotIn("Healthy", self.text())
        self.assertEqual(self.browser.run("document.querySelector('td .state').textContent"), "No leader")

    def confirm(self, action: str) -> None:
        """Answer the question before a change."""
        self.see("Cancel")
        self.click(action)

    def test_keyboard(self) -> None:
        """A key is found, edited and saved without a pointer."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        node.set("app/colour", "")
        node.set("other", "")
        browser = self.open(node)
        self.see("healthy")
        browser.press("2")
        self.see("other")
        browser.press("/")
        browser.type("lou")
        self.see("1 match in 2 keys")
        self.tab_to("app/colour")
        self.fill("Show keys", "")
        self.see("other")
        browser.press("/")
        self.tab_to("app/")
        browser.press("ArrowRight")
        self.see("colour")
        browser.press("ArrowDown")
        browser.press("Enter")
        self.see("The value is empty.")
        browser.press("e")
        self.wait_for("document.activeElement.id === 'value'")
        browser.type("green")
        self.tab_to("Save")
        browser.press("Enter")
        self.see("The value was saved.")
        revisions = {"create_revision": 1, "mod_revision": 3, "version": 2}
        (stored,) = node.request("GET", "/v1/kv?prefix=app/").json["kvs"]
        self.assertEqual(stored, {"key": "app/colour", "value": "green", **revisions})

    def tab_to(self, text: str) -> None:
        """Press Tab until the element with a text has the focus."""
        for _ in range(10):
            self.browser.press("Tab")
            if self.browser.run("document.activeElement.textContent.trim()") == text:
                return
        self.fail(f"Tab does not lead to {text!r}")

    def test_million_keys(self) -> None:
        """The page stays small with a million keys, half of them in one folder and half in a folder each."""
        node = self.make_node(limits={"maxTransactionOperations": 5000, "requestTimeout": 60})
        node.start()
        self.wait_ready(node)
        for form in ("flat/{:06}", "users/{:06}/name"):
            for first in range(0, 500_000, 5000):
                puts = [{"op": "put", "key": form.format(first + place), "value": "v"} for place in range(5000)]
                self.assertEqual(node.request("POST", "/v1/txn", {"success": puts}, limit=60).status, 200)
        browser = self.open(node)
        self.see("1,000,000")
        for target, result in (("Keys", "users/"), ("flat/", "000049"), ("Next", "000099"), ("users/", "000049/")):
            began = time.monotonic()
            self.click(target)
            self.see(result)
            print(f"\n      {target} {time.monotonic() - began:.2f} s ", end="")
        self.assertLess(browser.run("document.querySelectorAll('*').length"), 1000)
        self.click("Open flat/")
        self.see("500,000 keys, read at", "1 byte")
        self.assertLess(browser.run("document.querySelectorAll('*').length"), 2000)
        self.fill("Show keys that contain", "012345")
        self.see("flat/012345", "of 1,000,000 keys")
        self.click("Stop")
        self.see("Continue")
        self.fill("Kind of search", "prefix")
        self.fill("Show keys that start with", "flat/49999")
        self.see("flat/499999")
