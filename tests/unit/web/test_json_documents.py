"""The limits of JSON in a request, and the place that an error names."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest
from raftkv.web.json_documents import MAX_NESTING, json_object
from tests.unit.web.api_test_case import ApiTestCase


def nested(depth: int) -> bytes:
    return b"[" * depth + b"]" * depth


class DocumentTests(SynchronousTestCase):
    """Objects with the field ``a``."""

    def refusal(self, value: bytes, *, is_secret: bool = False) -> str:
        return str(self.assertRaises(BadRequest, json_object, b'{"a":\n%b}' % value, "a", is_secret=is_secret))

    def test_nesting(self) -> None:
        """The error names the first bracket beyond the limit, even if the rest would overflow the stack."""
        self.assertEqual([*json_object(b'{"a":%b}' % nested(MAX_NESTING - 1), "a")], ["a"])
        for value in (nested(MAX_NESTING), nested(120_000), b"[" * 250_000):
            self.assertIn("Nested more than 1024 levels deep: line 2 column 1024", self.refusal(value))

    def test_brackets_without_depth(self) -> None:
        """Brackets in strings and beside each other are not nested."""
        document = json_object(b'{"a":["%b"%b]}' % (b'[\\"' * 2000, b",[{}]" * 2000), "a")
        self.assertEqual(len(document["a"]), 2001)

    def test_numbers(self) -> None:
        """A number that no float can hold is refused with its place."""
        for number in (b"1e999", b"NaN", b"Infinity", b"9" * 400, b"9" * 5000):
            self.assertIn("Number out of range: line 2 column 10", self.refusal(b'["1e999",%b]' % number))

    def test_large_integers(self) -> None:
        """Only an integer of at most 64 bits stays one."""
        for number, kind in ((2**64 - 1, int), (2**64, float), (-(2**63), int), (-(2**63) - 1, float)):
            self.assertIs(type(json_object(b'{"a":%d}' % number, "a")["a"]), kind)

    def test_surrogates(self) -> None:
        """The error names the string with an unpaired surrogate, and not one with a pair or an escaped backslash."""
        for text in (rb"\ud800", rb"\udc00", rb"\ud800\u0041"):
            refusal = self.refusal(rb'["\ud83d\ude00\\ud800","%b"]' % text)
            self.assertIn("Unpaired surrogate in string: line 2 column 24", refusal)

    def test_secrets(self) -> None:
        """An error about a body with a password has the place, and nothing of the content."""
        self.assertEqual(self.refusal(b"hunter2", is_secret=True), "body: malformed JSON at character 6")
        self.assertEqual(self.refusal(b'"\xe9"', is_secret=True), "body: not UTF-8 at byte 7; JSON is always UTF-8")


class RouteTests(ApiTestCase):
    def test_huge_time_to_live(self) -> None:
        """An integer of any length is a bad request."""
        for digits in (20, 308, 309, 400, 4300, 4301):
            answer = self.ask("POST", "/v1/leases", body=b'{"ttl":%b}' % (b"9" * digits))
            self.assert_refused(answer, 400, "bad_request")
