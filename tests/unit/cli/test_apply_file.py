"""The values that ``raftkv apply`` finds in a file, and the files that it refuses."""

import json
import tracemalloc

import yaml
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import apply_file
from raftkv.cli.apply_file import MAX_ALIAS_BYTES, MAX_DEPTH, values_in
from raftkv.cli.failures import Failure
from raftkv.cli.import_dumps import INCOMPLETE_MARK
from raftkv.config import SETTINGS
from tests import marks


def read(text, name="f"):
    data = text if isinstance(text, bytes) else text.encode()
    return {key: value.decode() for key, value in values_in(data, name).items()}


class FileTestCase(SynchronousTestCase):
    def assert_refused(self, text, line, cause, name="f"):
        message = self.assertRaises(Failure, read, text, name).message
        self.assertRegex(message, rf"^{name}, line {line}, column \d+: .*{cause}", text[:80])


class ValueTests(FileTestCase):
    def test_scalars(self):
        """A scalar is stored as written."""
        for text in ("NO", "on", "1.10", "01234", "12:30", "0x1F", "1_000", "1e3", ".inf", "$HOME", "2026-01-02", "="):
            self.assertEqual(read(f"a: {text}"), {"a": text})

    def test_quotes(self):
        """Quotes and escapes are those of YAML."""
        self.assertEqual(read("a: ''\nb: '~'\nc: \" x\\n\"\nd: 'it''s'"), {"a": "", "b": "~", "c": " x\n", "d": "it's"})

    def test_null(self):
        """Each spelling of null is stored as ``null``."""
        self.assertEqual(read("a: ~\nb: Null\nc: NULL\nd: null"), dict.fromkeys("abcd", "null"))
        self.assertEqual(read("a:\n- ~\n-\n- k:\n- 'null'\n- ''"), {"a": '[null, null, {"k": null}, "null", ""]'})

    def test_types_within_lists(self):
        """JSON's numbers and words keep their types, and numbers also their spelling."""
        found = read("a: [1.10, -2e3, true, false, '1', no, 01, +1, 1., 12:30, 2026-01-02]")["a"]
        expected = '[1.10, -2e3, true, false, "1", "no", "01", 1, 1.0, "12:30", "2026-01-02"]'
        self.assertEqual(found, expected)

    def test_numbers(self):
        """Within a list or map, YAML's numbers get JSON's spelling. A key's whole value stays as written."""
        found = read("a: [.25, -.5, 5., +3, 0x1F, +1.e2, '.25', 007, 1_000, ., +, 0x, 1.2.3]\nb: {.5: .5}\nc: .25")
        items = '[0.25, -0.5, 5.0, 3, 31, 1.0e2, ".25", "007", "1_000", ".", "+", "0x", "1.2.3"]'
        self.assertEqual(found, {"a": items, "b": '{".5": 0.5}', "c": ".25"})

    def test_infinite_numbers(self):
        """JSON has none, so they are refused within a list or map, unless they have quotes."""
        for value in ("[.inf]", "{b: -.Inf}", "[[.nan]]"):
            self.assertIn("a number that JSON lacks", str(self.assertRaises(Failure, read, f"a: {value}")))
        self.assertEqual(read("a: ['.inf']\nb: .inf"), {"a": '[".inf"]', "b": ".inf"})

    def test_booleans(self):
        """Within a list or map, each boolean of YAML 1.2 is one. A name, or a key's whole value, stays as written."""
        found = read("a: &a False\nb: {True: *a}\nc: [True, TRUE, FALSE, 'False', fAlse, Off, NO]")
        items = '[true, true, false, "False", "fAlse", "Off", "NO"]'
        self.assertEqual(found, {"a": "False", "b": '{"True": false}', "c": items})

    def test_maps(self):
        """A map keeps its order, and each name is a text."""
        found = read("a/b:\n  z: {}\n  404: []\n  on: [{x: 1}]\nno: 1")
        self.assertEqual(found, {"a/b": '{"z": {}, "404": [], "on": [{"x": 1}]}', "no": "1"})

    def test_several_lines(self):
        """A block keeps its lines and its tabs."""
        found = read("a: |\n  x\n  \ty\nb: >-\n  x\n  y\nc:\n- |\n  1\n")
        self.assertEqual(found, {"a": "x\n\ty\n", "b": "x y", "c": '["1\\n"]'})

    def test_special_characters(self):
        """Joiners, no-break spaces and soft hyphens stay."""
        text = "\U0001f469\u200d\U0001f4bb,\u00a0x\u00ady"
        self.assertEqual(read(f"a: {text}\nb: ['{text}']"), {"a": text, "b": f'["{text}"]'})

    def test_encodings(self):
        """A byte order mark and the line ends make no difference."""
        for text in ("a: |\n  ä\n  😀\n", '{\n\t"a":\t"ä\\n\\ud83d\\ude00\\n"\n}\n'):
            for encoding in ("utf-8", "utf-8-sig"):
                for end in ("\n", "\r\n", "\r"):
                    self.assertEqual(read(text.replace("\n", end).encode(encoding)), {"a": "ä\n😀\n"})

    def test_json(self):
        """JSON is read also if it is not valid YAML."""
        document = {"n" * 2000: [1, None, {"<<": {"k": "\x7f\x85 \u2028"}}, '"[\\', "1"], "e": {}}
        for options in ({}, {"ensure_ascii": False}, {"indent": "\t"}, {"separators": (",", "\n:")}):
            found = read(json.dumps(document, **options))
            self.assertEqual({name: json.loads(value) for name, value in found.items()}, document)
        self.assertEqual(read('{"a":1.10,"b":[' + "9" * 5000 + "]}"), {"a": "1.10", "b": f"[{'9' * 5000}]"})

    def test_json_with_comments(self):
        """Comments and trailing commas change no value, wherever they are and whatever the file's name."""
        for start in ("", "// Note: it's \"{\n", "/* a: 1\n*/ // b\n\n"):
            text = start + '{ // c\n"a": 1/* "d */, "b": [2, /* e, */ ], /**/ "c": {"k": 3,}, // f\n} // g'
            for name in ("<stdin>", "f.json"):
                self.assertEqual(read(text, name), {"a": "1", "b": "[2]", "c": '{"k": 3}'})
        self.assertEqual(read("// all gone\n{}"), {})

    def test_comment_within_text(self):
        """The same characters stay within a text of JSON, and anywhere in YAML."""
        document = {"//": "http://host/*/x/*", "a": '\\", ] // */', "b": "\\", "c": "/* ,} */"}
        self.assertEqual(read(json.dumps(document)), document)
        self.assertEqual(read("/*: x // y\n//b: {k: /*z*/}"), {"/*": "x // y", "//b": '{"k": "/*z*/"}'})

    def test_empty_map(self):
        """An empty map has no values."""
        self.assertEqual(read("# all gone\n{}\n"), {})
        self.assertEqual(read("{}", "f.json"), {})

    def test_usual_names(self):
        """A map is not taken for an export, a configuration or accounts only because of a name."""
        for name in ("key", "flags", "count", "header", "users", "roles", "raft"):
            self.assertEqual(read(f'{{"{name}": "x", "b": 1}}'), {name: "x", "b": "1"})
            self.assertEqual(read(f"{name}: x"), {name: "x"})


class MistakeTests(FileTestCase):
    def test_yaml(self):
        """An error has the cause and the line."""
        for text, line, cause in (
            ("", 1, "is empty"),
            ("# a: 1\n\n", 1, "is empty"),
            ("---\n", 1, "is empty"),
            ("\n- a", 2, "expected a map"),
            ("A=1\nB=2", 1, "expected a map"),
            ("a: ä😀\nb: 2\n'a': 3", 3, "repeated name"),
            ("a:\n  b: 1\n  b: 2", 3, "repeated name"),
            ("a: 1\nb:\nc: 2", 2, "without a value"),
            ("a: 1\nb: #fff", 2, "without a value"),
            ("a: 1\n'': 2", 2, "empty name"),
            ("a: 1\nb: !!str 2", 2, "a tag"),
            ("a:\n- !include x", 2, "a tag"),
            ("a: 1\n---\nb: 2", 2, "second document"),
            ("a: 'x\n<<<<<<< HEAD\ny\n=======\nz\n>>>>>>> main\n'", 2, "conflict marker"),
            ("a: 1\nb: {{ x }}", 2, "as a name"),
            ("a:\n\tb: 1", 2, "instead of a tab"),
            ("a:\n  b:\n  \u00a0\u00a0c: 1", 3, "no-break space"),
            ("a: 1\nb:\u00a02\nc: 3", 2, "no-break space"),
            ("a: 1\n\u200bb: 1", 2, "invisible character"),
            ("a: 1\nb: x: y", 2, "invalid YAML"),
            ("a: 1\nb: 'x\n", 3, "invalid YAML.* from line 2"),
            ("a: 1\nb: \x1b[0m", 2, "control character"),
            ("a: 1\nb: 'x\x85y'", 2, "control character"),
            ('a: 1\nb: "\\ud83d"', 2, "escape"),
            ('a: 1\nb: "\\UFFFFFFFF"', r"\d", "escape"),
        ):
            self.assert_refused(text, line, cause)

    def test_json(self):
        """Malformed JSON is refused, although YAML would find a meaning in it."""
        for text, line, cause in (
            ('{"a": 1,\n"a": 2}', 2, "repeated name"),
            ('{\n"a": 1 # seconds\n}', 2, "invalid JSON"),
            ('/*\n*/ {"a": 1,\n"a": 2}', 3, "repeated name"),
            ('{"a": 1}\n/* "b": 2}', 2, "a comment without its end"),
            ('{"a":\n1/**/2}', 2, "invalid JSON"),
            ('{"a": [1\n2]}', 2, "invalid JSON"),
            ('{"a": [ /**/\n,]}', 2, "invalid JSON"),
            ('{"a": {\n,}}', 2, "invalid JSON"),
            ('{"a":\n[1,,]}', 2, "invalid JSON"),
            ('{\n"a": ,}', 2, "invalid JSON"),
            ('{"flags": [1,\n2', 2, "invalid JSON"),
            ('{\n"a": "\\ud83d"}', 2, "surrogate"),
        ):
            self.assert_refused(text, line, cause)
        self.assert_refused("\n{'a': None}", 2, "invalid JSON", "f.json")

    def test_depth(self):
        """Lists can be nested up to a limit."""
        for start in ('{"a": ', "{a: "):
            inner = "[" * (MAX_DEPTH - 1) + "]" * (MAX_DEPTH - 1)
            self.assertEqual(read(f"{start}{inner}}}"), {"a": inner})
            for depth in (MAX_DEPTH, 100_000):
                self.assert_refused(start + "[" * depth + "]" * depth + "}", 1, "(levels|nesting depth)")
        self.assert_refused("a: " + "{k: " * 100 + "}" * 100, 1, "levels")

    def test_dumps(self):
        """An export is refused, also a failed one or one of a single key, which are valid maps."""
        for text in (
            '{"key":"a","value":"1","create_revision":1}\n',
            '{"key":"\\\\xfd","key_base64":"/Q==","value":"1"}\n',
            '{\n  "key": "a",\n  "value_base64": "/Q=="\n}\n' * 2,
            '{"header":{"cluster_id":1},"kvs":[]}',
            INCOMPLETE_MARK.decode(),
            '[{"key": "a", "flags": 0, "value": "MQ=="}]',
        ):
            for encoding in ("utf-8", "utf-8-sig"):
                self.assertIn("raftkv import", self.assertRaises(Failure, read, text.encode(encoding)).message)


class AliasTests(FileTestCase):
    def test_aliases(self):
        """An alias repeats the last anchor of its name."""
        found = read("a: &x 01\nb: *x\nc: &y [*x, &x 2]\nd: {k: *y}\ne: *x")
        self.assertEqual(found, {"a": "01", "b": "01", "c": '["01", 2]', "d": '{"k": ["01", 2]}', "e": "2"})

    def test_merge(self):
        """A map's own names override merged ones, and the first merged map overrides the next."""
        text = "a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {x: 3, <<: [*a, *b]}\nd: {'<<': *a}"
        self.assertEqual({name: json.loads(value) for name, value in read(text).items()}, yaml.safe_load(text))

    def test_merge_at_the_top(self):
        """Merged names become keys."""
        self.assertEqual(read("<<: {x: 1, y: NO}\nx: 2"), {"x": "2", "y": "NO"})

    def test_mistakes(self):
        """An error has the cause and the line."""
        for text, line, cause in (
            ("a: 1\nb: *x", 2, "without an earlier anchor"),
            ("a: &x\n- *x", 2, "cycle"),
            ("a: &x\n  <<: *x", 2, "cycle"),
            ("a: &x 1\nb: {<<: *x}", 2, "after <<"),
            ("a: &x {}\n<<: *x\n<<: *x", 3, "repeated name"),
            ("a0: &a0 []\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(2000)), MAX_DEPTH, "levels"),
        ):
            self.assert_refused(text, line, cause)

    def test_explosions(self):
        """Aliases that multiply are refused when they reach the size of the largest transaction."""
        for first, form in (("[]", "[{}]"), ("''", "[{}]"), ("{k: 1}", "{{<<: [{}]}}"), ("x" * 9000, "[{}]")):
            lines = [f"a{n + 1}: &a{n + 1} " + form.format(", ".join([f"*a{n}"] * 9)) for n in range(20)]
            tracemalloc.start()
            try:
                self.assert_refused("\n".join([f"a0: &a0 {first}", *lines]), r"\d", "beyond 6 MiB")
                self.assertLess(tracemalloc.get_traced_memory()[1], 2 * MAX_ALIAS_BYTES)
            finally:
                tracemalloc.stop()

    def test_cost(self):
        """A repeated value is converted once, also a merged one."""
        quoted = []
        self.patch(apply_file, "_quoted", lambda text: quoted.append(text) or json.dumps(text))
        for use in ("*a", "{<<: *a}", "{<<: [*a]}", "{<<: *list}"):
            quoted.clear()
            read(f"a: &a {{k: [item]}}\nlist: &list [*a]\nb: [{', '.join([use] * 100)}]")
            self.assertLess(quoted.count("item"), 5, use)

    def test_limit(self):
        """All aliases together can be as large as the highest limit of a transaction."""
        (setting,) = (each for each in SETTINGS if each.key == "limits.maxTransactionBytes")
        self.assertEqual(MAX_ALIAS_BYTES, setting.kind.high)
        text = f"a: &a {'ä' * 2047}\n" + "".join(f"k{n}: *a\n" for n in range(MAX_ALIAS_BYTES // 4096))
        self.assertEqual(len(read(text)), 1537)
        self.assert_refused(text + "last: *a", 1538, "beyond 6 MiB")


class WithoutLibyaml:
    def setUp(self):
        self.patch(apply_file, "_LOADER", yaml.SafeLoader)


class PythonValueTests(WithoutLibyaml, ValueTests):
    """The same with a PyYAML that was built without libyaml."""


@marks.long
class PythonMistakeTests(WithoutLibyaml, MistakeTests):
    """The same with a PyYAML that was built without libyaml."""
