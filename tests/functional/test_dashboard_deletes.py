"""The dashboard goes back through the deletes of a folder."""

from tests import marks
from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_folders import FolderTestCase

MORE = "Find more deleted keys"
TOO_LONG = "The history is too long"


class DeleteTests(FolderTestCase):
    def delete(self, prefix: str) -> int:
        return self.administer("DELETE", f"/ns/shop/v1/kv?prefix={prefix}")["revision"]

    def requests_of_search(self) -> int:
        """Return the number of such requests since the last call."""
        urls = [url for _, url, _ in self.browser.requests]
        self.browser.requests.clear()
        return sum("poll=" in url or "limit=2000" in url for url in urls)

    def test_earlier_deletes(self) -> None:
        """Each delete with missing keys is offered in turn, the newest first, and its command undoes only that one."""
        values = {f"prod/{number}": "v" for number in range(20)}
        self.put(values)
        first = self.delete("prod/")
        for key in ("prod/again", "prod/tmp"):
            self.put({key: ""})
            last = self.delete(key)
        self.put({"prod/again": "new"})
        self.go("folder", "prod/", "1 key")
        self.click("Find deleted keys")
        self.see(f"Revision {last} deleted 1 key")
        self.browser.run("document.querySelector('[aria-disabled]').focus()")
        self.browser.press("Enter")
        self.see(f"Revision {first} deleted 20 keys")
        self.run_command()
        self.assertEqual(self.stored(), {**values, "prod/again": "new"})
        self.browser.press("Enter")
        self.see("The history has no further deleted key")
        self.assertNotRegex(self.text(), f"{MORE}|compacted")

    @marks.more_programs
    def test_after_own_delete(self) -> None:
        """After the page's own delete, the search finds later and earlier ones, and not that one again."""
        self.put({"a/1": "", "a/2": ""})
        earlier = self.delete("a/1")
        self.go("folder", "a/", "1 key")
        self.click("Delete")
        self.see("with 1 key")
        self.click("Delete")
        self.see(f"Revision {earlier + 1} deleted")
        self.put({"a/3": ""})
        later = self.delete("a/3")
        for text in (f"Revision {later} deleted", f"Revision {earlier} deleted", "no further deleted key"):
            self.click(MORE)
            self.see(text)

    def test_many_leased_keys(self) -> None:
        """The search continues past keys with leases, with its progress and at most 100 requests for each click."""
        self.put({"reg/kept": "v"})
        revision = self.delete("reg/")
        lease = self.administer("POST", "/ns/shop/v1/leases", {"ttl": 900})["lease"]
        for number in range(220):  # each revision deletes the key of the previous one
            put = {"op": "put", "key": f"reg/{number}", "value": "", "lease": lease}
            self.administer("POST", "/ns/shop/v1/txn", {"success": [put, {"op": "delete", "key": f"reg/{number - 1}"}]})
        self.administer("DELETE", f"/ns/shop/v1/leases/{lease}")
        self.go("folder", "reg/", TOO_LONG, "gone back to revision 126.")
        self.assertEqual(self.requests_of_search(), 100)
        self.click(MORE)
        self.see(TOO_LONG, "gone back to revision 26.")
        self.assertEqual(self.requests_of_search(), 100)
        self.click(MORE)
        self.see(f"Revision {revision} deleted 1 key")
        self.run_command()
        self.assertEqual(self.stored(), {"reg/kept": "v"})

    @marks.more_programs
    def test_return_to_tab(self) -> None:
        """A return to the tab does not move the search on, so the next click skips no delete."""
        self.put({"a/1": "", "a/2": "", "a/3": ""})
        _, second, third = map(self.delete, ("a/1", "a/2", "a/3"))
        self.go("folder", "a/", f"Revision {third} deleted")
        self.run_command()
        self.requests_of_search()
        self.browser.run("void (document.onvisibilitychange = () => (window.isBack = !document.hidden))")
        self.browser.add_tab()
        self.browser.show_tab(0)
        self.wait_for("window.isBack")
        self.see("1 key, read at")
        self.assertEqual(self.requests_of_search(), 0)
        self.assertIn(f"Revision {third} deleted", self.text())
        self.click(MORE)
        self.see(f"Revision {second} deleted")

    def set_and_delete(self, key: str, rounds: int) -> list[int]:
        """Return the revisions of the deletes. The value of each round is its number."""
        revisions = []
        for number in range(rounds):
            self.put({key: str(number)})
            revisions.append(self.delete(key))
        return revisions

    def named(self) -> list[list[str]]:
        """Return the lists of keys above the command."""
        lists = "[...document.querySelectorAll('.message .names')]"
        return self.browser.run(f"{lists}.map((list) => [...list.querySelectorAll('a')].map((one) => one.innerText))")

    @marks.more_programs
    def test_often_deleted_key(self) -> None:
        """The deletes of a key that exists again take no further requests, and hide no other delete."""
        [revision] = self.set_and_delete("ch/config", 1)
        self.set_and_delete("ch/flag", 400)
        self.put({"ch/flag": "set"})
        self.go("folder", "ch/", "1 key")
        self.click("Find deleted keys")
        self.see(f"Revision {revision} deleted 1 key")
        self.assertLess(self.requests_of_search(), 10)

    @marks.more_programs
    def test_older_deletes(self) -> None:
        """Each key is shown once, with its newest delete. Its older ones are shown on request, and say so."""
        [config] = self.set_and_delete("ch/config", 1)
        *_, older, newest = self.set_and_delete("ch/flag", 12)
        self.go("folder", "ch/", f"Revision {newest} deleted 1 key that is still missing")
        for text in (f"Revision {config} deleted", "no further deleted key"):
            self.click(MORE)
            self.see(text)
        self.click("Include older deletes of each key")
        self.see(f"Revision {newest} deleted")
        self.click(MORE)
        self.see(f"Revision {older} deleted 1 key that has a newer delete too")
        self.browser.run("window.isOld = true, location.reload()")
        self.wait_for("!window.isOld")
        self.see(f"Revision {older} deleted 1 key that has a newer delete too")
        self.run_command()
        self.assertEqual(self.stored(), {"ch/flag": "10"})

    @marks.more_programs
    def test_partly_older_delete(self) -> None:
        """A newer delete hides no other key of an older one, and a delete with a lease hides nothing."""
        self.put({"a/1": "", "a/2": "", "a/3": ""})
        first = self.delete("a/")
        self.set_and_delete("a/1", 1)
        self.administer("PUT", "/ns/shop/v1/kv/a/3?ttl=900", b"")
        self.delete("a/3")
        self.go("folder", "a/", "raftkv export")
        self.assertEqual(self.named(), [["a/1"]])
        self.click(MORE)
        self.see(f"Revision {first} deleted 2 keys", "It also deleted 1 key that has a newer delete too")
        self.assertEqual(self.named(), [["a/2", "a/3"], ["a/1"]])

    @marks.more_programs
    def test_back_from_key(self) -> None:
        """A name leads to its key, and Back returns to that delete, even after its undo."""
        self.put({"a/1": "", "a/2": "two", "a/3": "", "a/kept": ""})
        first, second, _ = map(self.delete, ("a/1", "a/2", "a/3"))
        self.go("folder", "a/", "1 key")
        self.click("Find deleted keys", MORE, "a/2")
        self.see("Last value", "two")
        self.browser.run("history.back()")
        self.see(f"Revision {second} deleted")
        self.click("a/2", "Edit from this value", "Save")
        self.see("The value was saved")
        self.browser.run("history.back()")
        self.see(f"The delete at revision {second} needs no undo")
        self.click(MORE)
        self.see(f"Revision {first} deleted")

    @marks.more_programs
    def test_delete_before_reload(self) -> None:
        """A reload shows a delete that has happened since the search began, and then returns to its place."""
        self.put({"a/1": "", "a/2": "", "a/3": ""})
        first, _ = map(self.delete, ("a/1", "a/2"))
        self.go("folder", "a/", "1 key")
        self.click("Find deleted keys")
        self.see("raftkv export")
        self.click(MORE)
        self.see(f"Revision {first} deleted")
        self.delete("a/3")
        self.browser.run("window.isOld = true, location.reload()")
        self.wait_for("!window.isOld")
        self.see("raftkv export")
        self.assertEqual(self.named(), [["a/3"]])
        self.click(MORE)
        self.see(f"Revision {first} deleted")

    @marks.more_programs
    def test_author(self) -> None:
        """An administrator sees when and by whom the keys were deleted. For other users, the page does not ask."""
        self.set_and_delete("a/1", 1)
        grant = {"namespace": "shop", "prefix": "", "rights": ["read", "write", "lock"]}
        self.administer("PUT", "/v1/auth/roles/shop", {"grants": [grant]})
        self.close_cluster()
        self.log_in("alice")
        self.see("Log out")
        self.go("folder", "a/", "raftkv export", "by (control socket)")
        self.assertRegex(self.text(), r"\d{4}-\d\d-\d\d [\d:]{8} by ")
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["admin"], "password": PASSWORD})
        self.administer("PUT", "/v1/auth/users/alice", {"roles": ["shop"]})
        self.see_no("Cluster")
        self.browser.requests.clear()
        self.go("folder", "a/", "raftkv export")
        self.assertNotIn("control socket", self.text())
        self.assertNotIn("audit", str(self.browser.requests))

    @marks.more_programs
    def test_delete_without_undo(self) -> None:
        """After a delete of keys with a lease, the command of another delete appears only on a click."""
        [revision] = self.set_and_delete("lo/obsolete", 1)
        self.administer("PUT", "/ns/shop/v1/kv/lo/worker?ttl=900", b"")
        self.go("folder", "lo/", "1 key")
        self.click("Delete")
        self.see("with 1 key")
        self.click("Delete")
        self.see("1 key was deleted", "has no undo, since its keys had a lease")
        self.assertNotIn("raftkv export", self.text())
        self.click(MORE)
        self.see(f"Revision {revision} deleted")

    @marks.more_programs
    def test_focus(self) -> None:
        """Enter starts the search, continues it to its end, and starts it again."""
        self.put({"a/kept": ""})
        self.set_and_delete("a/1", 1)
        self.go("folder", "a/", "Find deleted keys")
        self.browser.run(
            "[...document.querySelectorAll('button')].find((one) => one.innerText === 'Find deleted keys').focus()"
        )
        for text in ("raftkv export", "no further deleted key", "raftkv export"):
            self.browser.press("Enter")
            self.see(text)

    @marks.more_programs
    def test_failure(self) -> None:
        """A step that fails is repeated at its place, and its error goes."""
        self.put({"a/1": "", "a/2": ""})
        first, _ = map(self.delete, ("a/1", "a/2"))
        self.go("folder", "a/", "raftkv export")
        self.lose_responses("limit=2000")
        self.click(MORE)
        self.see("The node does not answer.")
        self.pass_responses()
        self.see(f"Revision {first} deleted")
        self.assertNotIn("does not answer", self.text())

    @marks.more_programs
    def test_rate_limit(self) -> None:
        """The search waits at a rate limit, and shows the error only if the repeated request is refused too."""
        self.put({"a/1": "", "a/2": ""})
        first, _ = map(self.delete, ("a/1", "a/2"))
        self.go("folder", "a/", "raftkv export")
        self.browser.run(
            """window.realFetch = fetch.bind(window);
            window.shown = [];
            window.fetch = async (path, sent) => {
                if (!path.includes("limit=2000")) return realFetch(path, sent);
                shown.push(document.body.innerText.includes("over its limit"));
                return Response.json({error: {code: "overloaded", message: "over its limit"}}, {status: 429});
            }"""
        )
        self.click(MORE)
        self.see("over its limit")
        self.wait_for("shown.length > 1")
        self.assertEqual(self.browser.run("shown.slice(0, 2)"), [False, False])
        self.pass_responses()
        self.see(f"Revision {first} deleted")

    def test_compaction(self) -> None:
        """The page says that the history was compacted, also if that has happened during its search."""
        self.put({"a/1": "", "a/2": "", "a/3": ""})
        *_, second, _ = map(self.delete, ("a/1", "a/2", "a/3"))
        self.go("folder", "a/", "raftkv export")
        self.administer("POST", "/v1/compact", {"revision": second})
        self.click(MORE)
        self.see("no further deleted key", f"It was compacted up to revision {second}")
        self.administer("POST", "/v1/compact", {"revision": second + 1})
        for view, name in (("folder", "a/"), ("keys", "a/1")):
            self.go(view, name, f"It was compacted up to revision {second + 1}")

    @marks.more_programs
    def test_key_without_folder(self) -> None:
        """The list of all keys offers the deletes too."""
        self.put({"k": "v", "kept": ""})
        self.administer("DELETE", "/ns/shop/v1/kv/k")
        self.go("folder", "", "1 key")
        self.click("Find deleted keys")
        self.see("deleted 1 key that is still missing")
        self.run_command()
        self.assertEqual(self.stored(), {"k": "v", "kept": ""})
