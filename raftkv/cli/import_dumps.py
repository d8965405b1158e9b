"""Reads the input of ``raftkv import``: recognises its format, and checks all of it before a key is changed.

The input may have any size; only one line or record is in memory at a time.
"""

import base64
import codecs
import io
import re
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import IO, Any, Final

import msgspec

from raftkv.cli.json_reader import JsonReader, MalformedJson
from raftkv.cli.printing import counted, json_line
from raftkv.client.recipes.bulk_program import parts_of_lines
from raftkv.common.file_kinds import BEGINNING_BYTES, MAX_TEXT_BYTES, TOO_LARGE, other_kind, pieces_of
from raftkv.errors import BadRequest

#: The last line of an export that failed, if it has no unfinished one. It is not a record, so every release refuses it.
INCOMPLETE_MARK: Final = b'{"incomplete_export":true}\n'

_SPOOL_BYTES: Final = 16 * 1024 * 1024  # of a pipe's input that are kept in memory, instead of a temporary file
_EXPECTED: Final = "expected the output of raftkv export, etcdctl get -w json or consul kv export"
_ETCD_FIELDS: Final = frozenset({"header", "kvs", "count", "more"})
# A list, an indented map, or a map that begins with any field of etcdctl's.
_DOCUMENT_START: Final = re.compile(rb'\s*(\[|\{[ \t]*\r?\n|\{\s*("(count|more)"[^,]*,\s*)*"(header|kvs)")')
# The first of the records that jq prints without -c, also with sorted fields.
_INDENTED_RECORD: Final = re.compile(rb'\s*\{[ \t]*\r?\n\s*"(key|value|create_revision)(_base64)?"\s*:')
_NOT_UTF8: Final = "the input is not UTF-8; save the file in UTF-8"
_PAGE: Final = "a page of the HTTP API; use raftkv export"
_USE_APPLY: Final = "use 'raftkv apply FILE PREFIX'"
# Up to the first name, since a .env file can also begin with comments.
_YAML_MAP: Final = re.compile(rb"""(\s*(#.*|---\s*?)\n)*+\s*["']?[\w./\x80-\xff-]+["']?:(\s|$)""")
_OTHER_FORMATS: Final = (  # recognised by the first line, if the input is malformed
    (rb'\s*\{.*"flags"\s*:', "records of consul kv export, whose values are base64; import its output unchanged"),
    (rb'\s*\{.*"kvs"\s*:', _PAGE),
    (rb'\s*\{(?!.*"key(_base64)?"\s*:).*\}\s*$', f"a plain JSON map; {_USE_APPLY}"),
    (_YAML_MAP.pattern, f"a YAML map; {_USE_APPLY}"),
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
        self._is_document = self._is_indented = False

    def check(self, progress: Progress, *, allow_empty: bool, allow_partial: bool) -> None:
        """Read the whole input, and translate a format of another program.

        :param allow_empty: accept an empty input, and a dump of etcdctl in which no key has a value.
        :param allow_partial: accept one page of etcdctl.
        :raises BadRequest: it is malformed or incomplete.
        """
        beginning = self._file.read(BEGINNING_BYTES)
        if found := other_kind(beginning, "dump"):
            raise BadRequest(found)
        if 0 < beginning.count(0, 0, 4) < 4:  # as in UTF-16, whose lines would only be called malformed
            raise BadRequest(_NOT_UTF8)
        beginning = beginning.removeprefix(codecs.BOM_UTF8)
        if not (allow_empty or beginning.strip()):
            raise BadRequest("the input is empty, as after a failed command; if that is expected, use --allow-empty")
        if _INDENTED_RECORD.match(beginning):
            self._is_document = self._is_indented = True
            self._check_lines(self.lines(progress), may_be_encoded=True, first_line=next(self.lines(progress)))
        elif _DOCUMENT_START.match(beginning):
            self._is_document = True
            may_have_kvs = b'"kvs"' in beginning
            document = self._document(progress, may_have_kvs=may_have_kvs)
            try:
                self._check_lines(map(_line_of, document.records()), may_be_encoded=False)
            except BadRequest:
                # An error of the whole document, such as another format, explains more than that of a record.
                document = self._document(progress, may_have_kvs=may_have_kvs)
                deque(document.records(), maxlen=0)
                document.verify(allow_empty=allow_empty, allow_partial=allow_partial)
                raise
            self.warnings += document.verify(allow_empty=allow_empty, allow_partial=allow_partial)
        else:
            yaml_map = _YAML_MAP.match(beginning)
            first_line = yaml_map[0] if yaml_map else beginning.lstrip().partition(b"\n")[0]
            self._check_lines(self.lines(progress), may_be_encoded=True, first_line=first_line)

    def lines(self, progress: Progress) -> Iterator[bytes]:
        """Yield the lines from the beginning."""
        if self._is_document:
            yield from map(_line_of, self._document(progress).records(is_indented=self._is_indented))
            return
        begun = bytearray()
        for piece in self._pieces(progress):
            complete, newline, rest = piece.rpartition(b"\n")
            if newline:
                yield from io.BytesIO(begun + complete + newline)
                begun.clear()
            begun += rest
            if len(begun) > MAX_TEXT_BYTES:
                raise BadRequest(f"a line {TOO_LARGE}")
        if begun:
            yield bytes(begun)

    def _pieces(self, progress: Progress) -> Iterator[bytes]:
        """Yield the input from the beginning."""
        size_bytes = self._file.seek(0, io.SEEK_END)
        self._file.seek(self._start)
        for piece in iter(partial(self._file.read, BEGINNING_BYTES), b""):
            yield piece
            progress(self._file.tell(), size_bytes)

    def _document(self, progress: Progress, *, may_have_kvs: bool = False) -> _Document:
        return _Document(JsonReader(_decoded(self._pieces(progress))), may_have_kvs=may_have_kvs)

    def _check_lines(self, lines: Iterable[bytes], *, may_be_encoded: bool, first_line: bytes = b"") -> None:
        keys_are_encoded = values_are_encoded = may_be_encoded
        has_values = False
        try:
            for part in parts_of_lines(self._observed(lines), without_expiry=True):
                has_values = has_values or any(value for _, value in part)
                keys_are_encoded = keys_are_encoded and all(_is_base64_of_text(key) for key, _ in part)
                values_are_encoded = values_are_encoded and all(_is_base64_of_text(value) for _, value in part)
        except BadRequest as error:
            for pattern, name in _OTHER_FORMATS if re.match(r"line 1\b", str(error)) else ():
                if re.match(pattern, first_line):
                    raise BadRequest(f"the input looks like {name}") from None
            if self._is_document:
                raise BadRequest(re.sub(r"^line (?=\d+:)", "record ", str(error))) from None
            raise
        if has_values and keys_are_encoded:
            self.warnings.append("all keys look like base64, as in records of etcdctl's JSON, and stay encoded")
        elif has_values and values_are_encoded:
            self.warnings.append("all values look like base64, as in records of consul kv export, and stay encoded")

    def _observed(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        for number, line in enumerate(lines, 1):
            if line.rstrip().endswith(INCOMPLETE_MARK.rstrip()):
                raise BadRequest("the input is incomplete: the export that wrote it has failed")
            if line.startswith(b"{") and not line.endswith(b"\n") and not line.rstrip().endswith(b"}"):
                raise BadRequest(f"the input is incomplete: it ends within line {number}, as after a failed export")
            yield line
            self.leased += has_lease(line)


class _Document:
    """One pass over the single JSON document that etcdctl or Consul writes.

    :param may_have_kvs: whether a map with unknown fields is probably a page of the HTTP API.
    """

    def __init__(self, reader: JsonReader, *, may_have_kvs: bool) -> None:
        self._reader = reader
        self._may_have_kvs = may_have_kvs
        self._has_values = self._is_partial = False
        self._records = self._stated_count = self._flagged = 0

    def records(self, *, is_indented: bool = False) -> Iterator[Any]:
        """Yield the records with the fields of an export.

        :param is_indented: whether the input has the records of an export instead, each on several lines.
        :raises BadRequest: the document is malformed, or of another format.
        """
        try:
            if is_indented:
                yield from (self._reader.value() for _ in iter(self._reader.peek, ""))
            else:
                yield from self._of_consul() if self._reader.peek() == "[" else self._of_etcd()
            self._reader.end()
        except MalformedJson as error:
            raise BadRequest(f"{error}; {_EXPECTED}, whole") from None
        except ValueError, LookupError, TypeError, AttributeError, OverflowError:
            raise BadRequest(f"the input has JSON records of another format; {_EXPECTED}") from None

    def verify(self, *, allow_empty: bool, allow_partial: bool) -> list[str]:
        """Return the warnings, after all records were read.

        :raises BadRequest: an option of etcdctl has left out the keys or the values.
        """
        if self._stated_count and not self._records:
            raise BadRequest("the input has no keys but their number, as from etcdctl get --count-only")
        if self._records and not allow_empty and not self._has_values:
            raise BadRequest(
                "no key in the input has a value, as from etcdctl get --keys-only; "
                "if the values really are empty, use --allow-empty"
            )
        if self._is_partial and not allow_partial:
            raise BadRequest(
                f"the input has only {self._records:,} of {self._stated_count:,} keys, as from etcdctl get --limit; "
                "to import that part, use --partial"
            )
        return [f"{counted(self._flagged, 'key')} had Consul's flags, which are not imported"] if self._flagged else []

    def _of_etcd(self) -> Iterator[dict[str, Any]]:
        fields: dict[str, Any] = {}
        for name in self._reader.fields():
            if name not in _ETCD_FIELDS:
                fields.pop("header", None)
                break
            if name != "kvs" or self._reader.peek() != "[":
                fields[name] = self._reader.value()
                continue
            self._may_have_kvs = True
            for each in self._reader.items():
                value = each.get("value", "")
                self._records += 1
                self._has_values = self._has_values or bool(value)
                yield {"key_base64": each["key"], "value_base64": value, "lease": each.get("lease", 0)}
        if "header" not in fields:
            plain_map = f"the input is a plain JSON map; {_EXPECTED}. For a map, {_USE_APPLY}"
            raise BadRequest(f"the input looks like {_PAGE}" if self._may_have_kvs else plain_map)
        if fields.get("kvs"):
            raise TypeError("kvs is not a list")
        self._stated_count, self._is_partial = int(fields.get("count", 0)), bool(fields.get("more"))

    def _of_consul(self) -> Iterator[dict[str, Any]]:
        for each in self._reader.items():
            # Only the field "flags" distinguishes it from a list whose values are not encoded.
            self._flagged += bool(each["flags"])
            yield {"key": each["key"], "value_base64": each["value"] or ""}


@contextmanager
def opened_dump(file: IO[bytes]) -> Iterator[Dump]:
    """Yield the dump in a file. That of a pipe is copied, since it is read twice."""
    with ExitStack() as stack:
        if not file.seekable():
            copy = stack.enter_context(tempfile.SpooledTemporaryFile(_SPOOL_BYTES))
            for piece in pieces_of(file):  # writelines() of older Pythons would keep all in memory
                copy.write(piece)
            copy.seek(0)
            file = copy
        yield Dump(file)


def has_lease(line: bytes) -> bool:
    """Return whether the key in a line of a dump had a lease. Quotation marks within a key or value are escaped."""
    return re.search(rb'"lease"\s*:\s*"?-?[1-9]', line) is not None


def _line_of(record: Any) -> bytes:
    """Encode a record. msgspec is much faster, but writes NaN as null, and refuses lone surrogates."""
    if type(record) is dict and all(type(value) in (str, int) for value in record.values()):
        with suppress(UnicodeEncodeError):
            return msgspec.json.encode(record) + b"\n"
    return json_line(record)


def _decoded(pieces: Iterable[bytes]) -> Iterator[str]:
    try:
        yield from codecs.iterdecode(pieces, "utf-8-sig")
    except UnicodeDecodeError:
        raise BadRequest(_NOT_UTF8) from None


def _is_base64_of_text(data: bytes) -> bool:
    try:
        return "".join(base64.b64decode(data, validate=True).decode().split()).isprintable()
    except ValueError:
        return False
