"""The page of a folder, its copy and its delete. The table in ``dashboard_forms`` has their ordinary cases."""

import re
import shlex

from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_folders import AWKWARD_NAMES, LIMIT, FolderTestCase

_ROWS = "[...document.querySelectorAll('tbody tr')].map((row) => [...row.cells].map((cell) => cell.innerText.trim()))"
_VALUE_BYTES = """performance.getEntriesByType("resource")
    .filter(({name}) => /\\/get/.test(name)).reduce((sum, {decodedBodySize}) => sum + decodedBodySize, 0)"""
_COMMAND = "document.querySelector('.command').innerText"
_MANAGED = "raftkv apply manages this key. An edit will stop the next deploy, unless that has --keep."


class PageTests(FolderTestCase):
    """The list of a folder."""

    def test_page(self) -> None:
        """A folder lists its keys with the start of each value, in pages, and leads to a key with its own name."""
        self.put({"a/": "own", "a/<b>": "<i>\n", "a/b/c": "x" * 200, "a/d": "", "a0": "beside it"})
        self.put({f"a/n{number:02}": f"value {number}" for number in range(50)})
        self.administer("PUT", "/ns/shop/v1/kv/a/e?ttl=900", b"\xff")
        self.go("keys", "a0", "beside it")
        self.click("Open a/")
        self.see("55 keys", "value 44")
        self.assertEqual(
            self.browser.run(_ROWS)[:5],
            [
                ["(the folder's own key)", "own", "3 bytes"],
                ["<b>", "<i>↵", "4 bytes"],
                ["b/c", "x" * 120 + "…", "200 bytes"],
                ["d", "empty", "0 bytes"],
                ["e", "binary", "lease 1 byte"],
            ],
        )
        self.click("Next")
        self.see("Page 2", "value 49")
        self.click("Previous", "(the folder's own key)")
        self.see("3 bytes, text")
        self.go("keys", "a/b/c", "200 bytes")
        self.browser.run("document.querySelector('h2 a:last-of-type').click()")  # the tree has a "b/" too
        self.see("1 key,")
        self.go("folder", "a", "55 keys")
        self.click("List all keys with their values")
        self.see("56 keys")
        self.assertNotRegex(self.text(), "Delete|Copy")

    def test_compaction(self) -> None:
        """If the revision of the first page is gone, the list begins again."""
        self.put({f"a/{number:02}": "" for number in range(51)})
        self.go("folder", "a/", "51 keys")
        self.put({"a/new": ""})
        self.administer("POST", "/v1/compact", {"revision": self.node.status()["revision"]})
        self.click("Next")
        self.see("52 keys", "Page 1")

    def test_time_of_later_page(self) -> None:
        """A later page has the names of the first page's revision, and therefore shows its time."""
        self.put({f"a/{number:02}": "" for number in range(51)})
        self.go("folder", "a/", "51 keys")
        [note] = re.findall(r"51 keys, read at \S+", self.text())
        self.put({"a/new": ""})
        self.browser.run("const real = Date.now; Date.now = () => real() + 3_600_000")
        self.click("Next")
        self.wait_for("document.querySelectorAll('tbody tr').length === 1")
        self.assertIn(note, self.text())

    def test_large_values(self) -> None:
        """Values are read until about 2 MB, also after a small one, and the rest on a click."""
        self.put({"a/0": "small", **{f"a/{number}": "x" * 700_000 for number in range(1, 10)}})
        self.go("folder", "a/", "small", "Read 6 more values")
        self.assertLess(self.browser.run(_VALUE_BYTES), 2_200_000)
        self.click("Read 6 more values")
        self.see_no("not read")
        self.assertEqual([size for _, _, size in self.browser.run(_ROWS)], ["5 bytes", *["684 KiB"] * 9])

    def test_managed_key(self) -> None:
        """Only a key of the applied file has the notice, and it can be edited."""
        (self.folder / "file.yaml").write_text("payments: on\ndeep/er: 1\n")
        self.run_command(f"raftkv apply file.yaml a/b/ -a {self.node.url} --namespace shop")
        self.put({"a/b/constructor": "not from the file", "a.applied": "null", "a/b/deep.applied": "{"})
        self.go("keys", "a/b/deep/er", _MANAGED)
        self.go("folder", "a/b/deep/", "raftkv apply manages keys of this folder")
        self.click("Delete")
        self.wait_for("document.querySelector('dialog')?.innerText.includes('will stop the next deploy')")
        self.click("Cancel")
        self.go("keys", "a/b/payments", _MANAGED)
        self.click("Edit")
        self.fill("Value", "off")
        self.see(_MANAGED)
        self.click("Save")
        self.see("3 bytes, text", _MANAGED)
        self.browser.run("performance.clearResourceTimings()")
        self.go("keys", "a/b/constructor", "not from the file")
        self.wait_for("performance.getEntriesByType('resource').some(({name}) => name.endsWith('v1/get'))")
        self.browser.run("new Promise(requestAnimationFrame)")
        self.assertNotIn(_MANAGED, self.text())

    def test_reader(self) -> None:
        """A user who may only read a folder gets no button that writes, no link above it, and no refusal."""
        self.put({"a/b/c": "value", "a/b.applied": '{"sha256": {"c": ""}}'})
        grant = {"namespace": "shop", "prefix": "a/b/", "rights": ["read", "lock"]}
        self.administer("PUT", "/v1/auth/roles/reader", {"grants": [grant]})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["reader"], "password": PASSWORD})
        self.close_cluster()
        self.log_in("bob")
        self.see("Log out")
        self.browser.problems.clear()
        self.go("keys", "a/b/c", "5 bytes, text")
        self.assertEqual(self.browser.run("[...document.querySelectorAll('h2 a')].map((a) => a.innerText)"), ["b/"])
        self.assertNotRegex(self.text(), "Delete|Copy|List all")
        self.click("b/")
        self.see("1 key,", "5 bytes")
        self.assertNotRegex(self.text(), "Delete|Copy")
        self.assertEqual(self.browser.problems, [])


class ChangeTests(FolderTestCase):
    """Copies and deletes at their limits, and beside other clients."""

    def test_largest_copy(self) -> None:
        """A copy of as many keys as the node allows has one revision; keys with a lease do not count."""
        self.put({f"a/{number}": "" for number in range(LIMIT)})
        self.administer("PUT", "/ns/shop/v1/kv/a/leased?ttl=900", b"")
        self.go("folder", "a/", f"{LIMIT + 1} keys")
        self.copy("b/")
        self.see(f"{LIMIT} keys were copied, and 1 with a lease left out.", f"{LIMIT} keys,")
        copies = self.administer("GET", "/ns/shop/v1/kv?prefix=b/")["kvs"]
        self.assertEqual(len({record["mod_revision"] for record in copies}), 1)
        self.go("keys", "a/leased", "The value is empty.")
        self.copy("c")
        self.see("Nothing was copied: there is no key without a lease.")

    def test_too_many_bytes(self) -> None:
        """A folder that is too large to be written, or even to be read, gets the command; a long name does not."""
        for count in (2, 5):
            self.put({f"a/{number}": "x" * 1_000_000 for number in range(count)})
            self.go("folder", "a/", f"{count} keys")
            self.copy("b" * 4095 + "/" if count == 2 else "b/")
            if count == 2:
                self.see("limits.maxKeyBytes")
                self.assertNotIn("raftkv export", self.text())
                self.fill("Name of the copy", "b/")
                self.click("Copy")
            self.see("too large for one transaction", "raftkv export")
            self.assertEqual(len(self.stored()), count)
            self.click("Cancel", "Discard")
            self.wait_for("!document.querySelector('dialog')")

    def test_command_only_for_unused_name(self) -> None:
        """A folder that is too large gets no command for an existing name, or for another name than the form has."""
        self.put({"prod/x": "", **{f"a/{number}": "" for number in range(LIMIT + 1)}})
        self.go("folder", "a/", f"{LIMIT + 1} keys")
        self.copy("prod/")
        self.see("Nothing was copied")
        self.assertNotIn("raftkv export", self.text())
        self.see("exists already")
        self.fill("Name of the copy", "staging/")
        self.click("Copy")
        self.see("--dest-prefix staging/")
        self.fill("Name of the copy", "prod/")
        self.see_no("raftkv export")

    def test_way_back(self) -> None:
        """The command that restores a folder is there after a reload, and on a click if the folder has a new key."""
        self.put({"a/1": "one", "a/2": "two"})
        self.go("folder", "a/", "2 keys")
        self.click("Delete")
        self.see("with 2 keys")
        self.click("Delete")
        self.see("2 keys were deleted")
        self.browser.run("location.reload()")
        self.see("deleted 2 keys that are still missing")
        self.put({"a/3": "three"})
        self.click("Refresh", "Find deleted keys")
        self.see("deleted 2 keys that are still missing")
        self.run_command()
        self.assertEqual(self.stored(), {"a/1": "one", "a/2": "two", "a/3": "three"})
        self.administer("POST", "/v1/compact", {"revision": self.node.status()["revision"]})
        self.go("folder", "a/", "3 keys")
        self.click("Find deleted keys")
        self.see("The history has no deleted key")

    def named(self) -> list[str]:
        """Return the keys that the page names above its command."""
        self.see("raftkv export")
        return self.browser.run("[...document.querySelectorAll('.message .names li')].map((one) => one.innerText)")

    def test_way_back_after_expiry(self) -> None:
        """The end of a key with a lease does not hide an earlier delete, which is not offered after its undo."""
        self.put({"a/1": "one", "a/2": "two"})
        self.go("folder", "a/", "2 keys")
        self.click("Delete")
        self.see("with 2 keys")
        self.click("Delete")
        self.assertEqual(self.named(), ["a/1", "a/2"])
        self.administer("PUT", "/ns/shop/v1/kv/a/worker?ttl=1", b"")
        self.wait_until(lambda: not self.stored(), "the end of the lease")
        self.go("folder", "a/", "0 keys")
        self.assertEqual(self.named(), ["a/1", "a/2"])
        self.run_command()
        self.assertEqual(self.stored(), {"a/1": "one", "a/2": "two"})
        self.click("Refresh", "Find deleted keys")
        self.see("The history has no deleted key")

    def test_refresh_after_undo(self) -> None:
        """The command for the page's own delete names the keys that are still missing, and goes with the last one."""
        self.put({"a/1": "one", "a/2": "two"})
        self.go("folder", "a/", "2 keys")
        self.click("Delete")
        self.see("with 2 keys")
        self.click("Delete")
        self.see("2 keys that are still missing")
        self.put({"a/1": "new"})
        self.click("Refresh")
        self.see("1 key that is still missing")
        self.run_command()
        self.assertEqual(self.stored(), {"a/1": "new", "a/2": "two"})
        self.click("Refresh")
        self.see("needs no undo")
        self.assertNotIn("raftkv export", self.text())

    def test_only_named_keys_return(self) -> None:
        """The command reverts neither a change nor another delete, also not one after the page has shown it."""
        self.put({"a/1": "old", "a/2": "two", "a/3": "three", "a/30": "thirty"})
        self.administer("DELETE", "/ns/shop/v1/kv/a/3")
        self.put({"a/1": "new"})
        self.go("folder", "a/", "3 keys")
        self.click("Find deleted keys")
        self.assertEqual(self.named(), ["a/3"])
        self.administer("DELETE", "/ns/shop/v1/kv/a/30")
        self.run_command()
        self.assertEqual(self.stored(), {"a/1": "new", "a/2": "two", "a/3": "three"})

    def test_keys_that_exist_again(self) -> None:
        """The page also names a key that was set since the delete, because the command restores it if it ends first."""
        self.put({"a/1": "one", "a/2": "two"})
        self.administer("DELETE", "/ns/shop/v1/kv?prefix=a/")
        self.put({"a/1": "new"})
        self.go("folder", "a/", "1 key")
        self.click("Find deleted keys")
        self.assertEqual(self.named(), ["a/2", "a/1"])
        self.see("1 key that is still missing", "1 key that exists again")

    def test_longest_name(self) -> None:
        """The undo is offered for a key of the greatest length, although a range cannot end just after it."""
        key = "a/".ljust(4096, "x")
        self.put({key: "value", "a/kept": ""})
        self.administer("DELETE", f"/ns/shop/v1/kv/{key}")
        self.go("folder", "a/", "1 key")
        self.click("Find deleted keys")
        self.wait_for("Boolean(document.querySelector('.message'))")
        self.assertIn("deleted 1 key that is still missing", self.text())

    def test_own_delete_needs_no_search(self) -> None:
        """The undo of the page's own delete does not read the history, which may have any length."""
        self.put({"a/1": "one", "k": "its value"})
        self.hold_responses("poll=")
        for view, name, text in (("folder", "a/", "raftkv export"), ("keys", "k", "Last value")):
            self.go(view, name, "bytes")
            self.click("Delete")
            self.see("is deleted for all clients")
            self.click("Delete")
            self.see(text)

    def test_leased_keys(self) -> None:
        """The question says that a key with a lease cannot be restored, and its undo that the lease is lost."""
        self.put({"a/1": ""})
        lease = self.administer("PUT", "/ns/shop/v1/kv/a/leased?ttl=900", b"v")["lease"]
        self.go("folder", "a/", "2 keys")
        self.click("Delete")
        self.see("1 key has a lease, and cannot be restored")
        self.click("Delete")
        self.see("2 keys were deleted")
        self.go("keys", "a/leased", "Last value")
        self.click("Edit from this value")
        self.see(f"The key had lease {lease}, and comes back without it")

    def test_key_of_other_namespace_during_question(self) -> None:
        """The answer applies to the key of the question, even if the address has changed to another namespace."""
        self.put({"k": "shop"})
        self.go("keys", "k", "4 bytes")
        self.click("Delete")
        self.see("Delete this key?")
        self.browser.run("location.hash = 'keys/k'")
        self.click("Delete")
        self.wait_until(lambda: not self.stored(), "the delete")

    def test_change_during_question(self) -> None:
        """A key that is added or changed during the question causes a new one, unless it is beside the folder."""
        self.put({"a/1": "", "a/2": ""})
        for key, count in (("a/1", 2), ("a/3", 2), ("a0", 3)):
            self.go("folder", "a/", f"{count} keys")
            self.click("Delete")
            self.see(f"with {count} keys")
            self.put({key: "new"})
            before = self.stored()
            self.click("Delete")
            self.see("3 keys were deleted" if key == "a0" else "It has changed since the question")
            self.assertEqual(self.stored(), {"a0": "new"} if key == "a0" else before)
            self.assertNotIn("may have been applied", self.text())
            self.browser.press("Escape")
            self.wait_for("!document.querySelector('dialog')")

    def test_other_namespace_during_question(self) -> None:
        """The answer applies to the folder of the question, even after the browser's Back."""
        self.node.set("a/1", "default")
        self.put({"a/1": "shop"})
        self.go("folder", "a/", "1 key,")
        self.click("Delete")
        self.see("with 1 key")
        self.browser.run("location.hash = 'folder/a/'")
        self.click("Delete")
        self.wait_until(lambda: not self.stored(), "the delete")
        self.assertEqual(self.node.get("a/1"), "default")

    def test_lost_answer(self) -> None:
        """If the answer to a delete is lost, the page has the command that restores the keys, also after a repeat."""
        self.put({"a/1": "value"})
        self.go("folder", "a/", "1 key,")
        self.browser.run(
            """const real = fetch;
            window.fetch = (url, sent) => real(url, sent).then((got) => (/txn/.test(url) ? Promise.reject() : got))"""
        )
        self.click("Delete")
        self.see("with 1 key")
        self.click("Delete")
        self.see("The change may have been applied", "undoes that delete")
        self.assertEqual(self.stored(), {})
        self.browser.run("window.fetch = real")
        self.click("Delete")
        self.see("The folder has no keys", "undoes that delete")
        self.run_command()
        self.assertEqual(self.stored(), {"a/1": "value"})

    def test_commands(self) -> None:
        """The commands work for a name with characters that are special to the shell and to JSON."""
        self.check_commands("sh", AWKWARD_NAMES[0])

    def test_command_in_other_namespace(self) -> None:
        """The command of the default namespace does not act on the one that the shell has chosen."""
        self.node.set("a/1", "default")
        self.put({"a/1": "old"})
        self.browser.run("location.hash = 'folder/a/'")
        self.click("Delete")
        self.see("with 1 key")
        self.click("Delete")
        self.see("1 key was deleted", "raftkv export")
        self.put({"a/1": "new"})
        self.run_command("export RAFTKV_NAMESPACE=shop; " + self.browser.run(_COMMAND))
        self.assertEqual((self.node.get("a/1"), self.stored()), ("default", {"a/1": "new"}))

    def test_command_below_path(self) -> None:
        """Below a path of a proxy, the command does not name the proxy, whose root may be another cluster."""
        self.put({"a/1": ""})
        self.go("folder", "a/", "1 key,")
        self.browser.run(
            """const real = fetch;
            window.fetch = (url, sent) => real(`/${url}`, sent);
            history.replaceState(null, "", `/staging/${location.hash}`)"""
        )
        self.click("Delete")
        self.see("with 1 key")
        self.click("Delete")
        self.see("1 key was deleted", "raftkv export")
        self.assertEqual(re.findall(r"-a (\S+)", self.browser.run(_COMMAND)), ["HOST:PORT"] * 2)

    def test_name_with_zero(self) -> None:
        """A name with the byte 0 gets no command, which would select another folder."""
        self.put({"a\0/1": ""})
        self.go("folder", "a\0/", "1 key,")
        self.click("Delete")
        self.see("with 1 key")
        self.click("Delete")
        self.see("1 key was deleted", "There is no command")


class ClosedTests(FolderTestCase):
    """A cluster with TLS and a login."""

    has_tls = True

    def test_commands(self) -> None:
        """The commands work for a user with the rights to one namespace, after ``raftkv login``."""
        grant = {"namespace": "shop", "prefix": "", "rights": ["read", "write", "lock"]}
        self.administer("PUT", "/v1/auth/roles/shop", {"grants": [grant]})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["shop"], "password": PASSWORD})
        self.close_cluster()
        self.log_in("bob")
        self.see("Log out")
        self.variables = {"RAFTKV_CA": str(self.certs.authority_path), "XDG_CONFIG_HOME": str(self.folder / "config")}
        self.run_command(f"echo {shlex.quote(PASSWORD)} | raftkv login bob -a {self.node.url}")
        self.check_commands("sh", "a")
