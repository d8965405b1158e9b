"""Reading JSON in pieces gives the same values and places of errors as reading it whole."""

import json

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.json_reader import JsonReader, MalformedJson

VALUES = [{"key": 'a"\\\U0001f600é' * 5, "n": [None, True]}, -12345.678e-9, 10**30, "", {}, False]


def read(text: str, piece_length: int) -> dict[str, list[object]]:
    """Return a map of lists."""
    reader = JsonReader(text[start : start + piece_length] for start in range(0, len(text), piece_length))
    found = {name: list(reader.items()) for name in reader.fields()}
    reader.end()
    return found


class JsonReaderTests(SynchronousTestCase):
    def test_any_pieces(self) -> None:
        """The result does not depend on where the pieces end."""
        document = {"a": VALUES, "empty": [], "b": VALUES[::-1]}
        for text in (json.dumps(document), json.dumps(document, indent=2, ensure_ascii=False)):
            for length in range(1, 60):
                self.assertEqual(read(text, length), document)

    def test_truncated(self) -> None:
        """Every proper beginning of a document is refused."""
        text = json.dumps({"a": VALUES})
        for length in range(len(text)):
            self.assertRaises(MalformedJson, read, text[:length], 7)

    def test_place(self) -> None:
        """An error names its line and column, also after earlier pieces were discarded."""
        for text in ('{"a": [\n' + "1,\n" * 50 + "2, " * 30 + rest for rest in ("x]}", "3 4]}", "3]} {", "]}")):
            with self.assertRaises(json.JSONDecodeError) as whole:
                json.loads(text.replace("2, ]", "2, x"))  # Python's place for a trailing comma depends on its version
            for length in (1, 5, 1000):
                error = self.assertRaises(MalformedJson, read, text, length)
                self.assertIn(f"line {whole.exception.lineno}, column {whole.exception.colno}:", str(error))

    def test_nesting(self) -> None:
        """Endless nesting is malformed, too."""
        self.assertRaises(MalformedJson, read, '{"a":' + "[" * 1_000_000, 2_000_000)
