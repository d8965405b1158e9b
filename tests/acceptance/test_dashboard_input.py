"""The dashboard keeps what the user has entered, its errors end with their cause, and its texts say what they count."""

import socket

from raftkv.client.sync import KVClient
from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_folders import FolderTestCase

_ROWS = "[...document.querySelectorAll('tbody tr')].map((row) => [...row.cells].map((cell) => cell.innerText.trim()))"
_CONTROLS = "[...document.querySelectorAll('main :is(input, select)')].map((one) => one.value)"
_ODD = "a/?b=c&d %41#é/"  # has each character that is special in the address


class InputTestCase(FolderTestCase):
    def log_in_with(self, *grants: tuple[str, str]) -> None:
        """Continue as a user with some rights to each of some prefixes."""
        documents = [{"namespace": "shop", "prefix": prefix, "rights": rights.split()} for rights, prefix in grants]
        self.administer("PUT", "/v1/auth/roles/bob", {"grants": documents})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["bob"], "password": PASSWORD})
        self.close_cluster()
        self.log_in("bob")
        self.see("Log out")

    def administrate(self, part: str) -> None:
        """Open a part of the accounts as an administrator."""
        self.close_cluster()
        self.log_in("alice")
        self.click("Accounts", part)

    def wait_for_rows(self, *names: str) -> None:
        """Wait until the table has exactly the rows with these first cells."""
        self.wait_until(lambda: [row[0] for row in self.browser.run(_ROWS)] == list(names), f"the rows {names}")

    def wait_for_no_dialog(self) -> None:
        self.wait_for("!document.querySelector('dialog')")


class PlaceTests(InputTestCase):
    """Back and a reload."""

    def check_return(self, link: str, *texts: str, without: str) -> None:
        """Check that the page has the same controls and texts after a link and Back, and after a reload."""
        self.see(*texts)
        controls, title = self.browser.run(_CONTROLS), self.browser.run("document.title")
        self.click(link)
        self.wait_for(f"document.title !== {title!r}")
        for script in ("history.back()", "window.isOld = true, location.reload()"):
            self.browser.run(script)
            self.wait_for(f"!window.isOld && document.title === {title!r}")
            self.see(*texts)
            self.assertEqual(self.browser.run(_CONTROLS), controls)
            self.assertNotIn(without, self.text())

    def test_watches(self) -> None:
        """Watches keeps its range and a prefix that was typed key by key."""
        self.log_in_with(("read lock", "0/"), ("read", "a/"))
        self.go("watches", "", "Waiting for changes")
        self.fill("Permitted range", "a/…")
        self.browser.press("/", *_ODD)
        self.check_return("Keys", f"Each change of {_ODD}…", without="Each change of 0/")

    def test_locks(self) -> None:
        """Locks keeps its range, its prefix and its order."""
        for name in ("a/job", "b/job", "b/other"):
            self.administer("POST", f"/ns/shop/v1/locks/{name}", {"ttl": 900})
        self.log_in_with(("lock", "a/"), ("lock", "b/"))
        self.go("locks", "", "a/job")
        self.fill("Permitted range", "b/…")
        self.check_return("Leases", "b/job", "b/other", without="a/job")
        self.fill("Show locks", "b/j")
        self.fill("Order", "holder")
        self.check_return("Leases", "1 lock with 1 holder", "b/job", without="b/other")
        self.fill("Show locks", "a/")
        self.see("Choose another range for locks that start with a/")

    def test_keys(self) -> None:
        """The search stays beside the selected key, and in another namespace."""
        self.put({f"{_ODD}1": "its value", "other": ""})
        self.browser.run("location.hash = 'keys@shop'")
        self.fill("Kind of search", "prefix")
        self.fill("Show keys", _ODD)
        self.see_no("other")
        self.click(f"{_ODD}1")
        self.check_return("Leases", "its value", without="other")
        self.assertEqual(self.browser.run(_CONTROLS), ["prefix", _ODD])
        self.fill("Namespace", "default")
        self.see(f"No key starts with {_ODD}")

    def test_search_on_first_page(self) -> None:
        """The search stays beside its result if the address has no view, as after a login."""
        self.put({"a/1": "its value"})
        self.log_in_with(("read", "a/"))
        self.fill("Show keys", "1")
        self.wait_for("!!document.querySelector('.tree mark')")
        self.click("a/1")
        self.see("its value")
        self.assertEqual(self.browser.run(_CONTROLS), ["part", "1"])

    def test_own_tab(self) -> None:
        """A click on the tab of the present view keeps its prefix, and another view does not get it."""
        self.go("watches", "")
        self.fill("Show changes", "a/")
        self.see("Each change of a/…")
        self.click("Watches")
        self.assertEqual(self.browser.run("location.hash"), "#watches@shop?search=a%2F")
        self.click("Locks")
        self.assertEqual(self.browser.run("location.hash"), "#locks@shop")

    def test_question_mark_in_key(self) -> None:
        """In a typed address, a question mark belongs to the key unless the name of a filter follows."""
        self.put({"page": "another key", "page?id=1": "its value"})
        self.browser.run("location.hash = 'keys@shop/page?id=1'")
        self.see("Changed at revision")
        self.assertIn("its value", self.text())

    def test_binary_range(self) -> None:
        """A permitted range that is not UTF-8 can be watched and listed."""
        grant = {"namespace": "shop", "prefix_base64": "Yv0v", "rights": ["read"]}
        self.administer("PUT", "/v1/auth/roles/bob", {"grants": [grant]})
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["bob"], "password": PASSWORD})
        self.put({"b\udcfd/first": ""})
        self.close_cluster()
        self.log_in("bob")
        self.see("Log out", "No key selected")
        self.click("Watches")
        self.wait_for("/Waiting for changes|unknown parameter/.test(document.body.innerText)")
        self.assertIn("Waiting for changes", self.text())
        self.click("Keys")
        self.see("first")

    def test_accounts(self) -> None:
        """The lists of accounts keep their search, and the audit trail its filters."""
        self.put({"job/1": "", "other": ""})
        self.administrate("Namespaces")
        self.fill("Search", "sho")
        self.wait_for_rows("shop")
        self.click("Audit trail")
        self.fill("Keys that", "job/")
        self.fill("From revision", "")
        self.click("Show")
        self.see_no("other")
        self.check_return("Leases", "job/1", without="other")
        self.click("Audit trail")
        self.see("other")
        self.wait_for(f"{_CONTROLS}[0] === ''")
        self.browser.run("history.go(-2)")
        self.wait_for_rows("shop")

    def test_back_after_question(self) -> None:
        """A Back that the user has refused because of a draft does not lose the previous page."""
        self.put({"a/1": "old"})
        self.go("watches", "")
        self.fill("Show changes", "a/")
        self.browser.run("location.hash = 'keys@shop/a/1'")
        self.click("Edit")
        self.fill("Value", "typed")
        for answer in ("Keep editing", "Discard"):
            self.wait_for("!document.querySelector('dialog') && location.hash === '#keys@shop/a/1'")
            self.browser.run("history.back()")
            self.click(answer)
        self.see("Each change of a/…")


class FormTests(InputTestCase):
    """Menus, secrets and errors of forms."""

    def test_end_of_second_grant(self) -> None:
        """A grant keeps its hidden end if an earlier grant is removed, and a restored grant counts as unchanged."""
        grants = [{"start": start, "end": end, "rights": ["read"]} for start, end in ("ac", "mp")]
        role = self.administer("PUT", "/v1/auth/roles/app", {"grants": grants})
        self.administrate("Roles")
        self.click("Edit app")
        for form in ("prefix", "start"):
            self.fill("Range", form)
        self.click("Cancel")
        self.wait_for_no_dialog()
        self.click("Edit app")
        self.fill("Range", "prefix")
        self.click("Remove this grant")
        self.fill("Range", "start")
        self.click("Save")
        self.see("was saved")
        self.assertEqual(self.administer("GET", "/v1/auth/roles/app"), {**role, "grants": role["grants"][1:]})

    def test_roles_of_token(self) -> None:
        """The menu of users never lifts the restriction of a token."""
        self.administer("PUT", "/v1/auth/users/bob", {"roles": ["all", "admin"]})
        self.administrate("Tokens")
        self.click("New token")
        self.fill("User", "bob")
        self.click("all")
        self.fill("User", "alice")
        self.click("Save")
        self.wait_for("document.querySelector('dialog [role=alert]')?.innerText.includes('all')")
        self.fill("User", "bob")
        self.click("Save")
        self.see("Copy the new token")
        [token] = self.administer("GET", "/v1/auth/tokens?user=bob")["tokens"]
        self.assertEqual(token["roles"], ["all"])

    def test_secret(self) -> None:
        """Each way out asks while a new secret is shown and not copied, and the Cancel of a dialog does not."""
        self.administrate("Tokens")
        self.click("New token", "Save")
        self.wait_for_no_dialog()
        self.click("New token", "Cancel")
        self.wait_for_no_dialog()
        for link in ("Users", "Keys", "Log out"):
            self.click(link)
            self.see("Leave without the new token?")
            self.click("Stay")
            self.wait_for_no_dialog()
        self.browser.run("location.reload()")
        self.wait_until(lambda: self.browser.run("1") and self.browser.questions, "the browser's question")
        self.browser.run("navigator.clipboard.writeText = async () => {}")
        self.click("Copy")
        self.see("Copied.")
        self.click("Users")
        self.see("New user")

    def test_error_of_copy(self) -> None:
        """A refusal goes when the name is changed. An unknown outcome stays."""
        self.put({"a": "", "taken": ""})
        self.go("keys", "a", "The value is empty")
        self.copy("taken")
        self.see("exists already")
        self.fill("Name of the copy", "free")
        self.see_no("exists already")
        self.lose_responses()
        self.click("Copy")
        self.see("may have been applied")
        self.fill("Name of the copy", "third")
        self.assertIn("may have been applied", self.text())

    def test_missing_right(self) -> None:
        """A write names the missing right: ``read`` only if the user may write."""
        self.put({"app/a": ""})
        self.log_in_with(("read write lock", "app/"), ("write", "inbox/"))
        self.go("keys", "app/a", "The value is empty")
        self.copy("secret/new")
        self.see("You may not write secret/new.")
        self.click("Cancel", "Discard")
        self.wait_for_no_dialog()
        self.click("New key")
        self.fill("Key", "secret/new")
        self.click("Save")
        self.see("You may not write secret/new. You may write: app/…, inbox/…")
        self.fill("Key", "inbox/new")
        self.see_no("You may not write")
        self.click("Save")
        self.see("needs the right read")

    def test_name_of_dots(self) -> None:
        """A name that a URL cannot hold is refused with that reason."""
        self.administrate("Users")
        self.click("New user")
        for name in ("..", "."):
            self.fill("Name", name)
            self.click("Save")
            self.see(f'A user cannot have the name "{name}"')
        self.fill("Name", "...")
        self.click("Save")
        self.see("The user ... was saved.")


class ListTests(InputTestCase):
    """What the lists show."""

    def test_rate_limit(self) -> None:
        """A folder's values are read without a click in a namespace with a low rate."""
        self.put({f"a/{number:02}": f"value {number}" for number in range(50)})
        self.administer("PUT", "/v1/namespaces/shop", {"requests_per_second": 3})
        self.go("folder", "a/", "value 49")
        self.assertIn("429", str(self.browser.problems))
        self.see_no("over its limit")

    def test_folder_on_tablet(self) -> None:
        """A folder's values are a table on a tablet, even with long names, and cards on a phone."""
        self.put({"a/1": "short", f"a/{'W' * 128}": "W" * 2000})
        self.go("folder", "a/", "short", "WWW…")
        for width, layout in ((768, "table"), (375, "block")):
            self.browser.show(width, 800)
            self.assertEqual(self.browser.run("getComputedStyle(document.querySelector('table')).display"), layout)
            self.assertEqual(
                self.browser.run("(box = document.querySelector('.table')).scrollWidth - box.clientWidth"), 0
            )

    def test_namespaces_of_watches(self) -> None:
        """Two watches of one prefix differ in their namespace."""
        for path in ("", "/ns/shop"):
            watch = socket.create_connection(("127.0.0.1", self.node.http_port))
            self.addCleanup(watch.close)
            watch.sendall(f"GET {path}/v1/watch?prefix=carts/ HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            self.assertIn(b"200", watch.recv(1000))
        self.go("watches", "", "carts/")
        self.assertEqual(
            [row[:2] for row in self.browser.run(_ROWS)[:2]], [["carts/…", "default"], ["carts/…", "shop"]]
        )

    def test_counts_of_leases(self) -> None:
        """Both counts say whether they include the leases of locks, and a cluster without users mentions none."""
        for path in ("leases", "leases", "locks/a", "locks/b"):
            self.node.request("POST", f"/ns/shop/v1/{path}", {"ttl": 900})
        self.go("leases", "", "4 leases of clients without a login. The list includes the leases of locks.")
        self.assertNotIn("users", self.text())
        self.administrate("Namespaces")
        self.see("Leases, except those of locks")
        self.wait_for(f"{_ROWS}[1]?.[3] === '2'")

    def test_right_to_end_leadership(self) -> None:
        """Only an election whose key the user may write has a Release, and only a readable one a value."""
        for name in ("elections/a", "elections/b", "elections/c", "locks/job"):
            value = {"value": f"value of {name}"} if name.startswith("elections") else {}
            self.administer("POST", f"/ns/shop/v1/{name}", {"ttl": 900, **value})
        self.log_in_with(("lock", ""), ("read", "elections/a"), ("read write", "elections/c"))
        self.go("locks", "", "value of elections/a", "value of elections/c")
        self.assertEqual([row[-1] for row in self.browser.run(_ROWS)], ["", "", "Release", "Release"])
        self.assertNotRegex(self.text(), "value of elections/b|needs the right")
        self.click("Release")
        self.see("End this leadership?")
        self.click("Release")
        self.wait_for_rows("a", "b", "job")

    def test_keys_between_elections(self) -> None:
        """Plain keys between two elections hide no value, and are not all read."""
        for name in "az":
            self.administer("POST", f"/ns/shop/v1/elections/{name}", {"ttl": 900, "value": f"leader of {name}"})
        self.put({f"elections/m/{number}": "" for number in range(1000)})
        self.go("locks", "", "leader of a", "leader of z")
        self.assertEqual(sum("v1/kv?" in url and "keys_only" not in url for _, url, _ in self.browser.requests), 2)

    def test_partitions(self) -> None:
        """With 1,000 elections on three leases, each holder is shown with its elections, and each with its holder."""
        client = KVClient(self.node.url, namespace="shop", timeout=60)
        self.addCleanup(client.close)
        leases = [client.grant_lease(900) for _ in range(3)]
        names = [f"workers/{worker}" for worker in range(3)] + [str(number) for number in range(1000)]
        for place, name in enumerate(names):
            value = '{"partitions": 1000}' if place < 3 else ""
            election = client.election(f"orders/{name}")
            election.campaign(value, lease=leases[place % 3], label=f"host-{place % 3}:1", wait=0).campaign()
        self.go("locks", "", "orders/0", "host-0:1", "host-1:1", "Page 1")
        self.fill("Show locks", "elections/orders/work")
        self.wait_for_rows(*(f"orders/{name}" for name in names[:3]))
        self.see('host-2:1, {"partitions": 1000}, lease')
        self.fill("Show locks", "elections/orders/998")
        self.wait_for_rows("orders/998")
        self.assertIn("host-2:1", self.text())
        self.fill("Show locks", "elections/orders/")
        self.fill("Order", "holder")
        self.see("1,003 locks with 3 holders.")
        self.click("335 locks")
        (self.folder / "holders.png").write_bytes(self.browser.picture())
        holder, held = self.browser.run(_ROWS)[0]
        self.assertRegex(holder, "^host-0:1, lease")
        self.assertEqual(held.splitlines()[1:], [f"elections/orders/{name}" for name in (*names[3::3], names[0])])
