"""Reads the input of ``raftkv import``: recognises its format, and checks all of it before a key is changed."""

from __future__ import annotations

import base64
import codecs
import io
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import IO, Any, Final

import orjson

from raftkv.cli.printing import counted, json_line
from raftkv.client.programs.bulk_program import parts_of_lines
from raftkv.errors import BadRequest
from raftkv.file_kinds import BEGINNING_BYTES, MAX_TEXT_BYTES, TOO_LARGE, other_kind

#: The last line of an export that failed. It is not a record, so every release refuses it.
INCOMPLETE_MARK: Final = b'{"incomplete_export":true}\n'

_SPOOL_BYTES: Final = 16 * 1024 * 1024  # of a pipe's input that are kept in memory, instead of a temporary file
_EXPECTED: Final = "expected the output of raftkv export, etcdctl get -w json or consul kv export"
_ETCD_FIELDS: Final = frozenset({"header", "kvs", "count", "more"})
# A list, an indented map, or a map that begins with any field of etcdctl's.
_DOCUMENT_START: Final = re.compile(rb'\s*(\[|\{[ \t]*\r?\n|\{\s*("(count|more)"[^,]*,\s*)*"(header|kvs)")')
_PAGE: Final = "a page of the HTTP API; use raftkv export"
_OTHER_FORMATS: Final = (  # recognised by the first line, if the input is malformed
    (rb'\s*\{.*"flags"\s*:', "records of consul kv export, whose values are base64; import its output unchanged"),
    (rb'\s*\{.*"kvs"\s*:', _PAGE),
    (
        rb'\s*\{(?!.*"key(_base64)?"\s*:).*\}\s*$',
        'a plain JSON map; write a line {"key": …, "value": …} for each entry',
    ),
    (rb'\s*\{(?!.*"value(_base64)?"\s*:).*\}\s*$', "a list of keys without values"),
    (rb"\s*(#|(export +)?[\w.]+ *=)", f"a .env file; {_EXPECTED}"),
)

Progress = Callable[[int, int | None], None]


class Dump:
    """The keys to import, as lines of JSON.

    :ivar warnings: what the user may not expect of this input.
    :ivar leased: the number of keys that had a lease.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self.warnings: list[str] = []
        self._file = file
        self._start = file.tell()
        self.leased = 0

    def check(self, progress: Progress, *, allow_empty: bool) -> None:
        """Read the whole input, and translate a format of another program.

        :param allow_empty: accept a dump of etcdctl in which no key has a value.
        :raises BadRequest: it is malformed or incomplete.
        """
        beginning = self._beginning()
        if found := other_kind(beginning, "dump"):
            raise BadRequest(found)
        if beginning.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # PowerShell redirects output as UTF-16
            try:
                self._replace(self._file.read().decode("utf-16").encode())
            except UnicodeError as error:
                raise BadRequest(str(error)) from None
        beginning = self._beginning().removeprefix(codecs.BOM_UTF8)
        if not beginning.strip():
            self.warnings.append("the input is empty; check whether the command that wrote it has failed")
        if _DOCUMENT_START.match(beginning):
            self._replace(b"".join(map(json_line, self._translated(allow_empty))))
            self._check_lines(progress, may_be_encoded=False)
        else:
            self._check_lines(progress, may_be_encoded=True, first_line=beginning.lstrip().partition(b"\n")[0])

    def lines(self, progress: Progress) -> Iterator[bytes]:
        """Yield the lines from the beginning."""
        size_bytes = self._file.seek(0, io.SEEK_END)
        self._file.seek(self._start)
        while piece := self._file.read(64 * 1024):
            if len(rest := self._file.readline(MAX_TEXT_BYTES)) == MAX_TEXT_BYTES:
                raise BadRequest(f"a line {TOO_LARGE}")
            yield from io.BytesIO(piece + rest)
            progress(self._file.tell(), size_bytes)

    def _beginning(self) -> bytes:
        found = self._file.read(BEGINNING_BYTES)
        self._file.seek(self._start)
        return found

    def _replace(self, data: bytes) -> None:
        self._file, self._start = io.BytesIO(data), 0

    def _check_lines(self, progress: Progress, *, may_be_encoded: bool, first_line: bytes = b"") -> None:
        keys_are_encoded = values_are_encoded = may_be_encoded
        has_values = False
        try:
            for part in parts_of_lines(self._observed(self.lines(progress))):
                has_values = has_values or any(value for _, value in part)
                keys_are_encoded = keys_are_encoded and all(_is_base64_of_text(key) for key, _ in part)
                values_are_encoded = values_are_encoded and all(_is_base64_of_text(value) for _, value in part)
        except BadRequest as error:
            for pattern, name in _OTHER_FORMATS if re.match(r"line 1\b", str(error)) else ():
                if re.match(pattern, first_line):
                    raise BadRequest(f"the input looks like {name}") from None
            raise
        if has_values and keys_are_encoded:
            self.warnings.append("all keys look like base64, as in records of etcdctl's JSON, and stay encoded")
        elif has_values and values_are_encoded:
            self.warnings.append("all values look like base64, as in records of consul kv export, and stay encoded")

    def _observed(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        for line in lines:
            if line.rstrip().endswith(INCOMPLETE_MARK.rstrip()):
                raise BadRequest("the input is incomplete: the export that wrote it has failed")
            yield line
            self.leased += has_lease(line)

    def _translated(self, allow_empty: bool) -> list[dict[str, Any]]:
        """Return the records of the one document of etcdctl or Consul."""
        try:
            document = orjson.loads(self._file.read().removeprefix(codecs.BOM_UTF8))
        except orjson.JSONDecodeError as error:
            raise BadRequest(f"line {error.lineno}, column {error.colno}: {error.msg}; {_EXPECTED}, whole") from None
        try:
            if isinstance(document, list):
                return self._of_consul(document)
            if "header" in document and _ETCD_FIELDS.issuperset(document):
                return self._of_etcd(document, allow_empty)
        except (ValueError, LookupError, TypeError, AttributeError):
            raise BadRequest(f"the input has JSON records of another format; {_EXPECTED}") from None
        if "kvs" in document:
            raise BadRequest(f"the input looks like {_PAGE}")
        raise BadRequest(f"the input is a plain JSON map; {_EXPECTED}")

    def _of_etcd(self, document: dict[str, Any], allow_empty: bool) -> list[dict[str, Any]]:
        records, count = document.get("kvs") or (), int(document.get("count", 0))
        if count and not records:
            raise BadRequest("the input has no keys but their number, as from etcdctl get --count-only")
        if records and not allow_empty and not any(each.get("value") for each in records):
            raise BadRequest(
                "no key in the input has a value, as from etcdctl get --keys-only; "
                "if the values really are empty, use --allow-empty"
            )
        if document.get("more"):
            self.warnings.append(f"the input has only {len(records):,} of {count:,} keys, as from etcdctl get --limit")
        return [
            {
                "key_base64": each["key"],
                "value_base64": each.get("value", ""),
                "lease": each.get("lease", 0),
            }
            for each in records
        ]

    def _of_consul(self, records: list[Any]) -> list[dict[str, Any]]:
        # Only the field "flags" distinguishes it from a list whose values are not encoded.
        if flagged := sum(bool(each["flags"]) for each in records):
            self.warnings.append(f"{counted(flagged, 'key')} had Consul's flags, which are not imported")
        return [{"key": each["key"], "value_base64": each["value"] or ""} for each in records]


@contextmanager
def opened_dump(file: IO[bytes]) -> Iterator[Dump]:
    """Yield the dump in a file. That of a pipe is copied, since it is read twice."""
    with ExitStack() as stack:
        if not file.seekable():
            copy = stack.enter_context(tempfile.SpooledTemporaryFile(_SPOOL_BYTES))
            shutil.copyfileobj(file, copy)
            copy.seek(0)
            file = copy
        yield Dump(file)


def has_lease(line: bytes) -> bool:
    """Return whether the key in a line of a dump had a lease. Quotation marks within a key or value are escaped."""
    return re.search(rb'[{,]\s*"lease"\s*:\s*"?-?[1-9]', line) is not None


def _is_base64_of_text(data: bytes) -> bool:
    try:
        return "".join(base64.b64decode(data, validate=True).decode().split()).isprintable()
    except ValueError:
        return False
