"""Turns a table of messages into protobuf classes, and into converters for the JSON of a gRPC gateway.

A received message is a protobuf object, which has defaults for absent fields. A message to send is a dictionary, which
is faster to create. The JSON functions of the protobuf library are not used: they take longer than a write to the log.
"""

import re
from binascii import a2b_base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import cache, cached_property, partial
from typing import Any, Final

from google.protobuf.message import DecodeError

MAX_DEPTH: Final = 100
"""How deep messages may be nested in JSON. The protobuf library has the same limit for the binary form."""

_FIELD: Final = re.compile(r"(\d+) (?:(\w+)\.)?(\w+) (\w+)(\[\])?")
_INTEGER: Final = re.compile(r"-?[0-9]{1,20}")
_FROM_URL_ALPHABET: Final = str.maketrans("-_", "+/", "\r\n")
_VARINT, _DELIMITED = 0, 2  # wire types
_FIXED_BYTES: Final = {1: 8, 5: 4}  # by wire type

_Convert = Callable[[Any], Any]


@dataclass(frozen=True, kw_only=True, slots=True)
class _Field:
    number: int
    name: str
    type_name: str
    repeated: bool
    oneof: str | None


def _parse_fields(text: str) -> list[_Field]:
    fields = []
    for part in filter(None, map(str.strip, text.split(","))):
        match = _FIELD.fullmatch(part)
        if match is None:
            raise ValueError(f"expected the number, name and type of a field, got {part!r}")
        number, oneof, name, type_name, repeated = match.groups()
        fields.append(_Field(number=int(number), name=name, type_name=type_name, repeated=bool(repeated), oneof=oneof))
    return fields


class _InvalidField(ValueError):
    """A JSON value does not fit its field. The value is not repeated, since it may be large or secret."""

    def __init__(self, expected: str) -> None:
        self.expected = expected
        self.path: list[str] = []

    def __str__(self) -> str:
        return f"{'.'.join(self.path[-8:]) or 'message'}: expected {self.expected}"


def _read_bytes(value: Any) -> bytes:
    if type(value) is not str:
        raise _InvalidField("a string in base64")
    try:
        return a2b_base64(value, strict_mode=True)
    except ValueError:
        # The base64 command wraps its lines, and protobuf's JSON allows the alphabet for URLs and no padding.
        text = value.translate(_FROM_URL_ALPHABET)
    try:
        return a2b_base64(text + "=" * (-len(text) % 4), strict_mode=True)
    except ValueError:
        raise _InvalidField("a string in base64") from None


def _integer_reader(lowest: int, highest: int) -> _Convert:
    def read(value: Any) -> int:
        # A larger float has lost digits, and could name another lease or revision.
        exact_float = type(value) is float and value.is_integer() and abs(value) <= 2**53
        if exact_float or (type(value) is str and _INTEGER.fullmatch(value)):
            value = int(value)
        if type(value) is not int or not lowest <= value <= highest:
            raise _InvalidField(f"an integer from {lowest} to {highest}")
        return value

    return read


def _type_reader(wanted: type, description: str) -> _Convert:
    def read(value: Any) -> Any:
        if type(value) is not wanted:
            raise _InvalidField(description)
        return value

    return read


def _enum_converters(enum: type[IntEnum]) -> tuple[_Convert, _Convert]:
    numbers = {key: item.value for item in enum for key in (item.name, item.value, str(item.value))}
    names = {item.value: item.name for item in enum}

    def read(value: Any) -> int:
        if type(value) not in (str, int) or value not in numbers:
            raise _InvalidField(f"one of {', '.join(names.values())}")
        return numbers[value]

    return read, lambda number: names.get(number, number)


# For each type: the conversion from JSON, and that to JSON.
_SCALARS: Final[dict[str, tuple[_Convert, _Convert]]] = {
    "bytes": (_read_bytes, bytes),
    "string": (_type_reader(str, "a string"), str),
    "bool": (_type_reader(bool, "true or false"), bool),
    "int64": (_integer_reader(-(2**63), 2**63 - 1), str),
    "uint64": (_integer_reader(0, 2**64 - 1), str),
    "uint32": (_integer_reader(0, 2**32 - 1), int),
}


def _for_each(convert: _Convert) -> _Convert:
    return lambda values: list(map(convert, values))


def varint(number: int) -> bytearray:
    """Return a number in protobuf's encoding of variable length."""
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    encoded.append(number)
    return encoded


def _read_varint(data: bytes, start: int) -> tuple[int, int]:
    """Return a number and the position after it."""
    number = 0
    for offset, byte in enumerate(data[start : start + 10]):
        number |= (byte & 127) << 7 * offset
        if byte < 128:
            return number, start + offset + 1
    raise DecodeError("a number has no end")


class MessageType:
    """One type of message, in protobuf's binary form and in JSON.

    :param classes: returns the protobuf classes by name.
    """

    def __init__(self, name: str, classes: Callable[[], Mapping[str, Any]]) -> None:
        self.name = name
        self._classes = classes
        self._readers: dict[str, tuple[str, Callable[..., Any], bool, bool]] = {}
        self._writers: dict[str, _Convert] = {}
        self._sent_if_empty: set[str] = set()
        self._nested: dict[str, tuple[bytearray, MessageType]] = {}  # tag and type by name
        self._nested_by_number: dict[int, MessageType] = {}

    @cached_property
    def create(self) -> Any:
        """The protobuf class. It takes fields as keyword arguments, and nested messages as dictionaries."""
        return self._classes()[self.name]

    @cached_property
    def decode(self) -> Callable[[bytes], Any]:
        """Returns the message for its binary form, or raises protobuf's ``DecodeError``."""
        decode: Callable[[bytes], Any] = self.create.FromString
        return decode

    def exceeds_fields(self, data: bytes, limit: int) -> bool:
        """Return whether a binary form has too many fields: decoded, an empty message of two bytes takes eighty.

        Fields of the innermost types are not counted.

        :raises DecodeError: it is malformed.
        """
        pending = [(self, 0, len(data))]
        while pending:
            kind, position, end = pending.pop()
            while position < end and kind._nested:
                limit -= 1
                if limit < 0:
                    return True
                tag, position = _read_varint(data, position)
                if tag & 7 == _DELIMITED:
                    length, start = _read_varint(data, position)
                    position = start + length
                    if nested := kind._nested_by_number.get(tag >> 3):
                        pending.append((nested, start, position))
                elif tag & 7 == _VARINT:
                    _, position = _read_varint(data, position)
                else:
                    position += _FIXED_BYTES.get(tag & 7, end)
                if position > end:
                    raise DecodeError("a field is incomplete or has an unknown wire type")
        return False

    def encode(self, fields: Mapping[str, Any]) -> bytes:
        """Return the binary form of a message."""
        encoded: bytes = self.create(**fields).SerializeToString()
        return encoded

    def encode_in_steps(self, fields: Mapping[str, Any], output: bytearray) -> Iterator[None]:
        """Append the binary form of a message that may be very large, and yield after each message within it."""
        output += self.encode({name: value for name, value in fields.items() if name not in self._nested})
        for name, (tag, nested) in self._nested.items():
            value = fields.get(name)
            for item in [value] if isinstance(value, dict) else value or ():
                start = len(output)
                if nested._nested:
                    yield from nested.encode_in_steps(item, output)
                else:
                    output += nested.encode(item)
                output[start:start] = tag + varint(len(output) - start)
                yield

    def to_json(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Return the JSON object for a message: without defaults, and with 64-bit numbers as strings.

        Bytes stay bytes. msgspec writes them in base64, in half the time that it needs for the same text.
        """
        writers = self._writers
        document = {}
        for name, value in fields.items():
            if value or (name in self._sent_if_empty and value is not None):
                document[name] = writers[name](value)
        return document

    def from_json(self, document: Any) -> Any:
        """Return the message for a JSON object. Names may be in camelCase; unknown names and ``null`` are ignored.

        :raises ValueError: with the path of the field whose value is invalid.
        """
        return self.create(**self._read(document, 0))

    def _read(self, document: Any, depth: int) -> dict[str, Any]:
        if type(document) is not dict:
            raise _InvalidField("an object")
        if depth > MAX_DEPTH:
            raise _InvalidField(f"at most {MAX_DEPTH} nested objects")
        fields = {}
        for key, value in document.items():
            reader = self._readers.get(key)
            if reader is None or value is None:
                continue
            name, read, nested, repeated = reader
            try:
                if not repeated:
                    fields[name] = read(value, depth + 1) if nested else read(value)
                elif type(value) is list:
                    fields[name] = [read(item, depth + 1) if nested else read(item) for item in value]
                else:
                    raise _InvalidField("a list")
            except _InvalidField as error:
                error.path.insert(0, key)
                raise
        return fields

    def _add_field(self, field: _Field, read: Callable[..., Any], write: _Convert, *, nested: bool) -> None:
        camel_case = re.sub(r"_(.)", lambda match: match[1].upper(), field.name)
        self._readers[field.name] = self._readers[camel_case] = (field.name, read, nested, field.repeated)
        self._writers[field.name] = _for_each(write) if field.repeated else write
        if field.oneof or (nested and not field.repeated):
            self._sent_if_empty.add(field.name)


def _protobuf_classes(messages: Mapping[str, list[_Field]]) -> dict[str, Any]:
    # Imported at the first use: this takes 30 ms, and many nodes have no etcd clients.
    from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
    from google.protobuf.descriptor_pool import DescriptorPool
    from google.protobuf.message_factory import GetMessageClass

    file = FileDescriptorProto(name="messages.proto", syntax="proto3")
    for name, fields in messages.items():
        message = file.message_type.add(name=name)
        oneofs = sorted({field.oneof for field in fields if field.oneof})
        for oneof in oneofs:
            message.oneof_decl.add(name=oneof)
        for field in fields:
            described = message.field.add(name=field.name, number=field.number)
            described.label = described.LABEL_REPEATED if field.repeated else described.LABEL_OPTIONAL
            if field.oneof:
                described.oneof_index = oneofs.index(field.oneof)
            if field.type_name in messages:
                described.type, described.type_name = described.TYPE_MESSAGE, f".{field.type_name}"
            else:
                # An enum has the binary form of an int32.
                scalar = field.type_name if field.type_name in _SCALARS else "int32"
                described.type = FieldDescriptorProto.Type.Value(f"TYPE_{scalar.upper()}")
    pool = DescriptorPool()  # not the default one, in which an application may have messages of the same names
    pool.Add(file)
    return {name: GetMessageClass(pool.FindMessageTypeByName(name)) for name in messages}


def message_types(table: Mapping[str, str], enums: Iterable[type[IntEnum]]) -> dict[str, MessageType]:
    """Return the types that a table describes.

    :param table: for each message its fields, separated by commas. A field is ``NUMBER NAME TYPE``. ``TYPE[]`` is a
        repeated field, and ``GROUP.NAME`` is a member of a oneof.
    """
    messages = {name: _parse_fields(text) for name, text in table.items()}
    classes = cache(partial(_protobuf_classes, messages))
    types = {name: MessageType(name, classes) for name in messages}
    converters = _SCALARS | {enum.__name__: _enum_converters(enum) for enum in enums}
    for name, fields in messages.items():
        for field in fields:
            if nested := types.get(field.type_name):
                types[name]._add_field(field, nested._read, nested.to_json, nested=True)
                types[name]._nested[field.name] = (varint(field.number << 3 | _DELIMITED), nested)
                types[name]._nested_by_number[field.number] = nested
            else:
                types[name]._add_field(field, *converters[field.type_name], nested=False)
    return types
