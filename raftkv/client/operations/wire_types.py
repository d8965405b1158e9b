"""Records, pages and events as a node sends them. msgspec decodes and checks these types; here they become results.

A frozen dataclass needs four times as long for its ``__init__`` as a plain object for its assignments. So a record or
an event is filled as an object with the same slots, and then gets its class.
"""

import json
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, Final

import msgspec
from msgspec import Struct, ValidationError, field
from msgspec.json import Decoder

from raftkv.client.model import Event, Page
from raftkv.client.operations.json_codec import encode_json, parse_json
from raftkv.client.results import Record, UnexpectedAnswer
from raftkv.common.key_text import decode_key


class _OpenRecord:
    __slots__ = Record.__slots__


class _OpenEvent:
    __slots__ = Event.__slots__


class _Wire(Struct, forbid_unknown_fields=True, gc=False):
    """msgspec would skip an unknown field without checking its text and its depth; see :func:`decode`."""


class _Key(_Wire, kw_only=True):
    key: str
    key_base64: bytes | None = None
    mod_revision: int


class WireRecord(_Key, kw_only=True):
    """A record. Its value is missing if only keys were requested."""

    value: str | None = None
    value_base64: bytes | None = None
    create_revision: int
    version: int
    lease: int | None = None

    def to_record(self, staleness: float | None = None, with_value: bool = True) -> Record:
        """:raises UnexpectedAnswer: the value is missing."""
        record: Any = _OpenRecord()
        record.key = self.key if self.key_base64 is None else decode_key(self.key_base64)
        if not with_value:
            record.value = b""
        elif self.value_base64 is not None:
            record.value = self.value_base64
        elif self.value is not None:
            record.value = self.value.encode()  # cannot fail: msgspec refuses lone surrogates
        else:
            raise UnexpectedAnswer(200, f"the record of {self.key!r:.80} has no value")
        record.create_revision = self.create_revision
        record.mod_revision = self.mod_revision
        record.version = self.version
        record.lease = self.lease or 0
        record.staleness = staleness
        record.__class__ = Record
        return record  # type: ignore[no-any-return]  # it has that class now


class WirePage(_Wire):
    """A page of a range."""

    kvs: list[WireRecord]
    count: int
    revision: int
    next: str | None = field(default=None, name="continue")
    folders: tuple[str, ...] = ()
    folders_base64: list[bytes] | None = None

    def to_page(self, *, with_values: bool) -> Page:
        """:raises UnexpectedAnswer: a value is missing."""
        records = tuple([each.to_record(None, with_values) for each in self.kvs])
        folders = self.folders if self.folders_base64 is None else tuple(map(decode_key, self.folders_base64))
        return Page(records=records, folders=folders, count=self.count, next=self.next, revision=self.revision)


class _Records(_Wire):
    kvs: list[WireRecord | None]
    revision: int = 0


class _Put(_Wire, tag="put"):
    kv: WireRecord
    prev_kv: WireRecord | None = None


class _Delete(_Wire, tag="delete"):
    kv: _Key
    prev_kv: WireRecord | None = None


class _Poll(_Wire):
    events: list[_Put | _Delete]
    revision: int


RECORD: Final = Decoder(WireRecord)
RECORDS: Final = Decoder(_Records)
PAGE: Final = Decoder(WirePage)
EVENT: Final[Decoder[_Put | _Delete]] = Decoder(_Put | _Delete)
EVENTS: Final = Decoder(list[_Put | _Delete])
POLL: Final = Decoder(_Poll)


def decode[T](decoder: Decoder[T], source: bytes | Mapping[str, Any]) -> T:
    """Decode the JSON of a successful response, or a part that was parsed already.

    :raises UnexpectedAnswer: it is malformed.
    """
    found: T
    try:
        try:
            found = decoder.decode(source) if isinstance(source, bytes) else msgspec.convert(source, decoder.type)
        except ValidationError, RecursionError:
            # A later release may add fields. They are checked here, and ignored as the attributes of an object.
            parse_json(text := source if isinstance(source, bytes) else encode_json(source))
            found = msgspec.convert(json.loads(text, object_hook=SimpleNamespace), decoder.type, from_attributes=True)
    except (ValueError, RecursionError) as error:
        raise UnexpectedAnswer(200, f"{error}: {source!r:.200}") from None
    return found


def events_of(changes: list[_Put | _Delete], *, is_whole: bool) -> list[Event]:
    """Return the events of one message of a stream.

    :param is_whole: whether the last one ends its revision.
    """
    events: list[Event] = []
    following = None if is_whole or not changes else changes[-1].kv.mod_revision
    for change in reversed(changes):
        changed, previous = change.kv, change.prev_kv
        event: Any = _OpenEvent()
        if isinstance(changed, WireRecord):
            event.type, event.record = "put", changed.to_record()
        else:
            event.type, event.record = "delete", None
        event.key = changed.key if changed.key_base64 is None else decode_key(changed.key_base64)
        event.previous = None if previous is None else previous.to_record()
        event.is_last = changed.mod_revision != following
        event.revision = following = changed.mod_revision
        event.__class__ = Event
        events.append(event)
    return events[::-1]
