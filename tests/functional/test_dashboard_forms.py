"""The dashboard changes only what a person asks for, and discards no input without a question."""

import json
from typing import Any

from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_forms import FORMS, FormTestCase, after, over
from tests.functional.dashboard_user import DashboardTestCase

#: Calls a function in place of each PUT, with the real ``fetch``, the path and the options.
_AT_PUT = """(replacement) => {
    const real = (window.realFetch ??= fetch.bind(window));
    window.fetch = (path, sent) => (sent.method === "PUT" ? replacement(real, path, sent) : real(path, sent));
}"""


class SampleTests(FormTestCase):
    """A part of the table of forms; ``tests/acceptance`` has all of it."""

    def test_edits(self) -> None:
        """An edit changes only its field, by mouse and by keyboard."""
        self.check_edits(["key with a lease", "namespace in use", "user with a fraction", "role with a binary prefix"])

    def test_folders(self) -> None:
        """A copy or a delete changes only its keys, and a refused one changes none."""
        self.check_edits(["copy without the right to write", "delete in a namespace"])

    def test_idle_inputs(self) -> None:
        """Tab, the wheel, the arrows and a hidden tab change nothing."""
        self.check_idle_inputs(["key", "namespace"], range(2))


class AccountTests(FormTestCase):
    """The dialogs of accounts."""

    def test_condition(self) -> None:
        """A change or removal just before the write is not undone."""
        for name, label, other in (
            ("user", "all", {"method": "PUT", "body": '{"roles": []}'}),
            ("role with a binary prefix", "monitor", {"method": "PUT", "body": "{}"}),
            ("user", "Disabled", {"method": "DELETE", "body": None}),
        ):
            form = FORMS[name]
            before = self.begin(form)
            both = (
                f"(fetch, path, sent) => fetch(path, {{...sent, ...{json.dumps(other)}}}).then(() => fetch(path, sent))"
            )
            self.browser.run(f"({_AT_PUT})({both})")
            self.operate(label, by_mouse=True)
            self.click("Save")
            self.see(f"The {form.kind} has changed during the request" if other["body"] else "this user was removed")
            emptied = {**before, "roles" if form.kind == "user" else "grants": []}
            self.assertEqual(self.stored(form), emptied if other["body"] else {})
            self.click("Cancel", "Discard")
            self.wait_for("!document.querySelector('dialog')")
            self.node.control("DELETE", f"/v1/auth/{form.kind}s/{self.name}")

    def test_changed_fields(self) -> None:
        """Only the changed fields of a user are sent, with the condition."""
        form = FORMS["user"]
        before = self.begin(form)
        self.operate("Disabled", by_mouse=True)
        self.assertEqual(self.finish(form, before, {"disabled": True}, by_mouse=True), "")
        sent = [list(json.loads(body)) for method, _, body in self.browser.requests if method == "PUT"]
        self.assertEqual(sent, [["disabled", "replaces"]])

    def test_draft(self) -> None:
        """An edited dialog stays after any number of Escapes and after new rights; an unchanged one closes."""
        self.begin(FORMS["namespace"])
        self.browser.press("5", "Backspace", "Escape")
        self.wait_for("!document.querySelector('dialog')")
        self.begin(FORMS["namespace"])
        self.browser.press("5")
        for _ in range(3):
            self.browser.press("Escape")
            self.see("Discard your changes?")
            self.browser.press("Escape")
            self.wait_for("document.querySelectorAll('dialog').length === 1")
        self.administer("PUT", "/v1/auth/roles/first", {"grants": [{"key": "k", "rights": ["read"]}]})
        self.administer("PUT", "/v1/auth/users/alice", {"roles": ["admin", "first"]})
        self.browser.requests.clear()
        self.wait_until(
            lambda: self.browser.run("1") and str(self.browser.requests).count("auth/self") > 1, "the rights"
        )
        self.assertEqual(self.browser.run("document.activeElement.value"), "5")
        self.browser.press("Escape")
        self.click("Discard")
        self.wait_for("!document.querySelector('dialog')")

    def test_listed_rate(self) -> None:
        """The list does not round a rate."""
        self.administer("PUT", "/v1/auth/users/bob", {"requests_per_second": 0.125})
        self.click("Accounts")
        self.see("0.125")

    def test_password_manager(self) -> None:
        """The last text field before a password, which a password manager takes for the user, has the edited user."""
        self.begin(FORMS["user"])
        fields = "[...document.querySelector('form.fields').elements]"
        field = f"{fields}[{fields}.findIndex((one) => one.type === 'password') - 1]"
        self.assertEqual(self.browser.run(f"{field}.value"), self.name)
        self.assertEqual(self.browser.run(f"{field}.autocomplete"), "username")

    def test_logout(self) -> None:
        """A logout asks once before it discards a value."""
        self.begin(FORMS["key"])
        self.browser.press("x")
        self.click("Log out")
        self.see("Discard your changes?")
        self.click("Keep editing", "Log out", "Discard")
        self.wait_for("location.hash === '' && document.activeElement?.name === 'user'")
        self.assertEqual(self.browser.questions, [])

    def test_reader_of_deleted_key(self) -> None:
        """A user who may only read a deleted key sees its last value, and no way to write."""
        self.administer("PUT", "/ns/shop/v1/kv/motd", b"welcome")
        self.administer("DELETE", "/ns/shop/v1/kv/motd")
        grant = {"namespace": "shop", "key": "motd", "rights": ["read"]}
        self.administer("PUT", "/v1/auth/roles/first", {"grants": [grant]})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["admin"], "password": PASSWORD})
        self.administer("PUT", "/v1/auth/users/alice", {"roles": ["first"]})
        self.see_no("Cluster")
        self.browser.run("location.hash = 'keys@shop/motd'")
        self.see("Last value", "welcome")
        self.assertNotRegex(self.text(), "Edit|Create")


class KeyTests(DashboardTestCase):
    """The page of a key, in an open cluster."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)
        self.node.request("POST", "/v1/txn", {"success": [{"op": "put", "key": k, "value": f"of {k}"} for k in "ab"]})
        self.open(self.node)

    def go(self, place: str, *texts: str) -> None:
        """Change the address, and wait for some texts."""
        self.browser.run(f"location.hash = {place!r}")
        self.see(*texts)

    def write(self, method: str, key: str, value: bytes | None = None) -> Any:
        """Return the revision of a write."""
        return self.node.request(method, f"/v1/kv/{key}", value).json["revision"]

    def edit(self, *keys: str) -> None:
        """Open the editor, and press keys in it."""
        self.click("Edit")
        self.wait_for("document.activeElement.id === 'value'")
        self.browser.press(*keys)

    def test_hidden_tabs(self) -> None:
        """Hidden tabs hold no watch, and each shows the changes that it has missed when it returns."""

        def wait_for_one_watch() -> None:
            self.wait_until(lambda: self.node.request("GET", "/v1/watches").json["count"] == 1, "only one watch")

        self.go("watches", "Waiting for changes")
        wait_for_one_watch()
        self.write("PUT", "a", b"seen")
        self.see("seen")
        for _ in range(7):
            self.browser.add_tab(f"{self.node.url}/#keys/a")
            self.see("seen")
            wait_for_one_watch()
        self.edit(*over("saved"))
        self.click("Save")
        self.see("The value was saved.")
        self.browser.show_tab(1)
        self.see("5 bytes", "saved")
        self.browser.show_tab(0)
        self.see("saved")
        self.write("PUT", "b", b"at once")
        self.see("at once")
        times = self.browser.run("[...document.querySelectorAll('.changes time')].map((one) => one.innerText)")
        self.assertEqual([time.startswith("before ") for time in times], [False, True, False])

        self.browser.show_tab(1)
        self.write("PUT", "b", b"compacted")
        self.node.request("POST", "/v1/compact", {"revision": self.write("PUT", "b", b"also compacted")})
        self.write("PUT", "a", b"kept")
        self.see("kept")
        self.browser.show_tab(0)
        self.see("kept")

    def test_draft(self) -> None:
        """Each way out of an edited form asks first."""
        self.go("keys/b", "of b")
        self.go("keys/a", "of a")
        self.edit(*after("!"))
        for leave in (
            lambda: self.browser.run("history.back()"),
            lambda: self.click("b"),
            lambda: self.click("Locks"),
            lambda: self.click("Cancel"),
        ):
            leave()
            self.see("Discard your changes?")
            self.browser.press("Escape")
            self.wait_for("!document.querySelector('dialog')")
            self.assertEqual(self.browser.run("location.hash"), "#keys/a")
        self.browser.run("location.reload()")
        self.wait_until(lambda: self.browser.run("1") and self.browser.questions, "the browser's question")
        self.assertEqual(self.browser.run("document.querySelector('textarea').value"), "of a!")
        self.click("b", "Discard")
        self.see("of b")
        self.assertEqual(self.node.get("a"), "of a")

        self.edit()
        self.click("after", "a")
        self.see("Discard your changes?")
        self.click("Discard")
        self.wait_for("!document.querySelector('form.fields')")  # a dialog reports its end in a later frame
        self.click("New key")
        self.fill("Key", "only a name")
        self.click("Cancel", "Discard")
        self.see("No key selected")

    def test_no_question(self) -> None:
        """A form without a change, and a save, ask nothing."""
        self.go("keys/a", "of a")
        self.edit(*after("!"), "Backspace")
        self.click("b")
        self.see("of b")
        self.edit()
        self.click("Cancel", "New key")
        self.fill("Key", "c")
        self.click("Save")
        self.see("The value is empty.")
        self.edit("x")
        self.click("Save")
        self.see("1 byte")
        self.assertFalse(self.browser.run("Boolean(document.querySelector('dialog'))"))
        self.browser.run("window.isOld = true, location.reload()")
        self.wait_for("!window.isOld")
        self.assertEqual(self.browser.questions, [])

    def test_conflict_of_another_name(self) -> None:
        """A conflict applies to no other name, even one of the same revision, and its button saves at once."""
        self.go("keys/", "New key")
        self.fill("Key", "a")
        self.fill("Value", "mine")
        self.click("Save")
        self.see("Nothing was saved. A key with this name exists already.", "of a")
        self.fill("Key", "b")
        self.see_no("Nothing was saved.")
        self.click("Save")
        self.see("of b")
        self.fill("Key", "a")
        self.click("Save")
        self.see("Nothing was saved.", "of a")
        self.click("Replace this value with mine")
        self.see("The value was saved.")
        self.assertEqual(self.node.get("a"), "mine")
        self.assertEqual(self.node.get("b"), "of b")

    def test_invisible_end(self) -> None:
        """An invisible character at the end of a value is named, and no other one."""
        self.go("keys/a", "of a")
        for value, head in (
            ("off\n", "4 bytes, text, ends with ↵"),
            ("off\u00a0", "5 bytes, text, ends with U+00A0"),
            ("o\nff 🙂", "9 bytes, text"),
        ):
            self.write("PUT", "a", value.encode())
            self.wait_for(f"document.querySelector('.value-head span').innerText === {head!r}")

    def test_page_after_delete(self) -> None:
        """After a delete, the tree and the search stay on their page, or on the last one that is left."""
        for first in (0, 101):
            puts = [{"op": "put", "key": f"many/{number:03}", "value": ""} for number in range(first, first + 101)]
            self.node.request("POST", "/v1/txn", {"success": puts})

        def delete(label: str, page: str) -> None:
            self.click(label)
            self.wait_for(f"document.querySelector('.key-name')?.innerText.endsWith({label!r})")
            self.click("Delete")
            self.see("Delete this key?")
            self.click("Delete")
            lines = "document.querySelector('.tree').innerText.split('\\n')"
            self.wait_for(f"!{lines}.includes({label!r}) && {lines}.includes({page!r})")

        self.click("Keys", "many/")
        for first in ("000", "050", "100", "150"):
            self.see(first)
            self.click("Next")
        delete("201", "Page 5")
        self.fill("Show keys", "many")
        for page in range(1, 5):
            self.see(f"Page {page}", "matches")
            self.click("Next")
        delete("many/200", "Page 4")

    def test_silent_watch(self) -> None:
        """A watch whose connection is silent is reported, and opened again."""
        self.browser.run(
            """const [Real, later] = [EventSource, setTimeout];
            window.isSilent = true;
            window.setTimeout = (call, ms) => later(call, isSilent && ms === 15000 ? 20 : ms);
            window.EventSource = function (url) {
                return isSilent ? {addEventListener() {}, close() {}} : new Real(url);
            }"""
        )
        self.go("keys/a", "of a", "Changes do not reach this page")
        self.write("PUT", "a", b"missed")
        self.browser.run("isSilent = false")
        self.see("missed")
        self.see_no("Changes do not reach this page")

    def test_refused_write(self) -> None:
        """A write that the node refuses leaves no lease behind."""
        self.go("keys/", "New key")
        self.fill("Key", "k" * 100_000)
        self.click("after", "Save")
        self.wait_for("Boolean(document.querySelector('form .message'))")
        self.assertEqual(self.node.request("GET", "/v1/leases").json["leases"], [])

    def test_deleted_key(self) -> None:
        """A deleted key shows its last value while the history has it, and can be brought back."""
        self.go("keys/a", "of a")
        self.click("Delete")
        self.see("Delete this key?")
        self.click("Delete")
        self.see("Deleted at revision 2", "of a")
        self.click("Edit from this value", "Save")
        self.see("The value was saved.")
        self.assertEqual(self.node.get("a"), "of a")

        self.write("PUT", "k%FD", b"first")
        self.write("DELETE", "k%FD")
        self.go("keys/k%FD", "Last value", "first")
        written = self.write("PUT", "k%FD", b"second")
        deleted = self.write("DELETE", "k%FD")
        self.see(f"Deleted at revision {deleted}", "second")
        for revision, text in ((written, "second"), (deleted, "The history has no value of this key.")):
            self.node.request("POST", "/v1/compact", {"revision": revision})
            self.go("keys/b", "of b")
            self.go("keys/k%FD", text)
        self.go("keys/never", "never", "The history has no value of this key.")

    def test_rate_limit(self) -> None:
        """A read that exceeds a rate limit is repeated, since the search for a last value can use up a low one."""
        self.write("DELETE", "a")
        self.browser.run(
            """const real = fetch;
            const error = {code: "overloaded", message: "over its limit", outcome: "not_applied"};
            window.isLimited = true;
            window.fetch = async (path, options) =>
                isLimited && path.includes("poll=") ? Response.json({error}, {status: 429}) : real(path, options);"""
        )
        self.go("keys/a", "over its limit")
        self.browser.run("isLimited = false")
        self.see("Last value", "of a")

    def test_lasting_rate_limit(self) -> None:
        """The search for a last value ends even if the limit allows fewer requests at once than it needs."""
        self.write("DELETE", "a")
        self.browser.run(
            """const real = fetch;
            const error = {code: "overloaded", message: "over its limit", outcome: "not_applied"};
            let polls = 0;
            window.fetch = async (path, options) =>
                path.includes("poll=") && polls++ % 2 ? Response.json({error}, {status: 429}) : real(path, options);"""
        )
        self.go("keys/a", "Last value", "of a")

    def test_exhausted_rate_limit(self) -> None:
        """If others use up the limit during the search, the page says so, and does not blame the history."""
        self.write("DELETE", "a")
        self.browser.run(
            """const [real, later] = [fetch, setTimeout];
            const error = {code: "overloaded", message: "over its limit", outcome: "not_applied"};
            window.setTimeout = (call, ms) => later(call, ms === 2000 ? 20 : ms);
            window.fetch = async (path, options) =>
                path.includes("from_revision=1") ? Response.json({error}, {status: 429}) : real(path, options);"""
        )
        self.go("keys/a", "over its limit")

    def test_bounded_search(self) -> None:
        """If the polls do not reach the end of the history, the page shows no value, which could be an older one."""
        self.write("DELETE", "a")
        self.browser.run(
            """const real = fetch;
            window.polls = [];
            window.fetch = async (path, options) => {
                const response = await real(path, options);
                if (!path.includes("poll=")) return response;
                polls.push(path);
                if (!path.includes("from_revision")) return response;
                return Response.json({...(await response.json()), revision: 1});
            }"""
        )
        self.go("keys/a", "The history is too long")
        self.assertNotIn("of a", self.text())
        self.assertEqual(self.browser.run("polls.map((path) => path.includes('filter=delete'))"), [True] * 100)
