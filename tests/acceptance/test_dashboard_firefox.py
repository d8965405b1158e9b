"""The main pages of the dashboard in Firefox, with TLS and a login. The screenshots stay in the folder of the test."""

import shutil
from unittest import SkipTest

from tests.acceptance.firefox import FIREFOX, Firefox
from tests.functional.dashboard_user import DashboardTestCase


class FirefoxTests(DashboardTestCase):
    timeout = 600

    def inspect(self, name: str, *texts: str) -> None:
        """Wait for some texts, and check that the page fits its window and shows no error."""
        self.see(*texts)
        (self.folder / f"{name}.png").write_bytes(self.browser.picture())
        self.assertTrue(self.browser.run("document.documentElement.scrollWidth <= innerWidth"), name)
        self.assertIsNone(self.browser.run("document.querySelector('[role=alert]')?.innerText"))

    def test_main_pages(self) -> None:
        """An administrator logs in, uses each view, and logs out."""
        if FIREFOX is None or shutil.which("certutil") is None:
            raise SkipTest("firefox-esr or certutil is not installed")
        node = self.closed_node()
        self.administer("PUT", "/v1/kv/app/pool", b'{"size": 1}')
        self.administer("POST", "/v1/elections/boss", {"ttl": 900, "value": "worker-7"})
        role = self.administer(
            "PUT", "/v1/auth/roles/app", {"grants": [{"start": "a", "end": "c", "rights": ["read"]}]}
        )
        self.administer("PUT", "/v1/namespaces/shop", {"max_bytes": 2**63 - 1})
        self.browser = browser = Firefox(self.folder / "browser", self.certs.authority_path)
        self.addCleanup(browser.close)
        browser.connect()
        browser.visit(node.url + "/")
        self.log_in("alice")
        self.inspect("cluster", "The only member is healthy", "Log out")

        self.click("Keys", "app/", "pool", "Edit")
        self.fill("Value", '{"size": 2}')
        self.click("Locks", "Keep editing")
        self.wait_for("!document.querySelector('dialog')")
        self.click("Save")
        self.inspect("key", "The value was saved", '"size": 2', "by alice")
        self.click("Open app/")
        self.see("1 key, read at")
        self.click("Delete")
        self.see("with 1 key")
        self.click("Delete")
        self.inspect("deleted", "1 key that is still missing", "by alice", "raftkv export")
        self.click("app/pool", "Edit from this value", "Save")
        self.see("The key was created at revision")
        self.assertEqual(self.administer("GET", "/get?key=app/pool")["value"], '{"size": 2}')

        self.click("Locks")
        self.inspect("locks", "boss", "worker-7")
        self.fill("Order", "holder")
        self.inspect("holders", "1 lock with 1 holder", "elections/boss")
        self.click("Leases")
        self.inspect("leases", "1 lease", "Time to live")

        self.click("Watches")
        self.see("Waiting for changes")
        browser.press("/", *"app/")
        self.wait_until(lambda: "app/" in str(self.administer("GET", "/v1/watches")), "the watch of the prefix")
        self.administer("PUT", "/v1/kv/app/news", b"<i>fresh</i>")
        self.inspect("watches", "<i>fresh</i>")
        self.click("app/news")
        self.see("12 bytes")
        browser.run("history.back()")
        self.see("Each change of app/…")
        browser.reload()
        self.see("Each change of app/…")

        self.click("Accounts", "Roles", "Edit app")
        self.wait_for(
            "(document.querySelector('dialog[open] select')?.focus(), document.activeElement.matches('select'))"
        )
        browser.press("Home")
        self.see("Prefix")
        browser.press("End")
        self.inspect("role", "End, excluded")
        self.click("monitor", "Save")
        self.see("The role app was saved")
        self.assertEqual(self.administer("GET", "/v1/auth/roles/app"), {**role, "cluster": ["monitor"]})
        self.wait_for("!document.querySelector('dialog')")
        self.click("Namespaces", "Edit shop")
        self.fill("Maximum number of keys", str(2**62 + 1))
        self.click("Save")
        self.inspect("namespaces", "The namespace shop was saved")
        shop = self.administer("GET", "/v1/namespaces/shop")
        self.assertEqual((shop["max_keys"], shop["max_bytes"]), (2**62 + 1, 2**63 - 1))
        self.click("Audit trail")
        self.inspect("audit", "app/news")
        self.click("Log out")
        self.wait_for("document.activeElement?.name === 'user'")
        self.assertEqual(self.administer("GET", "/v1/auth/tokens")["tokens"], [])
