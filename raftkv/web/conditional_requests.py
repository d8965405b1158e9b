"""Conditional requests (RFC 9110, section 13): entity tags, and what ``If-Match`` and ``If-None-Match`` ask for.

A key has two representations with different strong tags: at mod revision 7 they are ``"7"`` for JSON and ``"7-raw"``
for the raw bytes. A condition on a write concerns the key itself, so both tags mean revision 7 there.

Conditions on dates are ignored, as the RFC demands of a server without modification dates.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from raftkv.errors import BadRequest, InvariantViolation, PreconditionFailed
from raftkv.interfaces import Command, Result
from raftkv.kvstore import commands
from raftkv.web.http.request_parser import shown
from raftkv.web.request_parameters import LARGEST_INTEGER

_TAG: Final = rb'(?:W/)?"[\x21\x23-\x7e\x80-\xff]*+"'
_TAGS: Final = re.compile(_TAG)
_TAG_LIST: Final = re.compile(rb"[ \t,]*+%b(?:[ \t]*+,[ \t,]*+%b)*+[ \t,]*+" % (_TAG, _TAG))
_KEY_TAG: Final = re.compile(rb'(?:W/)?"([1-9][0-9]{0,18})(?:-raw)?"')


def entity_tag(mod_revision: int) -> bytes:
    """Return the ``ETag`` of a record in JSON."""
    return b'"%d"' % mod_revision


def raw_entity_tag(mod_revision: int) -> bytes:
    """Return the ``ETag`` of the raw bytes of a value."""
    return b'"%d-raw"' % mod_revision


def tag_is_listed(listed: bytes, tags: Collection[bytes], *, weakly: bool) -> bool:
    """Return whether an ``If-Match`` or ``If-None-Match`` of a read names one of some strong tags.

    :param weakly: whether to compare weakly, as ``If-None-Match`` does: a proxy that compresses weakens our tags.
        ``If-Match`` compares strongly.
    """
    if listed == b"*":
        return True
    return any((found.removeprefix(b"W/") if weakly else found) in tags for found in _TAGS.findall(listed))


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """Which mod revisions a key may have for a write. No key counts as revision 0.

    :ivar revisions: the only ones that are allowed, or those that are not.
    :ivar are_allowed: which of the two.
    """

    revisions: frozenset[int]
    are_allowed: bool

    @property
    def expect(self) -> int | None:
        """The condition as the ``expect`` of a PUT or DELETE command, ``None`` if that cannot express it."""
        if self.are_allowed:
            return next(iter(self.revisions)) if len(self.revisions) == 1 else None
        if not self.revisions:
            return commands.ANY
        return commands.EXISTS if self.revisions == {commands.ABSENT} else None

    def guard(self, write: Command) -> Command:
        """Return a transaction that carries out a PUT or DELETE if the condition holds, and else reads the revision.

        A transaction has no "or". "One of these revisions" is therefore written as "not (none of these)": the write is
        in the branch for failure. So the log has the value once, however many tags there are.

        :param write: has neither a condition nor a time to live.
        """
        key: bytes = write[2]
        # The first key of this range is the key itself, if it exists. The end key + b"\0" could be too long for a key.
        look = (commands.range_of(*commands.prefix_range(key), 1, commands.KEYS_ONLY),)
        compares = [
            commands.compare(commands.TARGET_MOD_REVISION, commands.NOT_EQUAL, key, revision)
            for revision in sorted(self.revisions)
        ]
        if self.are_allowed:
            return commands.transaction(compares, look, (write,) if compares else ())
        return commands.transaction(compares, (write,), look)


def guarded_result(key: bytes, result: Result) -> Result:
    """Return the result of a write from that of its transaction, which :meth:`Condition.guard` has created.

    :raises PreconditionFailed: the condition did not hold.
    """
    status, revision, _, ((code, *details),) = result
    if code == commands.RANGE:
        found = dict(details[0]).get(key)
        raise PreconditionFailed(found[2] if found else 0)
    if code not in (commands.PUT, commands.DELETE):
        raise InvariantViolation(f"{result!r} is not the result of a conditional write")
    return (status, revision, *details)


def condition_of(headers: Mapping[bytes, bytes]) -> Condition | None:
    """Return the condition of a PUT or DELETE of a key, ``None`` if it has none; of two, both have to hold.

    :raises BadRequest: a condition is malformed; to ignore it would lose an update.
    """
    if b"if-match" not in headers and b"if-none-match" not in headers:
        return None
    allowed: frozenset[int] | None = None
    refused: frozenset[int] = frozenset()
    if b"if-match" in headers:
        # A weak tag never matches here: the comparison is a strong one.
        allowed = _revisions("If-Match", headers[b"if-match"], weakly=False)
        if allowed is None:
            refused = frozenset({commands.ABSENT})
    if b"if-none-match" in headers:
        listed = _revisions("If-None-Match", headers[b"if-none-match"], weakly=True)
        if listed is not None:
            refused |= listed
        else:
            absent = frozenset({commands.ABSENT})
            allowed = absent if allowed is None else allowed & absent
    if allowed is None:
        return Condition(revisions=refused, are_allowed=False)
    return Condition(revisions=allowed - refused, are_allowed=True)


def _revisions(name: str, value: bytes, *, weakly: bool) -> frozenset[int] | None:
    """Return the revisions that a header lists, ``None`` for ``*``. Tags that no key can have are left out."""
    if value == b"*":
        return None
    if _TAG_LIST.fullmatch(value) is None:
        raise BadRequest(f'{name}: expected * or tags in quotes, such as "7" or "7", "9", found {shown(value)}')
    tags = (_KEY_TAG.fullmatch(tag) for tag in _TAGS.findall(value) if weakly or not tag.startswith(b"W/"))
    return frozenset(int(tag[1]) for tag in tags if tag is not None and int(tag[1]) <= LARGEST_INTEGER)


def refuse_conditions(headers: Mapping[bytes, bytes]) -> None:
    """Refuse the headers of a condition if a write can have none: it would go ahead without it.

    :raises BadRequest: there is one.
    """
    if b"if-match" in headers or b"if-none-match" in headers:
        label = "If-Match" if b"if-match" in headers else "If-None-Match"
        raise BadRequest(f"{label}: conditional writes are made with PUT and DELETE of /v1/kv/{{key}}")
