"""The text of a transaction."""

import json
from random import Random

from click import UsageError
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.failures import Failure
from raftkv.cli.txn_command import parse_transaction


class TransactionTextTests(SynchronousTestCase):
    """Conditions and operations, as lines of a file."""

    def test_any_text(self) -> None:
        """Any quoted key and value arrive unchanged, in each encoding and with each line ending."""
        random = Random(1)
        pieces = [*" \t\n\"'\\()=#é\u2028", "--prefix", "--lease"]
        for _ in range(300):
            key, value = ("".join(random.choices(pieces, k=random.randrange(4))) for _ in range(2))
            k, v = (json.dumps(each, ensure_ascii=False) for each in (key, value))
            text = random.choice(("\n", "\r\n")).join([f"value({k}) != {v}", "", f" put {k} {v}", "", f"del {k}", ""])
            self.assertEqual(
                json.loads(parse_transaction(text.encode(random.choice(("utf-8", "utf-8-sig"))))),
                {
                    "compare": [{"key": key, "target": "value", "op": "!=", "value": value}],
                    "success": [{"op": "put", "key": key, "value": value}],
                    "failure": [{"op": "delete", "key": key}],
                },
            )

    def test_json(self) -> None:
        """A node explains the mistakes in JSON, but gets no malformed text that may be a password."""
        for text in ("{}", '{"sucess": []}', "{success: [],}"):
            self.assertEqual(parse_transaction(text.encode()), text)
        self.assertNotIn("hunter", self.assertRaises(Failure, parse_transaction, b"{hunter2").message)

    def test_refused(self) -> None:
        """Text that could be misread is an error."""
        for text, message in {
            "": "empty",
            "value(a) >=1": "not a condition",
            "value(a) = two words": "not a condition",
            "mod(a) = x": "expected a number",
            "\nset a two words": "line 2 is not an operation",
            "\nset a 'open": "not an operation",
            "\nset a --ttl": "not an operation",
            '\nset a "C:\\x"': "invalid escape",
            "\n\n\nset a 1": "line 4",
        }.items():
            self.assertIn(message, self.assertRaises(UsageError, parse_transaction, text.encode()).message)
