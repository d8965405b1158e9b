"""The dashboard goes back through the deletes of a folder."""

from tests import marks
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
        """The search continues past keys with leases, with at most 100 requests for each click."""
        self.put({"reg/kept": "v"})
        revision = self.delete("reg/")
        lease = self.administer("POST", "/ns/shop/v1/leases", {"ttl": 900})["lease"]
        for number in range(220):  # each revision deletes the key of the previous one
            put = {"op": "put", "key": f"reg/{number}", "value": "", "lease": lease}
            self.administer("POST", "/ns/shop/v1/txn", {"success": [put, {"op": "delete", "key": f"reg/{number - 1}"}]})
        self.administer("DELETE", f"/ns/shop/v1/leases/{lease}")
        self.go("folder", "reg/", TOO_LONG)
        self.assertEqual(self.requests_of_search(), 100)
        self.click(MORE)
        self.see(TOO_LONG)
        self.assertEqual(self.requests_of_search(), 100)
        self.click(MORE)
        self.see(f"Revision {revision} deleted 1 key")
        self.run_command()
        self.assertEqual(self.stored(), {"reg/kept": "v"})

    @marks.more_programs
    def test_return_to_tab(self) -> None:
        """After a return to the tab, the search keeps its place, and does not offer a delete that was undone."""
        self.put({"a/1": "", "a/2": "", "a/3": ""})
        first, second, _ = map(self.delete, ("a/1", "a/2", "a/3"))
        self.go("folder", "a/", "raftkv export")
        self.click(MORE)
        self.see(f"Revision {second} deleted")
        self.run_command()
        self.browser.add_tab()
        self.browser.show_tab(0)
        self.see(f"Revision {first} deleted")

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
