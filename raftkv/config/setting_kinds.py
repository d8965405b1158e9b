"""The types of settings: each converts a YAML node to a value, or raises an error with the expected format.

Values are read from the nodes of the document, because a node knows its line and its original text. So ``nodeID: 1.10``
is not changed to ``1.1``, and numbers may be in quotes. Ambiguous values are refused: ``64MB``, ``1:30``, ``010``,
``1,500``.
"""

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, Protocol

import yaml

from raftkv.common.discovery.source_model import SOURCE_FORMS, SourceName
from raftkv.common.file_kinds import is_content
from raftkv.common.node_urls import split_addresses, without_secrets
from raftkv.common.quantities import TIME_UNITS, quantity
from raftkv.config.node_config import NODE_ID_PATTERN, Address

HIDDEN: Final = "text that may be a secret"  #: describes a value without quoting it

_TAG: Final = "tag:yaml.org,2002:"
_NODE_ID = re.compile(NODE_ID_PATTERN)
_CERTIFICATE_NAME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:[!-z|~]+|[A-Za-z0-9_*][A-Za-z0-9._-]*")
_SCALARS: Final = frozenset({"str", "int", "float", "bool", "timestamp"})
_SIZES: Final = {"": 1, "b": 1} | {
    prefix + suffix: 1024**power for power, prefix in enumerate("kmgt", 1) for suffix in ("i", "ib")
}
_SYNONYMS: Final = {"warning": "warn"}
_TRUE: Final = frozenset({"true", "yes", "on", "y", "1"})
_FALSE: Final = frozenset({"false", "no", "off", "n", "0"})


class InvalidValue(Exception):
    """A value does not match the type of its setting.

    :ivar node: the invalid node.
    :ivar expected: a description of valid values.
    :ivar below: the key or position of the invalid entry in a mapping or list; else empty.
    """

    def __init__(self, node: yaml.Node, expected: str, below: str = "") -> None:
        super().__init__(node, expected, below)
        self.node = node
        self.expected = expected
        self.below = below


def describe(node: yaml.Node | None) -> str:
    """Return a short description of a node for messages."""
    if node is None:
        return "nothing"
    if isinstance(node, yaml.MappingNode):
        return "a mapping" if node.value else "an empty mapping"
    if isinstance(node, yaml.SequenceNode):
        return "a list" if node.value else "an empty list"
    text: str = node.value
    if is_content(text):
        return HIDDEN
    text = without_secrets(text)
    shown = repr(text if len(text) <= 60 else text[:57] + "...")
    names = {"int": "a number", "float": "a number", "bool": "a boolean", "null": "nothing", "str": "text"}
    name = names.get(node.tag.removeprefix(_TAG), node.tag)
    return name if name == "nothing" else f"{name} {shown}" if name == "text" else f"{name} {shown[1:-1]}"


def is_empty(node: yaml.Node) -> bool:
    """Return whether a node is null, or an empty text, list or mapping."""
    return not node.value or node.tag == f"{_TAG}null"


def _written(node: yaml.Node) -> str:
    """Return the text of a scalar without spaces around it; empty for other nodes."""
    is_scalar = isinstance(node, yaml.ScalarNode) and node.tag.removeprefix(_TAG) in _SCALARS
    return str(node.value).strip() if is_scalar else ""


def _real(node: yaml.Node, units: Mapping[str, int | str]) -> float:
    value = quantity(_written(node), units)
    return math.nan if value is None else float(value)


class Kind(Protocol):
    """The type of a setting."""

    @property
    def expected(self) -> str:
        """A description of valid values that completes "expected …"; also used on the reference page."""

    def read(self, node: yaml.Node) -> object:
        """Return the value of a node.

        :raises InvalidValue: the node has another type, or its value is out of range.
        :raises ExceptionGroup: several entries of the node are invalid, with an :exc:`InvalidValue` for each.
        """


@dataclass(frozen=True, slots=True)
class Text:
    """A text that is not empty and has no control characters."""

    expected: str

    def read(self, node: yaml.Node) -> str:
        if not _written(node):
            raise InvalidValue(node, self.expected)
        if not node.value.isprintable():
            raise InvalidValue(node, f"{self.expected}, without invisible characters or no-break spaces")
        return str(node.value)


@dataclass(frozen=True, slots=True)
class NodeId:
    """The name of a member. It is used in headers, paths and log lines, so few characters are allowed."""

    expected: str = "a name of 1 to 128 letters, digits, '.', '_' and '-', not beginning with '.' or '-'"

    def read(self, node: yaml.Node) -> str:
        text = _written(node)
        if not _NODE_ID.fullmatch(text):
            raise InvalidValue(node, self.expected)
        return text


@dataclass(frozen=True, slots=True)
class EtcdVersion:
    """A version of etcd, in the form that its clients can parse."""

    expected: str = "a version such as 3.6.5"

    def read(self, node: yaml.Node) -> str:
        text = _written(node)
        if not re.fullmatch(r"3(\.(0|[1-9][0-9]{0,3})){2}", text):
            raise InvalidValue(node, self.expected)
        return text


@dataclass(frozen=True, slots=True)
class CertificateName:
    """A subject alternative name, with a place for the node id."""

    expected: str = "a DNS name or a URI, in quotes, with {id} at most once"

    def read(self, node: yaml.Node) -> str:
        text = _written(node)
        if not _CERTIFICATE_NAME.fullmatch(text.replace("{id}", "id", 1)):
            raise InvalidValue(node, self.expected)
        return text


@dataclass(frozen=True, slots=True)
class DiscoverySource:
    """The name of a source of addresses."""

    expected: str = SOURCE_FORMS

    def read(self, node: yaml.Node) -> str:
        text = _written(node)
        try:
            SourceName.parse(text)
        except ValueError as expected:
            raise InvalidValue(node, str(expected)) from None
        return text


@dataclass(frozen=True, slots=True)
class Choice:
    """One of a few words."""

    words: tuple[str, ...]

    @property
    def expected(self) -> str:
        return f"one of {', '.join(self.words)}"

    def read(self, node: yaml.Node) -> str:
        word = _written(node).lower()
        word = _SYNONYMS.get(word, word)
        if word not in self.words:
            raise InvalidValue(node, self.expected)
        return word


@dataclass(frozen=True, slots=True)
class Boolean:
    expected: str = "true or false"

    def read(self, node: yaml.Node) -> bool:
        word = _written(node).lower()
        if word not in _TRUE | _FALSE:
            raise InvalidValue(node, self.expected)
        return word in _TRUE


@dataclass(frozen=True, slots=True)
class Integer:
    """A decimal integer in a range."""

    low: int
    high: int

    @property
    def expected(self) -> str:
        return f"a whole number from {self.low} to {self.high}"

    def read(self, node: yaml.Node) -> int:
        return self._read(node, {"": 1})

    def _read(self, node: yaml.Node, units: Mapping[str, int | str]) -> int:
        text = _written(node).lower()
        # YAML 1.1 reads 010 as 8. Templates write large integers as 6.7108864e+07.
        value = None if re.match("0[0-9]", text) else quantity(text, units)
        if value is None or not self.low <= value <= self.high or value != int(value):
            raise InvalidValue(node, self.expected)
        return int(value)


@dataclass(frozen=True, slots=True)
class Size(Integer):
    """A number of bytes in a range, optionally with a binary unit. ``64MB`` is ambiguous and refused."""

    @property
    def expected(self) -> str:
        return f"a whole number from {self.low} to {self.high}, or a size such as 512KiB or 64MiB"

    def read(self, node: yaml.Node) -> int:
        return self._read(node, _SIZES)


@dataclass(frozen=True, slots=True)
class Seconds:
    """A duration in a range."""

    low: float
    high: float

    @property
    def expected(self) -> str:
        return f"a number of seconds from {self.low:g} to {self.high:.10g}, or a time such as 100ms or 1m30s"

    def read(self, node: yaml.Node) -> float:
        value = _real(node, TIME_UNITS)
        if not self.low <= value <= self.high:  # also false for NaN
            raise InvalidValue(node, self.expected)
        return value


@dataclass(frozen=True, slots=True)
class Fraction:
    """A number in a range, or a percentage."""

    low: float
    high: float

    @property
    def expected(self) -> str:
        return f"a number from {self.low:g} to {self.high:g}"

    def read(self, node: yaml.Node) -> float:
        value = _real(node, {"": 1, "%": "0.01"})
        if not self.low <= value <= self.high:
            raise InvalidValue(node, self.expected)
        return value


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """The address of a listening port."""

    expected: str = "host:port, or :port for every interface, with a port from 1 to 65535"

    def read(self, node: yaml.Node) -> Address:
        try:
            return Address.parse(_written(node))
        except ValueError:
            raise _invalid_address(node, self.expected) from None


def _invalid_address(node: yaml.Node, expected: str) -> InvalidValue:
    lacks_brackets = isinstance(node.value, str) and node.value.count(":") > 2 and "[" not in node.value
    return InvalidValue(node, f"{expected}; an IPv6 address needs brackets" if lacks_brackets else expected)


@dataclass(frozen=True, slots=True)
class ReachableAddress:
    """An address that others connect to."""

    expected: str = "host:port that others can connect to, with a port from 1 to 65535"

    def read(self, node: yaml.Node) -> str:
        """Return the address in its normal form."""
        try:
            address = Address.parse(_written(node))
        except ValueError:
            raise _invalid_address(node, self.expected) from None
        if address.is_wildcard:
            raise InvalidValue(node, self.expected)
        return str(address)


@dataclass(frozen=True, slots=True)
class Peers:
    """The initial members, as a mapping from node id to address."""

    expected: str = "a mapping from node id to host:port"

    def read(self, node: yaml.Node) -> Mapping[str, str]:
        """Return the mapping, sorted by id; it may be empty."""
        if is_empty(node):
            return MappingProxyType({})
        if not isinstance(node, yaml.MappingNode):
            raise InvalidValue(node, self.expected)
        peers: dict[str, str] = {}
        mistakes = []
        for key, value in node.value:
            try:
                name = NodeId().read(key)
                if name in peers:
                    raise InvalidValue(key, "each node id once", name)
                peers[name] = self._address(name, value, peers.values())
            except InvalidValue as mistake:
                mistakes.append(mistake)
        if mistakes:
            raise ExceptionGroup("invalid members", mistakes)
        return MappingProxyType(dict(sorted(peers.items())))

    def _address(self, name: str, node: yaml.Node, others: Collection[str]) -> str:
        try:
            address = ReachableAddress().read(node)
        except InvalidValue as wrong:
            raise InvalidValue(wrong.node, wrong.expected, name) from None
        if address in others:
            raise InvalidValue(node, "a different address for each node", name)
        return address


@dataclass(frozen=True, slots=True)
class Addresses:
    """A list of addresses to connect to, or a text with commas between them."""

    expected: str = "a list of host:port"

    def read(self, node: yaml.Node) -> tuple[str, ...]:
        """Return the addresses in their order; there may be none."""
        if is_empty(node):
            return ()
        items = node.value
        if _written(node):
            try:
                texts = split_addresses([node.value])
            except ValueError:
                raise InvalidValue(node, f"{self.expected}, without a user or password") from None
            items = [yaml.ScalarNode(node.tag, text, node.start_mark) for text in texts]
        elif not isinstance(node, yaml.SequenceNode):
            raise InvalidValue(node, self.expected)
        addresses, mistakes = [], []
        for position, item in enumerate(items):
            try:
                addresses.append(self._read_item(item))
            except InvalidValue as wrong:
                mistakes.append(InvalidValue(wrong.node, wrong.expected, str(position)))
        if mistakes:
            raise ExceptionGroup("invalid addresses", mistakes)
        return tuple(addresses)

    def _read_item(self, node: yaml.Node) -> str:
        return ReachableAddress().read(node)


@dataclass(frozen=True, slots=True)
class HostNames(Addresses):
    """A list of host names. Their case, and a port after them, are ignored."""

    expected: str = "a list of host names"

    def _read_item(self, node: yaml.Node) -> str:
        match = re.fullmatch(r"([a-z0-9_-]+(?:\.[a-z0-9_-]+)*)\.?(:[0-9]+)?", _written(node).lower())
        if match is None:
            raise InvalidValue(node, "a host name such as kv.example")
        return match[1]
