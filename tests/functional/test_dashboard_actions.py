"""An action of the dashboard does what its button and its question say, and an unknown outcome is called so."""

from dataclasses import replace

from tests.functional.dashboard_forms import FORMS
from tests.functional.dashboard_removals import REMOVALS, RemovalTestCase
from tests.functional.dashboard_user import WRITES

_SAVES = ("key", "new key", "copy of a folder", "user", "new user", "role", "new role", "namespace", "new namespace")
_MESSAGE = "document.querySelector('dialog .message')?.innerText"
#: Each release is sent twice, and another client acquires the lock in between.
_RELEASE_TWICE = """(lock) => {
    const real = fetch;
    window.releases = 0;
    window.fetch = async (path, sent) => {
        if (sent.method !== "DELETE") return real(path, sent);
        await real(path, sent);
        const body = JSON.stringify({ttl: 900, label: `next-${releases + 1}`});
        await real(lock, {method: "POST", headers: {"Content-Type": "application/json"}, body});
        return real(path, sent).finally(() => (releases += 1));
    };
}"""


class TableTests(RemovalTestCase):
    """Each action beside another client, and with a lost response."""

    def test_removal_after_change(self) -> None:
        """A removal asks again if its object has changed. A token cannot change."""
        self.check_changes(name for name in REMOVALS if name != "token")

    def test_lost_removal(self) -> None:
        """The lost response to a removal is reported."""
        self.check_lost_removals(REMOVALS)

    def test_save_after_change(self) -> None:
        """A save overwrites nothing of another client."""
        self.check_other_clients(_SAVES)

    def test_lost_save(self) -> None:
        """The lost response to a save is reported, and its repeat is harmless."""
        self.check_lost_responses([*_SAVES, "new token"])


class ActionTests(RemovalTestCase):
    """Single actions."""

    def test_outcomes(self) -> None:
        """A failure is reported, also on another view, and until the next success."""
        self.ask(REMOVALS["token"])
        (token,) = self.administer("GET", "/v1/auth/tokens?user=bob")["tokens"]
        self.administer("DELETE", f"/v1/auth/tokens/{token['id']}")
        self.click("Revoke")
        self.see("there is no token")
        self.click("Users", "Remove alice", "Remove")
        self.see("administrator")
        self.click("Edit bob", "Disabled", "Save")
        self.see("The user bob was saved.")
        self.assertNotIn("administrator", self.text())

        self.hold_responses(WRITES)
        self.click("Remove alice", "Remove")
        self.wait_for("!document.querySelector('dialog')")
        self.click("Locks")
        self.see("Nothing is locked")
        self.pass_responses()
        self.see("administrator")

    def test_save_sent_twice(self) -> None:
        """A key with a time to live is saved, and stays, if the browser itself repeats the request."""
        self.browser.run("location.hash = 'keys/'")
        self.fill("Key", "k")
        self.fill("Value", "mine")
        self.fill("Seconds", "900")
        self.send_twice()
        self.click("Save")
        self.wait_for("/was created|Nothing was saved/.test(document.body.innerText)")
        self.assertEqual(self.administer("GET", "/v1/kv?prefix=k")["count"], 1)
        self.see("The key was created.")

    def test_refused_repeat(self) -> None:
        """If the browser repeats a copy or the save of an account, the page does not deny the change."""
        self.send_twice()
        for name in ("copy of a folder", "copy of a key", "user", "role", "new user"):
            form, edit = FORMS[name], FORMS[name].edits[0]
            expected = {**self.begin(form), **(edit.changes or {})}
            self.operate(edit.label, edit.keys, by_mouse=True)
            self.click("Copy" if form.kind == "folder" else "Save")
            message = self.wait_until(lambda: self.browser.run(_MESSAGE), "the refusal")
            self.assertEqual(self.stored(form), expected, name)
            self.assertIn("may have been applied", message)
            self._leave(form)

    def test_release_sent_twice(self) -> None:
        """If the browser repeats a release, the next holder keeps the lock, and the page does not deny the release."""
        self.ask(REMOVALS["lock"])
        self.browser.run(f"({_RELEASE_TWICE})('v1/locks/{self.name}')")
        for count, button in enumerate(("Release", "Release even if it changes again"), 1):
            self.click(button)
            self.wait_for(f"releases === {count}")
            self.assertEqual(self.administer("GET", f"/v1/locks/{self.name}").get("label"), f"next-{count}")
            self.see(f"is next-{count}")
            self.assertIn("may have been applied", self.browser.run(_MESSAGE))

    def test_change_after_last_read(self) -> None:
        """The node refuses a removal whose object changes after the page's last read, and the page asks again."""
        for name in ("key", "folder", "lock"):
            self.check_late_change(REMOVALS[name])
        empty = replace(REMOVALS["namespace"], writes=REMOVALS["namespace"].writes[:1])
        self.check_late_change(REMOVALS["namespace"], first=empty)

    def test_namespace_with_rights(self) -> None:
        """The page names the role that keeps an empty namespace from being removed."""
        empty = replace(REMOVALS["namespace"], writes=REMOVALS["namespace"].writes[:1])
        self.ask(empty)
        grant = {"namespace": self.name, "prefix": "", "rights": ["read"]}
        self.administer("PUT", "/v1/auth/roles/tenant", {"grants": [grant]})
        self.click(empty.action)
        self.see("first remove these rights from tenant")

    def test_no_cancel_of_sent_copy(self) -> None:
        """While a copy is under way, neither Cancel nor Escape pretends to stop it."""
        form = FORMS["copy of a folder"]
        self.begin(form)
        self.operate(form.edits[0].label, form.edits[0].keys, by_mouse=True)
        self.hold_responses("v1/txn")
        self.click("Copy")
        self.wait_for("document.querySelector('dialog .primary').disabled")
        self.assertEqual(self.browser.run("document.querySelectorAll('dialog button:enabled').length"), 0)
        self.browser.press("Escape")
        self.assertNotIn("Discard", self.text())
        self.pass_responses()
        self.see("3 keys were copied")

    def test_unknown_namespace(self) -> None:
        """A role with a namespace that does not exist is saved only after a question."""
        form = FORMS["role"]
        before = self.begin(form)
        self.fill("Namespace", "shpo")
        self.click("Save")
        self.see("There is no namespace shpo.")
        self.click("Cancel")
        self.wait_for("document.querySelectorAll('dialog').length === 1")
        self.assertEqual(self.stored(form), before)
        self.click("Save", "Save anyway")
        self.see("was saved")
        self.assertEqual(self.stored(form)["grants"][0]["namespace"], "shpo")

    def test_places_in_requests(self) -> None:
        """A refusal names the field, but not its place in the request."""
        self.begin(FORMS["binary value"])
        self.fill("Value", "not Base64!")
        self.click("Save")
        self.wait_for("Boolean(document.querySelector('form .message'))")
        self.assertRegex(self.browser.run("document.querySelector('form .message').innerText"), "^value: ")
