"""Tests of the output of commands."""

import io
import json
import sys

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.printing import json_line, print_table


class JsonTests(SynchronousTestCase):
    def test_control_characters(self) -> None:
        """JSON has the same values, but no character that a terminal would act on. Other text stays readable."""
        document = {"key": "é\x1b\x7f\x9b\u202e\U000e0001\udc80😀"}
        line = json_line(document)
        self.assertEqual(line.decode(), '{"key":"é\\u001b\\u007f\\u009b\\u202e\\udb40\\udc01\\udc80😀"}\n')
        self.assertEqual(json.loads(line), document)


class TableTests(SynchronousTestCase):
    def test_one_flush(self) -> None:
        """A table is written at once, and not row by row."""
        output, flushed = io.StringIO(), []
        output.flush = lambda: flushed.append(output.getvalue())
        self.patch(sys, "stdout", output)
        print_table(["id", "name"], [[1, "a"], [100, None]], right=["id"])
        self.assertEqual(flushed, [" id  name\n  1  a\n100  -\n"])
