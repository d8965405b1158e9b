"""The worst requests of one tenant under the limits that ``docs/tenants.md`` gives. Work is counted in keys."""

import json
import re
from dataclasses import replace

import yaml

from raftkv.access.reads import turn_budget
from raftkv.config import Limits
from raftkv.kvstore import commands as c
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests import marks
from tests.functional.manual_commands import blocks, guide
from tests.functional.processes import ROOT
from tests.support.served_cluster import CONTROL
from tests.unit.ports.paths_test_case import PathsTestCase
from tests.unit.ports.request_paths import KV, OK, DirectRoute, EtcdBatch, Request, Rpc, get, put, revoke, transaction

PAGE, TENANTS, MIB = "tenants.md", 3, 1024**2
KEYS_IN_A_SECOND = 40_000  # deleted by a slow machine with an engine
START, END = c.prefix_range(b"app/k")


def number(text):
    digits, unit = re.fullmatch(r"(\d+) ?(?:([KMG])iB)?", str(text)).groups("_")
    return int(digits) * 1024 ** "_KMG".index(unit)


def quotas():
    options = " ".join(each for each in guide(PAGE, "Add tenants") if "raftkv namespace" in each)
    return {name.replace("-", "_"): number(value) for name, value in re.findall(r"--([a-z-]+) (\w+)", options)}


def history():
    settings = {"maxBytes": "64MiB", "maxRevisions": 100_000}
    for block in blocks(PAGE, "Add tenants", "yaml"):
        settings |= yaml.safe_load(block).get("history", {})
    return number(settings["maxBytes"]), number(settings["maxRevisions"])


def txn(compares=(), operations=()):
    """Return a transaction that ends with a put. Each part is given for HTTP, the RPC port and etcd's API."""
    last = {"op": "put", "key": "app/a", "value": ""}, c.put(b"app/a", b""), {"request_put": {"key": b"app/a"}}
    http, rpc, etcd = (
        ([each[api] for each in compares], [each[api] for each in (*operations, last)]) for api in range(3)
    )
    return Request(
        ("POST", "/v1/txn", json.dumps({"compare": http[0], "success": http[1]}).encode()),
        (WRITE, (c.transaction(*rpc),), 0),
        (KV + "Txn", {"compare": etcd[0], "success": etcd[1]}),
    )


def span(end):
    return {"start": START.decode(), "end": end.decode()}, {"key": START, "range_end": end}


def compare(end):
    http, etcd = span(end)
    rpc = c.compare(c.TARGET_VERSION, c.GREATER, START, 0, end=end)
    return {**http, "target": "version", "op": ">", "value": 0}, rpc, {**etcd, "target": 0, "result": 1, "version": 0}


def page(end, *, count_only=False):
    http, etcd = span(end)
    rpc = c.range_of(START, end, 1000, c.COUNT_ONLY * count_only)
    options = {"limit": 1000, "count_only": count_only}
    return {"op": "range", **http, **options}, rpc, {"request_range": {**etcd, **options}}


def sort(end):
    """HTTP cannot sort."""
    rpc = c.sorted_range(START, end, 1, sort_by=c.TARGET_VALUE)
    return page(end)[0], rpc, {"request_range": {**span(end)[1], "limit": 1, "sort_target": 4, "sort_order": 1}}


def failing_delete(end):
    http, etcd = span(end)
    return (
        ({"op": "delete", **http}, c.delete_range(START, end), {"request_delete_range": etcd}),
        (
            {"op": "put", "key": "app/b", "value": "", "lease": 999},
            c.put(b"app/b", b"", lease=999),
            {"request_put": {"key": b"app/b", "lease": 999}},
        ),
    )


class RecipeTests(PathsTestCase):
    """The greedy tenant has ``default``, which every path reaches. ``db`` is another one."""

    size = 1

    def _compose(self, config, environment):
        size_bytes, revisions = history()
        config = replace(
            config, history_max_bytes=size_bytes, states_history_bytes=True, history_max_revisions=revisions
        )
        return super()._compose(config, environment)

    def setUp(self):
        super().setUp()
        for name in ("default", "db"):
            self.control(f"PUT /v1/namespaces/{name}", quotas())
        self.store = self.node.replica.state()
        self.apis = [path(self, self.node, self.header) for path in (DirectRoute, Rpc, EtcdBatch)]

    def fill(self, keys, lease=0):
        """Put small keys as the node, which has no rate. Return whether all were accepted."""
        puts = [c.put(START + b"%06d" % each, b"v", lease=lease) for each in range(keys)]
        results = self.write(c.transaction([], puts[at : at + 125]) for at in range(0, keys, 125))
        return all(result[0] == c.OK for result in results)

    def put_of_other(self):
        return self.expect(200, "PUT /ns/db/v1/kv/k", body=b"v", peer=CONTROL)["revision"]

    def assert_short(self, api, *requests):
        """Send requests at once, when the tenant has no debt. Return their outcomes."""
        self.advance(6)
        before = self.store.applied_work
        outcomes = api.outcomes(*requests)
        self.assertLess(self.store.applied_work.since(before).operations, KEYS_IN_A_SECOND, api.module)
        self.put_of_other()
        return outcomes

    def test_rows(self):
        """Each shared thing for which the page names a limit has a test here."""
        table = (ROOT / "docs" / PAGE).read_text().partition("## What tenants share")[2].partition("\n## ")[0]
        rows = re.findall(r"(?m)^\| (?:the )?(.*?) \| Without ", table)
        self.assertEqual(len(rows), 4)
        for row in rows:
            self.assertTrue(
                hasattr(self, f"test_{row.lower().replace(' ', '_')}"),
                f"add a test for the {row} to tests/unit/ports/test_tenant_recipe.py",
            )

    @marks.long
    def test_memory(self):
        """Small keys are refused early, and all that the limits allow fits into 70 % of the stated memory."""
        self.assertFalse(self.fill(KEYS_IN_A_SECOND))
        self.put_of_other()
        limits, text = quotas(), (ROOT / "docs" / PAGE).read_text()
        tenant_bytes = limits["max_bytes"] + limits["max_lock_bytes"] + 350 * limits["max_keys"]
        tenant_bytes += 140 * 1024 * limits["max_sessions"] + 550 * (limits["max_leases"] + limits["max_locks"])
        stated_bytes = number(re.search(r"each node (\d+ GiB)", text)[1])
        self.assertLess(TENANTS * tenant_bytes + 4 * history()[0] + 1024 * MIB, 0.7 * stated_bytes)

    @marks.long
    def test_cpu_time(self):
        """No burst of transactions visits the keys of a second, whether each is within the limit or not."""
        self.assertTrue(self.fill(19_000))
        within = START + b"004900"
        for api in self.apis:
            self.assertNotIn(OK, self.assert_short(api, txn([compare(END)] * 128)))
            self.assertNotIn(OK, self.assert_short(api, txn([], [page(END)] * 127)))
            for request in (
                txn([compare(within)]),
                txn([compare(START + b"000035")] * 128),
                txn([], [sort(within)]),
                txn([], [page(END, count_only=True)] * 127),
            ):
                self.assertIn(OK, self.assert_short(api, *[request] * 20))
            self.assert_short(api, *[txn([], failing_delete(within))] * 20)
            self.assert_short(api, *[txn([], failing_delete(END))] * 4)

    @marks.long
    def test_removal(self):
        """A tenant at its quota can delete all keys at once, or revoke their lease, in the work of a second."""
        keys = quotas().get("max_keys", 2 * KEYS_IN_A_SECOND) - 3
        _, etcd = span(END)
        delete = Request(
            ("DELETE", "/v1/kv?prefix=app/k", None),
            (WRITE, (c.delete_range(START, END),), 0),
            (KV + "DeleteRange", etcd),
        )
        lease = self.expect(200, "POST /v1/leases", self.header, body={"ttl": 3600})["lease"]
        for request, attached in ((delete, 0), (revoke(lease), lease)):
            self.assertTrue(self.fill(keys, attached))
            self.assertEqual(self.assert_short(self.apis[-1], request), [OK])
            self.assertEqual(self.store.count(START, END), 0)
        self.control("PUT /v1/namespaces/default", {"max_scan_keys": 10})
        for api in self.apis:
            self.assertTrue(self.fill(20))
            self.assertEqual(api.outcomes(delete), [OK])

    def test_large_reads(self):
        """The put of another tenant does not wait for all reads that a tenant has sent at once."""
        self.patch(turn_budget, "TURN_SECONDS", 0)  # as if each response took a whole turn
        store_get = type(self.store).get
        for api in self.apis:
            reads, turns = [], []

            def counted(store, key, revision=0, reads=reads, turns=turns):
                if key == b"app/a":
                    reads.append(key)
                    self.node.clock.callLater(0, lambda: turns.append(len(reads)))
                return store_get(store, key, revision)

            patch = self.patch(type(self.store), "get", counted)
            self.assertEqual(api.outcomes(*[get("app/a")] * 20), [OK] * 20)
            patch.restore()
            self.assertEqual((turns[0], len(reads)), (1, 20), api.module)

    @marks.long
    def test_history(self):
        """Large overwrites and small keys leave the revisions of others, at a pace that lasts for five minutes."""
        revision = self.put_of_other()
        small = transaction([f"app/k{each}" for each in range(128)])
        for requests, rounds in (([put("app/a", bytes(MIB))] * 3, 8), ([small] * 20, 2)):
            began, before = self.cluster.clock.seconds(), self.store.history_bytes
            for api in self.apis * rounds:
                api.outcomes(*requests)
            self.advance(2)
            self.expect(200, f"GET /ns/db/v1/kv/k?revision={revision}", peer=CONTROL)
            pace = (self.store.history_bytes - before) / (self.cluster.clock.seconds() - began)
            self.assertTrue(0 < TENANTS * 300 * pace < history()[0], pace)
        self.assertEqual(history()[1], 0)

    @marks.long
    def test_limits_on_leases_and_watches(self):
        """The tenant is refused long before the limits of the cluster."""
        results = self.write([c.grant(60_000)] * (Limits().max_leases // TENANTS))
        self.assertEqual(results[-1][0], c.QUOTA_EXCEEDED)
        self.expect(200, "POST /ns/db/v1/leases", body={"ttl": 60}, peer=CONTROL)
        streams = [self.begin("GET /v1/watch?key=app/a", self.header) for _ in range(600)]
        self.wait(lambda: all(each.value() for each in streams))
        self.assertIn(b"max_watches", streams[-1].value())
        self.expect(200, "GET /ns/db/v1/watch?key=k&poll=0", peer=CONTROL)
