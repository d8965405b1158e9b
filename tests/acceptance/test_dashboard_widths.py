"""Each page of the dashboard fits each window, with long names. The screenshots stay in the folder of the test."""

from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_user import DashboardTestCase
from tests.functional.processes import free_port

WIDTHS = sorted({*range(375, 1280, 50), 721, 768, 820, 1024, 1280})
PICTURED = (375, 768, 1024, 1280)
#: The elements that are wider than their room, or reach beyond the window.
_OVERFLOWING = """[document.documentElement, ...document.querySelectorAll("dialog, .table, .detail, .changes, button")]
    .filter((one) => one.scrollWidth > one.clientWidth + 1 || one.getBoundingClientRect().right > innerWidth)
    .map((one) => one.className || one.localName)"""


class WidthTests(DashboardTestCase):
    timeout = 900

    def measure(self, name: str, *texts: str) -> None:
        """Wait for some texts, and note the widths at which the page overflows."""
        self.see(*texts)
        for width in WIDTHS:
            self.browser.show(width, 800)
            if overflowing := self.browser.run(_OVERFLOWING):
                self.faults.append(f"{name} at {width}: {overflowing}")
            if width in PICTURED:
                (self.folder / f"{name}-{width}.png").write_bytes(self.browser.picture())

    def test_widths(self) -> None:
        """No page and no dialog needs a horizontal scroll bar."""
        self.faults: list[str] = []
        peers = {letter * 63: f"127.0.0.1:{free_port()}" for letter in "mow"}
        for member in peers:
            self.make_node(member, peers=peers, tls=True, electionTimeout=5, limits={"slowRequest": 0.001}).start()
        self.wait_ready(*self.nodes)
        self.close_cluster()
        name, namespace = "W" * 128, "w" * 64
        key, scope = f"{name}/{name}", f"/ns/{namespace}/v1"
        self.administer("PUT", f"/v1/namespaces/{namespace}", {"max_keys": 10**9, "max_bytes": 10**12})
        grant = {"namespace": namespace, "prefix": name, "rights": ["read", "write", "lock"]}
        self.administer("PUT", f"/v1/auth/roles/{name}", {"grants": [grant]})
        user = {"roles": [name, "admin"], "password": PASSWORD, "etcd_namespace": namespace}
        self.administer("PUT", f"/v1/auth/users/{name}", user)
        self.administer("POST", "/v1/auth/tokens", {"user": name, "roles": [name], "note": name, "ttl": 900})
        self.administer("POST", f"{scope}/elections/{name}", {"ttl": 900, "value": name, "label": name})
        self.administer("POST", f"{scope}/locks/{name}", {"ttl": 900, "label": name})
        self.open(self.nodes[0])
        self.measure("login", "Password")
        self.log_in(name)
        self.measure("cluster", "leads in term", "Slow requests")
        self.fill("Namespace", namespace)
        self.click("Watches")
        self.see("Waiting for changes")
        for method, path in [("PUT", key)] * 2 + [(m, key + end) for end in "12" for m in ("PUT", "DELETE")]:
            self.browser.run(f"fetch({f'{scope}/kv/{path}'!r}, {{method: {method!r}, body: {name!r}}}).then(() => 1)")
        self.measure("watches", f"{key}2", "Revisions behind")
        self.click(key)
        self.measure("key", "128 bytes", "Revision", f"by {name}")
        self.click("Edit")
        self.measure("edit", "Expires")
        self.click("Cancel", f"Open {name}/", "Find deleted keys")
        self.measure("folder", "raftkv export", f"by {name}", "128 bytes")
        self.click(f"{key}2")
        self.measure("deleted", "Last value", f"by {name}")
        self.click("Locks")
        self.measure("locks", "election", f"{name}, W")
        self.fill("Order", "holder")
        self.measure("holders", "2 holders")
        self.click("Leases", "1 key")
        self.measure("leases", f"elections/{name}")
        self.click("Accounts")
        for part, text in (
            ("Audit trail", key),
            ("Namespaces", "of 1,000,000,000"),
            ("Tokens", "login"),
            ("Users", "anonymous"),
            ("Roles", "built in"),
        ):
            self.click(part)
            self.measure(part, text)
        self.click(f"Edit {name}")
        self.measure("role", "Remove this grant")
        self.administer("PUT", f"/v1/auth/users/{name}", {"roles": [name]})
        self.measure("account", "Your account", "login")
        self.click("Locks")
        self.measure("range", "Held for")
        self.administer("PUT", f"/v1/auth/users/{name}", {"roles": ["admin"]})
        self.nodes[-1].kill()
        self.click("Cluster")
        self.measure("outage", "No answer from")
        self.assertFalse(self.faults, "\n".join(self.faults))
