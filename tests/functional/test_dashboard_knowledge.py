"""The dashboard states only what it knows: after a change of leader, after a failure, and to a user with few rights."""

from tests import marks
from tests.functional.canaries import PASSWORD
from tests.functional.commands import run_here
from tests.functional.dashboard_folders import FolderTestCase
from tests.functional.dashboard_user import DashboardTestCase
from tests.functional.processes import Node
from tests.support.released.programs import MixedClusterTestCase

_LAST_ROW = "[...document.querySelectorAll('.members tbody tr:last-child td')].map((one) => one.innerText)"
_FITS = "document.documentElement.scrollWidth <= innerWidth"


class LeaderTests(DashboardTestCase, MixedClusterTestCase):
    release = "0.12.0"

    def lose_follower(self, *, released: int) -> tuple[Node, Node]:
        """Kill n3 under the leader n2, and let n1 lead. The page is that of n2. Return n1 and n2."""
        first, second, last = self.make_mixed_cluster(released=released, electionTimeout=2, heartbeatInterval=0.2)
        self.make_leader(second)
        second.set("k", "v")
        self.assert_same_state(self.nodes)
        self.open(second).show(1280, 800)
        last.kill()
        self.nodes.remove(last)
        self.wait_for(f"/^No answer for \\d/.test({_LAST_ROW}[0])")
        self.assertRegex(self.browser.run(_LAST_ROW)[4], r"^\d+$")
        self.make_leader(first)
        self.see("n1 leads", "No answer for at least")
        self.assertEqual(self.browser.run(_LAST_ROW)[4], "\N{EN DASH}")
        return first, second

    def test_new_leader(self) -> None:
        """The initial values of a new leader are no facts, in the page, in the API and in ``raftkv member list``."""
        _, node = self.lose_follower(released=0)
        members = node.request("GET", "/v1/cluster").json["members"]
        self.assertEqual([each["last_contact_is_minimum"] for each in members], [False, False, True])
        self.assertEqual(members[2]["match_index"], 0)
        self.assertRegex(run_here(self.folder, "member", "list", "-a", node.url).stdout, "n3 .* - +silent for at least")

    @marks.more_releases
    def test_leader_of_release(self) -> None:
        """The page needs no new field of the leader."""
        _, node = self.lose_follower(released=1)
        self.assertNotIn("last_contact_is_minimum", node.request("GET", "/v1/cluster").json["members"][2])


class PageTests(FolderTestCase):
    def refuse(self, pattern: str) -> None:
        """Answer the matching requests as a node without a leader does, until :meth:`pass_responses`."""
        self.browser.run(
            f"""window.realFetch ??= fetch.bind(window);
            window.fetch = async (path, sent) => RegExp({pattern!r}).test(path)
                ? Response.json({{error: {{code: "no_leader", message: "there is no leader", outcome: "not_applied"}}}},
                    {{status: 503}})
                : realFetch(path, sent)"""
        )

    def test_new_value_of_election(self) -> None:
        """A leader's next value appears, and an unchanged one is not read again."""
        token = self.administer("POST", "/ns/shop/v1/elections/boss", {"ttl": 900, "value": "first"})["token"]
        self.go("locks", "", "first")
        self.administer("PUT", f"/ns/shop/v1/elections/boss?token={token}", {"value": "second"})
        self.see("second")
        self.browser.requests.clear()

        def reads() -> list[str]:
            self.text()
            return [url for _, url, _ in self.browser.requests if "v1/kv?" in url]

        self.wait_until(lambda: len(reads()) > 1, "two reads")
        self.assertEqual([url for url in reads() if "keys_only=true" not in url], [])

    def test_error_of_earlier_values(self) -> None:
        """The error of "Show earlier values" goes when the node answers again."""
        for number in range(13):
            self.put({"k": f"value {number}"})
        self.go("keys", "k", "value 2")
        self.refuse("revision=")
        self.click("Show earlier values")
        self.see("there is no leader")
        self.pass_responses()
        self.see("The key was created at revision 1.")
        self.assertNotIn("there is no leader", self.text())

    @marks.more_programs
    def test_error_of_search(self) -> None:
        """The error of a search goes when the node answers again."""
        self.put({"port": ""})
        self.go("keys", "", "port")
        self.refuse("v1/kv")
        self.fill("Show keys", "or")
        self.see("there is no leader")
        self.pass_responses()
        self.see("1 match")
        self.assertNotIn("there is no leader", self.text())

    @marks.more_programs
    def test_expiry_without_leader(self) -> None:
        """A key has no remaining time while its lease cannot be read, since leases do not expire without a leader."""
        self.administer("PUT", "/ns/shop/v1/kv/k?ttl=900", b"")
        self.go("keys", "k", "min, with lease")
        self.refuse("v1/leases")
        self.see_no("min, with lease")

    @marks.more_programs
    def test_rate_of_changes(self) -> None:
        """The entries that a node applies after a restart or an outage are no rate of changes."""
        script = """import("./dashboard/cluster.js").then(({withSample}) => (readings) => readings.reduce(
            (samples, [uptime, leader, revision], place) =>
                withSample(samples, {status: {uptime, leader, revision}, metrics: ""}, place * 1000), []
        ).at(-1).changes ?? null).then((rate) => [
            rate([[5, "n1", 10], [6, "n1", 17]]),
            rate([[5, "n1", 10], [1, "n1", 900]]),
            rate([[1, null, 0], [2, "n1", 900]])
        ])"""
        self.assertEqual(self.browser.run(script), [7, None, None])

    def test_lease_in_conflict(self) -> None:
        """A conflict says that the other value has a lease, unless the user's own value keeps that lease."""
        self.put({"k": "old"})
        self.go("keys", "k", "3 bytes")
        self.click("Edit")
        self.fill("Value", "mine")
        lease = self.node.request("PUT", "/ns/shop/v1/kv/k?ttl=900", b"other").json["lease"]
        self.click("Save")
        self.see(f"This value expires with lease {lease}. With yours, the key loses that lease, and never expires.")
        self.click("after")
        self.see("the key loses that lease.")
        self.click("Cancel", "Discard", "Edit")
        self.fill("Value", "mine")
        self.administer("PUT", f"/ns/shop/v1/kv/k?lease={lease}", b"third")
        self.click("Save")
        self.see("Nothing was saved")
        self.assertNotIn("loses that lease", self.text())


class AccountTests(DashboardTestCase):
    def log_in_with(self, *prefixes: str, name: str = "bob") -> None:
        """Open the page as a user with all rights to some prefixes."""
        grants = [{"prefix": each, "rights": ["read", "write", "lock"]} for each in prefixes]
        self.administer("PUT", f"/v1/auth/roles/{name}", {"grants": grants})
        self.administer("PUT", f"/v1/auth/users/{name}", {"roles": [name], "password": PASSWORD})
        self.open(self.nodes[0]).show(1280, 800)
        self.log_in(name)
        self.see("No key selected")

    def test_leases_and_locks_of_others(self) -> None:
        """A user with one prefix is not told that the leases and locks of others do not exist."""
        self.closed_node()
        self.administer("POST", "/v1/locks/other/job", {"ttl": 900})
        self.log_in_with("app/")
        self.click("Locks")
        self.see("Nothing is locked in this range")
        self.click("Leases")
        self.see("You have no leases")
        self.browser.run("location.hash = 'leases/999'")
        self.see("There is no such lease")
        lease = self.administer("POST", "/v1/locks/app/job", {"ttl": 900})["lease"]
        self.click("Locks", f"lease {lease}")
        self.see("This lease belongs to another user")
        self.assertNotIn("change one of its keys", self.text())
        self.browser.run("fetch('v1/kv/app/own?ttl=900', {method: 'PUT'}).then(() => true)")
        self.click("All leases")
        self.see("1 lease; those of other users are not listed")

    @marks.more_programs
    def test_lease_that_becomes_hidden(self) -> None:
        """The row of another user's lease goes with the last key that the user may read."""
        self.closed_node()
        lease = self.administer("PUT", "/v1/kv/app/k?ttl=900", b"")["lease"]
        self.administer("PUT", f"/v1/kv/other/k?lease={lease}", b"")
        self.log_in_with("app/")
        self.browser.run(f"location.hash = 'leases/{lease}'")
        self.see("Time to live", "app/k")
        self.assertNotIn("belongs to another user", self.text())
        self.administer("DELETE", "/v1/kv/app/k")
        self.see("This lease belongs to another user")
        self.assertNotRegex(self.text(), "Time to live|change one of its keys|no such lease")

    @marks.more_programs
    def test_search_in_several_ranges(self) -> None:
        """The number of keys is a lower bound until the search has reached the user's last range."""
        self.closed_node()
        for key in ("a/1", "b/1", "b/2"):
            self.administer("PUT", f"/v1/kv/{key}", b"")
        self.log_in_with("a/", "b/")
        self.hold_responses("prefix=b.*limit=2000")
        self.fill("Show keys", "1")
        self.see("1 match in the first 1 of at least 1 key")
        self.pass_responses()
        self.see("2 matches in 3 keys")

    @marks.more_programs
    def test_revoked_token(self) -> None:
        """A new token is shown until it is revoked itself, in the page or elsewhere."""
        self.closed_node()
        self.log_in_with("app/")
        self.click("Accounts")
        for note in ("first", "second"):
            self.click("New token")
            self.fill("Note", note)
            self.click("Save")
            self.see(note, "Copy the new token")
        self.click("Revoke first", "Revoke")
        self.see_no("first")
        self.assertIn("Copy the new token", self.text())
        self.click("Revoke second", "Revoke")
        self.see_no("Copy the new token")

    @marks.more_programs
    def test_long_names(self) -> None:
        """With the longest names, each table and question of the accounts fits a window of 1,280 pixels."""
        self.closed_node()
        name, namespace = "w" * 128, "w" * 64
        self.administer("PUT", f"/v1/namespaces/{namespace}", {})
        self.administer(
            "PUT", f"/v1/auth/roles/{name}", {"grants": [{"namespace": namespace, "prefix": name, "rights": ["read"]}]}
        )
        self.administer(
            "PUT",
            f"/v1/auth/users/{name}",
            {"roles": [name, "admin"], "password": PASSWORD, "etcd_namespace": namespace},
        )
        self.administer("POST", "/v1/auth/tokens", {"user": name, "roles": [name], "note": name})
        self.open(self.nodes[0]).show(1280, 800)
        self.log_in(name)
        self.click("Leases")
        self.see("There are no leases")
        self.click("Accounts")
        self.browser.run(f"fetch('ns/{namespace}/v1/kv/{name}', {{method: 'PUT'}}).then(() => true)")
        for part in ("Roles", "Tokens", "Namespaces", "Audit trail", "Users"):
            self.click(part)
            self.wait_for(
                f"document.querySelector('main h2').textContent === {part!r} && document.querySelector('td') !== null"
            )
            self.assertTrue(self.browser.run(_FITS), part)
        self.click(f"Remove {name}")
        self.see("Its roles")
        self.assertTrue(
            self.browser.run(
                "(({scrollWidth, clientWidth}) => scrollWidth <= clientWidth)(document.querySelector('dialog'))"
            )
        )
