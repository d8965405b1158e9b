"""The limit on the nesting of the clients' JSON counts brackets in the text."""

import json

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.operations.json_codec import parse_json


class DepthTests(SynchronousTestCase):
    """Documents with more than 1,024 brackets."""

    def test_replaced_value(self) -> None:
        """The limit also holds for a value that a repeated key replaces."""
        allowed, deeper = ('{"x":' + "[" * depth + "]" * depth + ',"x":1}' for depth in (1023, 1024))
        self.assertEqual(parse_json(allowed), {"x": 1})
        self.assertRaises(ValueError, parse_json, deeper)

    def test_brackets_in_strings(self) -> None:
        """They do not count, whichever escapes precede them."""
        for before in ("", '"', "\\", '\\"', '"\\', "\\\\", '""', "\n"):
            document = [before, before + "[{" * 1024, {"]" * 2000 + before: ""}]
            self.assertEqual(parse_json(json.dumps(document)), document)
            deeper = f"[{json.dumps(document)},{'[' * 1024}{']' * 1024}]"
            self.assertRaises(ValueError, parse_json, deeper)
