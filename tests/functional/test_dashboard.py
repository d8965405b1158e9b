"""The dashboard in Chromium."""

from __future__ import annotations

from tests.functional.dashboard_user import DashboardTestCase


class DashboardTests(DashboardTestCase):
    """The dashboard of an open cluster."""

    def test_dashboard(self) -> None:
        """Keys are shown as text, edits never overwrite others' changes, and the page survives its node."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        odd = "odd/<img src=x onerror=alert(1)>\u202e"
        node.request("POST", "/v1/txn", {"success": [{"op": "put", "key": odd, "value": "<b>bold</b>"}]})
        node.set("motd", "one\r\ntwo\r\n")
        browser = self.open(node.url)

        self.see("The only member is healthy")
        self.click("Keys")
        self.see("odd/")
        self.click("odd/")
        self.see("<img src=x onerror=alert(1)>U+202E")
        browser.run("document.querySelector('.tree li li a').click()")
        self.see("<b>bold</b>")

        # An edit keeps the ends of lines, and does not overwrite what another client has written since.
        self.click("motd")
        self.click("Edit")
        self.fill("Value", "one\ntwo\nthree")
        node.set("motd", "other")
        self.see("Another client has set this key since you began to edit.")
        self.click("Save")
        self.see("Nothing was saved.")
        self.assertEqual(node.get("motd"), "other")
        self.click("Replace this value with mine")
        self.click("Save")
        self.see("The value was saved.")
        self.assertEqual(node.get("motd"), "one\r\ntwo\r\nthree")

        self.click("Delete")
        self.see("Delete this key?")
        self.click("Delete")
        self.see("The key was deleted.")
        self.assertIsNone(node.get("motd"))
        self.assertEqual(browser.problems, [])

        node.kill()
        self.see("n1 does not answer.")
        self.assertIn("odd/", self.text())
        node.start()
        self.see_no("does not answer")
