"""The manual's pipelines around ``raftkv apply`` and ``export``, as they are printed, with jq, yq and Traefik."""

import os
import re
import subprocess
import sys

from raftkv.client.sync import KVClient
from tests.acceptance import test_etcd_programs as programs
from tests.functional.commands import CommandTestCase
from tests.functional.manual_commands import blocks
from tests.functional.processes import ROOT, environment, free_port

YQ = ROOT / ".components" / "yq" / "bin" / "yq"
PREFIX = "shop/settings/"


class RecipeTests(CommandTestCase, programs.ProgramTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start_node()
        self.client = KVClient(self.nodes[0].url)
        self.addCleanup(self.client.close)
        (self.file,) = blocks("commands.md", "Keys from a file", "yaml")
        (self.folder / "settings.yaml").write_text(self.file)

    def run_recipe(self, heading: str, word: str) -> int:
        """Run the line of a section that has a word, in a shell without ``pipefail``; return its exit status."""
        (line,) = (each for each in blocks("commands.md", heading, "sh")[0].splitlines() if word in each)
        path = f"{YQ.parent}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        variables = environment({**self.variables, "PATH": path})
        done = subprocess.run(line, shell=True, cwd=self.folder, env=variables, capture_output=True, timeout=120)
        return done.returncode

    def content(self, prefix: str = PREFIX) -> dict[str, bytes]:
        return {record.key.removeprefix(prefix): record.value for record in self.client.range(prefix=prefix)}

    def test_copy(self) -> None:
        """Each key without a lease is copied unless the target has it. A copied record is valid; the source stays."""
        self.call(f"apply - {PREFIX}", data=self.file)
        self.client.put_many({"shop/größe/shop/": b"\xff\n", "shop/text": b'{"key":"shop/', "test/text": b"old"})
        expected = self.content("shop/") | {"text": b"old"}
        self.client.set("shop/worker", "", ttl=600)
        source = list(self.client.range(prefix="shop/"))
        self.assertEqual(self.run_recipe("Keys\n", "--dest-prefix"), 0)
        self.assertEqual(self.content("test/"), expected)
        self.assertEqual(list(self.client.range(prefix="shop/")), source)
        self.assertIn("\n3 changes", self.call("apply - test/settings/ --prune", data="{}"))

    def test_first_file(self) -> None:
        """An apply of the written file adopts each value."""
        values = {"size": "1.10", "a/b": "null", "list": '["de",  1]', "empty": "", "text": "größe // x\n"}
        self.client.put_many({PREFIX + name: value for name, value in values.items()})
        self.assertEqual(self.run_recipe("Keys from a file", "ltrimstr"), 0)
        self.expect("0 changes, 5 keys adopted, revision 2\n", "apply", "settings.json", PREFIX)

    def test_environments(self) -> None:
        """The second file overrides the first, also within a map, and scalars stay as written. It has to exist."""
        if not YQ.exists():
            self.skipTest("yq is not installed; run make acceptance")
        (self.folder / "settings.yaml").write_text(self.file + "version: 1.10\nmail: {host: test, port: 25}\n")
        self.assertEqual(self.run_recipe("Keys from a file", "yq "), 1)
        self.assertEqual(self.content(), {})
        (self.folder / "production.yaml").write_text("page_size: 020\ncountry: NO\nmail:\n  host: mx\n")
        self.assertEqual(self.run_recipe("Keys from a file", "yq "), 0)
        common = {"payments": b"on", "languages": b'["de", "no"]', "version": b"1.10"}
        own = {"page_size": b"020", "country": b"NO", "mail": b'{"host": "mx", "port": 25}'}
        self.assertEqual(self.content(), common | own)

    def test_drift(self) -> None:
        """The check fails before a deploy, after a manual change, and without a cluster."""
        self.assertNotEqual(self.run_recipe("Keys from a file", "--json"), 0)
        self.call(f"apply - {PREFIX}", data=self.file)
        self.assertEqual(self.run_recipe("Keys from a file", "--json"), 0)
        self.call(f"set {PREFIX}payments off")
        self.assertNotEqual(self.run_recipe("Keys from a file", "--json"), 0)
        self.call(f"set {PREFIX}payments on")
        self.nodes[0].kill()
        self.assertNotEqual(self.run_recipe("Keys from a file", "--json"), 0)

    def test_flat_keys(self) -> None:
        """Traefik serves a route from names with slashes."""
        (line,) = re.findall(r"`(http/routers/.*?)`", (ROOT / "docs/commands.md").read_text())
        store, port = self.nodes[0], free_port()
        rest = f"http/routers/shop/rule: Path(`/health`)\nhttp/services/shop/loadBalancer/servers/0/url: {store.url}"
        self.call("apply - traefik/", data=f"{line}\n{rest}")
        traefik = self.start_program(
            "router",
            port,
            *(programs.component("traefik"), *programs.TRAEFIK_OPTIONS, f"--entrypoints.web.address=127.0.0.1:{port}"),
            f"--providers.etcd.endpoints=127.0.0.1:{store.http_port}",
        )
        self.wait_until(lambda: programs.status_of(traefik, "/health") == 200, "the route", 90)
