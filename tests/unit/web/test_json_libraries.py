"""Compares the node's JSON with that of orjson, which 0.13.0 uses, on generated input."""

import json
from base64 import b64encode
from typing import Any

from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.cli.mirror.mirrored_range import MirrorCheckpoint
from raftkv.errors import BadRequest
from raftkv.web.http.exchange import json_response
from raftkv.web.json_documents import MAX_NESTING, json_object
from tests import marks
from tests.functional.processes import require_package
from tests.support.property_tests import seeded
from tests.support.served_cluster import ServedClusterTestCase
from tests.unit.web.api_test_case import ApiTestCase

TIER = marks.long

NAMES = st.sampled_from([b'"key"', b'"k\\u0065y"', b'"value"', b'"ttl"', b'"lease"'])
NUMBERS = st.one_of(
    st.builds(
        lambda base, step: b"%d" % (base + step),
        st.sampled_from([0, 2**53, 2**63, -(2**63), 2**64, 10**30, 2**1024 - 2**970, 10**400]),
        st.integers(-1, 1),
    ),
    st.from_regex(rb"-?[0-9]{1,25}(\.[0-9]{1,25})?([eE][+-]?[0-9]{1,3})?", fullmatch=True),
    st.sampled_from([b"9" * 5000, b"-0", b"-0.0", b"1.", b".5", b"+1", b"1e", b"0x1", b"NaN", b"-Infinity"]),
)
PARTS = st.sampled_from(
    [
        *(rb"\ud83d\ude00", rb"\ud800", rb"\udc00", rb"\u0000", rb"\u0022", rb"\uffff", rb"\u12", rb"\x", rb"\/"),
        *(rb"\"", rb"\\", b"[", b"\n", b"\x7f"),
        *(b"\xff", b"\xc0\x80", b"\xed\xa0\x80", b"\xf4\x90\x80\x80", b"\xe2\x82"),
    ]
)
STRINGS = st.lists(PARTS | st.text(max_size=3).map(str.encode), max_size=3).map(lambda each: b'"%b"' % b"".join(each))
DEEP = st.builds(
    lambda pair, depth: pair[0] * depth + b"0" + pair[1] * depth,
    st.sampled_from([(b"[", b"]"), (b'{"a":', b"}")]),
    st.sampled_from([MAX_NESTING - 2, MAX_NESTING - 1, MAX_NESTING, 5000]),
)


def objects(values: st.SearchStrategy[bytes], names: st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    fields = st.lists(st.tuples(names, values).map(b": ".join), min_size=1, max_size=3)
    return fields.map(lambda each: b"{%b}" % b",".join(each))


VALUES = st.recursive(
    NUMBERS | STRINGS | DEEP | st.sampled_from([b"true", b"null", b"[]", b"{}", b'"YQ=="']),
    lambda inner: st.lists(inner, max_size=3).map(lambda each: b"[%b]" % b",".join(each)) | objects(inner, STRINGS),
    max_leaves=3,
)
WHOLE = objects(VALUES, NAMES)
DAMAGED = st.builds(
    lambda body, place, part: body[: place % len(body)] + part + body[place % len(body) + 1 :],
    WHOLE,
    st.integers(0, 100),
    st.binary(max_size=1) | st.sampled_from([b",", b'"', b"}", b"\x0c"]),
)
DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)
PLACE = r"line \d+ column \d+|at byte \d+|given more than once|expected a JSON object"


def repeats_a_name(body: bytes) -> bool:
    found: list[list[tuple[str, Any]]] = []
    json.loads(body, object_pairs_hook=found.append, parse_int=str)
    return any(len(dict(pairs)) < len(pairs) for pairs in found)


class ComparisonTests(ApiTestCase):
    """Both libraries get the same input."""

    def setUp(self) -> None:
        require_package("orjson")
        import orjson  # only here, since "make test" loads this module too

        super().setUp()
        self.orjson = orjson

    @seeded(1500)
    @given(WHOLE | DAMAGED)
    @example(b'{"ttl": %d}' % 10**400)
    def test_requests(self, body: bytes) -> None:
        """A body has the same meaning, or both refuse it, and the error names its place."""
        try:
            expected = self.orjson.loads(body)
        except self.orjson.JSONDecodeError:
            expected = None
        if type(expected) is dict and not repeats_a_name(body):
            self.assertEqual(repr(json_object(body, expected)), repr(expected))
        else:
            self.assertRegex(str(self.assertRaises(BadRequest, json_object, body, ())), PLACE)

    @seeded(300)
    @given(DOCUMENTS)
    def test_responses(self, document: Any) -> None:
        """A response is one line with the same meaning."""
        body = json_response(document).body
        self.assertEqual(body.index(b"\n"), len(body) - 1)
        self.assertEqual(repr(json.loads(body)), repr(json.loads(self.orjson.dumps(document))))

    @seeded(100)
    @given(st.text(), st.binary())
    def test_strings(self, text: str, data: bytes) -> None:
        """Text has the same bytes, and so has the base64 of etcd's gateway."""
        self.assertEqual(json_response([text, data]).body, self.orjson.dumps([text, b64encode(data).decode()]) + b"\n")

    @seeded(50)
    @given(st.text(), st.lists(st.integers(0, 2**63), max_size=3), st.none() | st.integers(0, 2**63))
    def test_checkpoints(self, owner: str, revisions: list[int], checked: int | None) -> None:
        """A mirror stores the same bytes."""
        checkpoint = MirrorCheckpoint(owner=owner, own_revisions=revisions, checked_revision=checked)
        self.assertEqual(checkpoint.encode(), self.orjson.dumps(checkpoint))


class ServedTests(ServedClusterTestCase):
    """The same input in the fields of routes."""

    size = 1
    is_closed = False

    @seeded(500)
    @given(
        st.sampled_from(
            [
                ("POST /set", b'{"key":"a","value":"b","ttl":%b}'),
                ("POST /set", b'{"key":"a","value":%b}'),
                ("POST /v1/txn", b'{"success":[{"op":"increment","key":"n","by":%b}]}'),
                ("POST /v1/cluster/members", b'{"add":[%b]}'),
                ("POST /v1/cluster/transfer-leadership", b'{"to":%b}'),
                ("POST /v1/auth/login", b'{"user":%b,"password":1}'),
                ("PUT /v1/auth/roles/r", b'{"permissions":%b}'),
                ("POST /v3/kv/put", b'{"key":"YQ==","lease":%b}'),
                ("POST /v3/kv/range", b'{"key":"YQ==","unknown":%b}'),
                ("POST /v3/auth/role/get", b'{"role":%b}'),
            ]
        ),
        VALUES,
    )
    def test_no_internal_error(self, route: tuple[str, bytes], value: bytes) -> None:
        """No value causes a status of 500 or a traceback."""
        target, template = route
        self.assertLess(self.ask(target, body=template % value).status, 500)
        self.assertEqual(self.flushLoggedErrors(), [])
