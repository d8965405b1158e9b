"""The dashboard: which clients get it, and how browsers cache it."""

import gzip
import re

from raftkv.monitoring.alarms import ALARMS
from tests.unit.web.api_test_case import ApiTestCase, Response

BROWSER = "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8"


class PageTests(ApiTestCase):
    """``/`` for browsers, load balancers and programs."""

    def set_ready(self, is_ready: bool) -> None:
        self.each(lambda server: setattr(server.node, "ready", (is_ready, "no leader is known")))

    def test_browser(self) -> None:
        """A browser gets the page, with the status of the health check."""
        for is_ready, status in ((True, 200), (False, 503)):
            self.set_ready(is_ready)
            for method in ("GET", "HEAD"):
                page = self.ask(method, "/", BROWSER)
                self.assertEqual((page.status, page.headers[b"Content-Type"]), (status, b"text/html; charset=utf-8"))
        self.assertEqual(page.headers[b"Cache-Control"], b"no-store")

    def test_cached_without_leader(self) -> None:
        """A browser that has the page gets all of it with the 503, which cannot refer to its cache."""
        page = self.ask("GET", "/", BROWSER)
        cached = f"If-None-Match: {page.headers[b'ETag'].decode()}"
        self.assertEqual(self.ask("GET", "/", BROWSER, cached).status, 304)
        self.set_ready(False)
        again = self.ask("GET", "/", BROWSER, cached)
        self.assertEqual(again.status, 503)
        self.assertEqual(again.body, page.body)

    def test_others(self) -> None:
        """Any other client gets the same as from ``/health/ready``."""
        for is_ready in (True, False):
            self.set_ready(is_ready)
            expected = self.ask("GET", "/health/ready")
            for accept in ("*/*", "", "application/json", "application/json, text/html;q=0.5", "text/html;q=0, */*"):
                self.assertEqual(self.ask("GET", "/", f"Accept: {accept}"), expected)
            self.assertEqual(self.ask("GET", "/"), expected)
            self.assertEqual(self.ask("OPTIONS", "/", BROWSER).status, expected.status)

    def test_policy(self) -> None:
        """The page may only load and ask the node itself, and has no inline scripts or styles."""
        page = self.ask("GET", "/", BROWSER)
        policy = page.headers[b"Content-Security-Policy"].decode()
        self.assertIn("default-src 'none'", policy)
        self.assertNotRegex(policy, "unsafe|http|\\*")
        self.assertNotRegex(page.body.decode(), r"<script(?![^>]* src=)|<style|\son\w+=|\sstyle=|//")


class FileTests(ApiTestCase):
    """``/dashboard/…``."""

    def ask_file(self, name: str, *headers: str) -> Response:
        return self.ask("GET", f"/dashboard/{name}", *headers)

    def test_files(self) -> None:
        """Every file that the page or a script refers to exists."""
        found, wanted = set(), {"index.html"}
        while wanted - found:
            name = min(wanted - found)
            found.add(name)
            response = self.ask_file(name)
            self.assertEqual((name, response.status), (name, 200))
            text = response.body.decode()
            wanted.update(re.findall(r'(?:src|href)="dashboard/([^"]+)"', text))
            if name.startswith("vendor/"):
                continue
            wanted.update(re.findall(r'^import .* from "\./([^"]+)";$', text, re.M))
        self.assertGreater(len(found), 10)

    def test_compressed(self) -> None:
        """A client that accepts gzip gets the same file compressed."""
        plain = self.ask_file("main.js", "Accept-Encoding: br, gzip;q=0")
        compressed = self.ask_file("main.js", "Accept-Encoding: gzip, deflate, br, zstd")
        self.assertEqual(compressed.headers[b"Content-Encoding"], b"gzip")
        self.assertEqual(gzip.decompress(compressed.body), plain.body)
        self.assertNotIn(b"Content-Encoding", plain.headers)
        self.assertNotEqual(compressed.headers[b"ETag"], plain.headers[b"ETag"])

    def test_cached(self) -> None:
        """A browser revalidates its copy, and gets 304 while the file is the same."""
        first = self.ask_file("style.css", "Accept-Encoding: gzip")
        self.assertEqual(first.headers[b"Cache-Control"], b"no-cache")
        for tag in (first.headers[b"ETag"].decode(), "W/" + first.headers[b"ETag"].decode(), '"x", *'):
            again = self.ask_file("style.css", "Accept-Encoding: gzip", f"If-None-Match: {tag}")
            self.assertEqual(
                (again.status, again.body), (200 if "x" in tag else 304, first.body if "x" in tag else b"")
            )

    def test_unknown(self) -> None:
        """Only files of the dashboard are served."""
        for name in ("", "nope.js", "../http_api.py", "%2e%2e/http_api.py", "vendor", "index.html/"):
            self.assert_refused(self.ask_file(name), 404, "not_found")
        self.assertEqual(self.ask("POST", "/dashboard/main.js").status, 405)

    def test_alarms(self) -> None:
        """The dashboard explains every alarm with the text of the manual."""
        text = self.ask_file("alarms.js").body.decode()
        for alarm in ALARMS:
            self.assertTrue(alarm.meaning in text, f"raftkv/web/dashboard_routes.py must serve {alarm.name}")
