"""The manual as Sphinx builds it, in Chromium: the types of the Python reference, and the search."""

import atexit
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from urllib.parse import urlencode

from tests.functional.browser import CHROMIUM, Browser
from tests.functional.processes import ROOT, FunctionalTestCase, require_package

#: By the name of each method: whether it is shown as a coroutine, its return types, and the targets of their links.
_METHODS = """Object.fromEntries([...document.querySelectorAll("dl.py.method")].map((method) => {
    const [head] = method.children;
    const types = [...method.querySelectorAll(".field-list > dt")]
        .filter((each) => each.textContent.startsWith("Return type")).map((each) => each.nextElementSibling);
    return [head.id, {
        async: /^async /.test(head.textContent.trim()),
        types: types.map((each) => each.textContent.trim()),
        links: types.flatMap((each) => [...each.querySelectorAll("a")]).map((each) => each.hash.slice(1)),
    }];
}))"""
_RESULTS = """[...document.querySelectorAll("ul.search > li > a")].map((each) => each.getAttribute("href"))"""


@cache
def built() -> Path:
    """Build the manual once, and return its folder."""
    folder = tempfile.TemporaryDirectory()
    atexit.register(folder.cleanup)
    subprocess.run([sys.executable, "-m", "sphinx", "-qW", "--keep-going", ROOT / "docs", folder.name], check=True)
    return Path(folder.name)


class BuiltManualTests(FunctionalTestCase):
    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        require_package("sphinx")
        if CHROMIUM is None:
            self.skipTest("chromium is not installed; run make components")
        self.url = built().as_uri()
        self.browser = Browser(self.folder / "browser", f"{self.url}/api.html")
        self.addCleanup(self.browser.close)

    def test_return_types(self) -> None:
        """Each method has one return type. That of a client is its flavour's, and links to no other flavour."""
        methods = {name.removeprefix("raftkv.client."): each for name, each in self.browser.run(_METHODS).items()}
        self.assertEqual([name for name, each in methods.items() if len(each["types"]) != 1], [])
        self.assertEqual([name for name, each in methods.items() if "Awaitable" in each["types"][0]], [])
        for name, is_async, shown, links in (
            ("sync.KVClient.set", False, "Written", ["results.Written"]),
            ("aio.KVClient.set", True, "Written", ["results.Written"]),
            ("KVClient.set", False, "Deferred[Written]", ["results.Written"]),
            ("NativeClient.set", False, "Deferred[Written]", ["results.Written"]),
            ("sync.KVClient.get", False, "str | None", []),
            ("sync.KVClient.range", False, "Items[Record]", ["sync.Items", "results.Record"]),
            ("sync.KVClient.lock", False, "Lock", ["sync.Lock"]),
            ("aio.KVClient.lock", False, "Lock", []),
            ("KVClient.lock", False, "Lock", ["Lock"]),
            ("sync.Lock.acquire", False, "Self", []),
        ):
            targets = [f"raftkv.client.{link}" for link in links]
            self.assertEqual(methods[name], {"async": is_async, "types": [shown], "links": targets}, name)

    def test_search(self) -> None:
        """The users' page on a subject is among the first three results, and so is the entry of a method."""
        for query, page in (
            ("lock", "locks.html"),
            ("restore", "backup.html"),
            ("leader election", "elections.html"),
            ("typed settings", "typed-settings.html"),
            ("put_many", "api.html"),
            ("release notes", "news.html"),
        ):
            self.browser.visit(f"{self.url}/search.html?{urlencode({'q': query})}")
            self.wait_until(lambda: len(self.browser.run(_RESULTS)) >= 3, f"the results for {query}")
            self.assertIn(page, [link.partition("#")[0] for link in self.browser.run(_RESULTS)[:3]], query)
