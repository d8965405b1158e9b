"""Requests as people, browsers and HTTP libraries spell them, through both servers."""

from tests.unit.web.api_test_case import ApiTestCase


class PathTests(ApiTestCase):
    """Slashes at the end of a path."""

    def test_ranges(self) -> None:
        """/v1/kv/ is /v1/kv if a range is asked for; without one, the key is missing."""
        for key in ("a1", "a2", "b"):
            self.ask_json("PUT", f"/v1/kv/{key}", body=b"x")
        for query in ("?prefix=a", "?count_only=true", "?start=&consistency=stale", "?prefix=a&start=b", "?wrong=1"):
            self.assertEqual(self.ask("GET", f"/v1/kv/{query}"), self.ask("GET", f"/v1/kv{query}"))
        self.assertEqual(self.ask_json("GET", "/v1/kv/?prefix=a")["count"], 2)
        self.assertEqual(self.ask_json("DELETE", "/v1/kv/?prefix=a")["deleted"], 2)
        for method in ("GET", "PUT", "DELETE"):
            self.assert_refused(self.ask(method, "/v1/kv/"), 400, "bad_request", "key: must not be empty")
        self.assertEqual(self.ask_json("GET", "/v1/kv")["count"], 1)

    def test_other_paths(self) -> None:
        """Every path without a key or name may end with a slash."""
        self.ask_json("PUT", "/v1/kv/a", body=b"x")
        for target in (
            "/get/?key=a",
            "/v1/status/",
            "/v1/leases/",
            "/v1/cluster/",
            "/v1/snapshots/",
            "/health/live/",
            "/health/ready/",
            "/metrics/",
        ):
            self.assertEqual((target, self.ask("GET", target).status), (target, 200))
        self.assertEqual(self.ask("POST", "/set/", body=b'{"key":"a","value":"y"}').status, 200)
        self.assertEqual(self.ask("POST", "/v1/leases/", body=b'{"ttl":5}').status, 200)
        self.assert_refused(self.ask("POST", "/v1/locks/"), 400, "bad_request", "name: must not be empty")
        self.assertEqual(self.ask("GET", "/v1/status//").status, 404)

    def test_a_key_keeps_its_slash(self) -> None:
        """The slash at the end of a key belongs to it."""
        self.ask_json("PUT", "/v1/kv/a/", body=b"x")
        self.assertEqual(self.ask_json("GET", "/v1/kv/a/")["key"], "a/")
        self.assertEqual(self.ask("GET", "/v1/kv/a").status, 404)


class UploadTests(ApiTestCase):
    """Values on their way in."""

    def test_partial(self) -> None:
        """A part of a value, as an upload that is resumed sends it, does not take the place of the whole."""
        self.ask_json("PUT", "/v1/kv/a", body=b"whole")
        refused = self.ask("PUT", "/v1/kv/a", "Content-Range: bytes 3-4/5", body=b"le")
        self.assert_refused(refused, 400, "bad_request", "Content-Range")
        self.assertEqual(self.ask_json("GET", "/v1/kv/a")["value"], "whole")


class DocumentTests(ApiTestCase):
    """Bodies that were meant to be JSON in UTF-8."""

    def refused(self, body: bytes, *words: str, content_type: str = "application/json") -> None:
        """Check that a body is refused with a message that has these words."""
        answer = self.ask("POST", "/set", f"Content-Type: {content_type}", body=body)
        self.assert_refused(answer, 400, "bad_request", *words)

    def test_other_encodings(self) -> None:
        """A document in Latin-1 or UTF-16 is refused with the place of the first byte that is not UTF-8."""
        text = '{"key": "greeting", "value": "\u00a1Ol\u00e9!"}'
        for charset in ("", "; charset=iso-8859-1"):
            self.refused(
                text.encode("latin-1"), "not UTF-8 at byte 30", "0xA1", content_type=f"application/json{charset}"
            )
        self.refused('{"key": "greeting", "value": "h\u00e9"}'.encode("latin-1"), "not UTF-8 at byte 31", "0xE9")
        self.refused(text.encode("utf-16"), "not UTF-8 at byte 0", "0xFF")

    def test_byte_order_mark(self) -> None:
        """A document can begin with a byte-order mark; the place of a mistake after it is correct."""
        mark = b"\xef\xbb\xbf"
        self.ask_json("POST", "/set", body=mark + b'{"key":"a","value":"x"}')
        self.assertEqual(self.ask_json("GET", "/get?key=a")["value"], "x")
        self.refused(mark + b'{"key":"a","key":"b"}', "more than once")
        self.refused(mark * 2 + b"{}", "expected a JSON object")

    def test_forms_and_shells(self) -> None:
        """The error shows the input, so that users recognise a form, or quotes that a shell has removed."""
        form = "application/x-www-form-urlencoded"
        self.refused(b"key=a&value=b", "expected a JSON object", "'key=a&value=b'", content_type=form)
        self.refused(b"'{key:", "expected a JSON object", "'{key:")
        self.refused(b"{key:a}", "malformed JSON", "line 1 column 2", "'key:a}'")
        self.refused(b"{'key': 'a'}", "malformed JSON", "'key': 'a'}")
        self.refused(b"{" + b"x" * 100_000, "malformed JSON", "\u2026")
