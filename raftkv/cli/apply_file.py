"""Reads the file of ``raftkv apply``: a map of names to values, in YAML or JSON.

It works on PyYAML's events, since the library's loaders turn ``NO`` into a boolean and ``1.10`` into ``1.1``. An error
names a place and quotes nothing, since a wrong file may contain a secret.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

import yaml

from raftkv.cli.failures import Failure
from raftkv.cli.printing import one_line
from raftkv.client.recipes.number_text import json_number
from raftkv.common.file_kinds import NotUtf8, decode_text, other_kind

MAX_ALIAS_BYTES: Final = 6 * 1024 * 1024  #: for all aliases together: the highest ``limits.maxTransactionBytes``
MAX_DEPTH: Final = 64  #: of lists and maps

_LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # the first is faster, and takes tabs between words
_NULLS: Final = ("", "~", "null", "Null", "NULL")
_BOOLEANS: Final = ("true", "True", "TRUE", "false", "False", "FALSE")  # of both YAML 1.1 and 1.2
_NOT_FINITE: Final = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_JSON_TOKEN: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|[\[\]{}]|[^\s,:\[\]{}]+')
_COMMENT: Final = r"//[^\n]*+|/\*(?>.*?\*/)"
_JSON_START: Final = re.compile(rf'\s*\{{\s*["/]|(?:\s*+(?:{_COMMENT}))++\s*\{{', re.DOTALL)
_TEXT: Final = r'"(?:[^"\\]++|\\.)*+"?'  # also without its end, or the search would take quadratic time
#: Each finds what is ignored in JSON, or else in its group what is skipped during the search.
_JSON_EXTRAS: Final = (rf"{_COMMENT}|({_TEXT}|/\*.*)", rf",(?=\s*+[\]}}])|({_TEXT}|[\[{{]\s*+,)")
_CONFLICT_MARKER: Final = re.compile(r"^(<{7}|>{7})( |$)", re.MULTILINE)
#: YAML forbids these characters, or silently takes them for the end of a line.
_UNSAFE: Final = re.compile("[\0-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\ufffe\uffff]")
#: In a name, this is probably a part of the indentation that was copied from a web page.
_INVISIBLE_EDGE: Final = re.compile("^[\\s\u200b\ufeff]|[\\s\u200b\ufeff]$")
_quoted: Final = json.JSONEncoder(ensure_ascii=False).encode


class _Mistake(Exception):
    """Its arguments are a position in the text, and the cause."""


@dataclass(slots=True)
class _Value:
    """A scalar, list or map. Aliases share it, so nothing is expanded before its size is known.

    :ivar size_bytes: of its JSON, with all that ``<<`` names.
    :ivar is_plain: whether it is a scalar without quotes.
    :ivar depth: the levels of lists and maps in it.
    :ivar shared_json: its JSON if aliases repeat it, so that they cost only a copy.
    """

    content: str | list[_Value] | dict[str, _Value]
    position: int
    size_bytes: int = 0
    is_plain: bool = False
    depth: int = 0
    shared_json: str = ""

    def stored(self) -> bytes:
        """Return it as the value of a key."""
        if not isinstance(self.content, str):
            return self.as_json().encode()
        if self.is_plain and not self.content:
            raise _Mistake(self.position, 'a name without a value; write "" for an empty text, or null')
        return b"null" if self.is_plain and self.content in _NULLS else self.content.encode()

    def as_item(self) -> str:
        """Return it as JSON within a list or map."""
        if self.is_plain and isinstance(self.content, str) and _NOT_FINITE.fullmatch(self.content):
            raise _Mistake(self.position, "a number that JSON lacks; write a finite one, or quote it for a text")
        return self.as_json()

    def as_json(self) -> str:
        """Return it as JSON. Another spacing or order would make the next apply rewrite unchanged keys."""
        if self.shared_json:
            return self.shared_json
        if isinstance(self.content, list):
            return "[" + ", ".join(item.as_item() for item in self.content) + "]"
        if isinstance(self.content, dict):
            return "{" + ", ".join(f"{_quoted(name)}: {item.as_item()}" for name, item in self.content.items()) + "}"
        if self.is_plain and self.content in _NULLS:
            return "null"
        if self.is_plain and self.content in _BOOLEANS:
            return self.content.lower()
        return (self.is_plain and json_number(self.content)) or _quoted(self.content)


def values_in(data: bytes, file_name: str) -> dict[str, bytes]:
    """Return the value to store for each name in a file.

    :raises Failure: it cannot be applied.
    """
    if kind := other_kind(data, "map"):
        raise Failure(f"{one_line(file_name)}: {kind}", "bad_request")
    try:
        text = decode_text(data).replace("\r\n", "\n").replace("\r", "\n").lstrip("\ufeff")
        if marker := _CONFLICT_MARKER.search(text):
            raise _Mistake(marker.start(), "a conflict marker of git; finish the merge")
        # JSON has its own parser: YAML would take a comment or a missing comma for a part of a value.
        is_json = _JSON_START.match(text) or (file_name.lower().endswith(".json") and text.strip())
        return _Reader(_json_events(text) if is_json else _yaml_events(text)).values()
    except NotUtf8 as error:
        raise Failure(f"{one_line(file_name)}: {error.strerror}", "bad_request") from None
    except _Mistake as mistake:
        position, cause = mistake.args
        line, column = text.count("\n", 0, position) + 1, position - text.rfind("\n", 0, position)
        raise Failure(f"{one_line(file_name)}, line {line}, column {column}: {cause}", "bad_request") from None


def _yaml_events(text: str) -> Iterator[Any]:
    """Yield the events of scalars, aliases, lists and maps."""
    if found := _UNSAFE.search(text):
        escape = f"\\u{ord(found[0]):04x}"
        raise _Mistake(found.start(), f"a control character; remove it, or write {escape} within double quotes")
    documents = position = 0
    try:
        events: Iterator[Any] = yaml.parse(text, _LOADER)
        for event in events:
            position = event.start_mark.index
            if (documents := documents + isinstance(event, yaml.DocumentStartEvent)) > 1:
                raise _Mistake(position, "a second document; expected one")
            if isinstance(event, yaml.NodeEvent | yaml.CollectionEndEvent):
                yield event
    except yaml.MarkedYAMLError as error:
        if found := re.search(r"(?m)^[ -]*[\w./-]+:\xa0", text):  # the parser fails only in a later line
            raise _Mistake(found.end() - 1, "a no-break space after a colon; expected an ordinary space") from None
        position, start = getattr(error.problem_mark, "index", position), error.context_mark
        context = f" {error.context} from line {start.line + 1}" if start else ""
        advice = "check the indentation, and quote a value that has special characters"
        advice = "use spaces instead of a tab" if text[position : position + 1] == "\t" else advice
        raise _Mistake(position, f"invalid YAML: {error.problem}{context}; {advice}") from None
    except ValueError, OverflowError:  # without libyaml, the number of an escape reaches chr() unchecked
        raise _Mistake(position, "the next value has an escape beyond Unicode") from None


def _json_events(text: str) -> Iterator[Any]:
    """Yield the same events for JSON. PyYAML would refuse surrogate pairs, long names and some characters."""
    for pattern in _JSON_EXTRAS:  # comments and then trailing commas become spaces, so that positions stay
        text = re.sub(pattern, lambda found: found[1] or " " * len(found[0]), text, flags=re.DOTALL)
    try:
        json.loads(text, parse_int=str)
    except json.JSONDecodeError as error:
        cause = "a comment without its end" if text.startswith("/*", error.pos) else error.msg
        raise _Mistake(error.pos, f"invalid JSON: {cause.removesuffix(' at')}") from None
    except RecursionError:
        raise _Mistake(0, f"more than {MAX_DEPTH} levels of lists and maps") from None
    for token in _JSON_TOKEN.finditer(text):
        word, mark = token[0], yaml.Mark("", token.start(), 0, 0, None, 0)
        if word in "[{":
            yield (yaml.SequenceStartEvent if word == "[" else yaml.MappingStartEvent)(None, None, True, mark)
        elif word in "]}":
            yield yaml.CollectionEndEvent(mark)
        else:
            value, style = (json.loads(word), '"') if word.startswith('"') else (word, None)
            yield yaml.ScalarEvent(None, None, (True, True), value, mark, style=style)


class _Reader:
    """Builds values from events. All methods raise :class:`_Mistake`."""

    def __init__(self, events: Iterator[Any]) -> None:
        self._events = events
        self._anchors: dict[str, _Value | None] = {}  # None until the end of the value
        self._alias_bytes = 0

    def values(self) -> dict[str, bytes]:
        """Read the whole file."""
        roots = list(self._items(0))
        if not roots or roots[0].content == "":
            raise _Mistake(0, "the file is empty; to delete all applied keys, write {}")
        if not isinstance(members := roots[0].content, dict):
            raise _Mistake(roots[0].position, "expected a map, with lines such as 'name: value'")
        if "" in members:
            raise _Mistake(members[""].position, "a value with an empty name")
        return {name: value.stored() for name, value in members.items()}

    def _items(self, level: int) -> Iterator[_Value]:
        """Yield the values up to the end of the current list or map, given the number of those around them."""
        for event in self._events:
            if isinstance(event, yaml.CollectionEndEvent):
                return
            value = self._alias(event) if isinstance(event, yaml.AliasEvent) else self._value(event, level)
            if level + value.depth > MAX_DEPTH:
                raise _Mistake(value.position, f"more than {MAX_DEPTH} levels of lists and maps")
            yield value

    def _alias(self, event: Any) -> _Value:
        position = event.start_mark.index
        if event.anchor not in self._anchors:
            raise _Mistake(position, "an alias without an earlier anchor; quote a text that begins with *")
        if (value := self._anchors[event.anchor]) is None:
            raise _Mistake(position, "an alias within its own anchor, which forms a cycle")
        self._alias_bytes += value.size_bytes
        if self._alias_bytes > MAX_ALIAS_BYTES:
            raise _Mistake(position, f"aliases expand beyond {MAX_ALIAS_BYTES >> 20} MiB, the largest transaction")
        value.shared_json = value.as_json()
        return replace(value, position=position)

    def _value(self, event: Any, level: int) -> _Value:
        position = event.start_mark.index
        if event.tag is not None:
            raise _Mistake(position, "a tag; remove it, or quote a text that begins with !")
        if event.anchor is not None:
            self._anchors[event.anchor] = None
        if isinstance(event, yaml.ScalarEvent):
            value = _Value(event.value, position, is_plain=not event.style)
            try:
                value.size_bytes = len(value.as_json().encode())
            except UnicodeEncodeError:
                raise _Mistake(position, "an escape for half of a surrogate pair, which is no character") from None
        else:
            items = list(self._items(level + 1)) if level < MAX_DEPTH else []  # too deep: the caller refuses it
            value = _Value(
                items if isinstance(event, yaml.SequenceStartEvent) else _members(items),
                position,
                size_bytes=sum(item.size_bytes + 2 for item in items) or 2,
                depth=1 + max((item.depth for item in items), default=0),
            )
        if event.anchor is not None and self._anchors[event.anchor] is None:  # a later anchor hides an earlier one
            self._anchors[event.anchor] = value
        return value


def _members(items: list[_Value]) -> dict[str, _Value]:
    """Return a map, given its names and values in turn. Its own names override those of ``<<``."""
    own: dict[str, _Value] = {}
    merged: dict[str, _Value] = {}
    has_merge = False
    for name, value in zip(items[::2], items[1::2], strict=True):
        if not isinstance(name.content, str):
            raise _Mistake(name.position, "a list or map as a name; quote a text that begins with [ or {")
        if name.is_plain and _INVISIBLE_EDGE.search(name.content):
            raise _Mistake(name.position, "an invisible character or a no-break space beside a name; remove it")
        is_merge = name.is_plain and name.content == "<<"
        if has_merge if is_merge else name.content in own:
            raise _Mistake(name.position, "a repeated name; expected each name once in its map")
        if not is_merge:
            own[name.content] = value
            continue
        has_merge = True
        for source in value.content if isinstance(value.content, list) else [value]:
            if not isinstance(source.content, dict):
                raise _Mistake(source.position, "expected a map, or a list of maps, after <<")
            for key, member in source.content.items():
                member.shared_json = member.as_json() if value.shared_json or source.shared_json else member.shared_json
                merged.setdefault(key, member)
    return merged | own
