"""Routes for transactions, reads of several keys, and compaction: ``POST /v1/txn``, ``/v1/get`` and ``/v1/compact``.

Converts JSON to a command of the state machine, and its result to JSON. Fields are checked here, where their place in
the document is known; the limits of a whole transaction are checked with the command
(:mod:`raftkv.kvstore.command_checks`).
"""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftkv.access.reads.continue_tokens import ContinueTokens
from raftkv.access.reads.range_reads import RangePosition, RangeRequest
from raftkv.common.key_text import key_fields
from raftkv.errors import BadRequest, RaftKVError, TooLarge
from raftkv.interfaces import Command, Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import (
    MAX_DEPTH,
    MAX_RANGE_RECORDS,
    NUMBER_LIMIT,
    checked_key,
    checked_value,
    named_range,
)
from raftkv.kvstore.command_table import passes_overload
from raftkv.web.http.exchange import Exchange, HttpResponse, json_response
from raftkv.web.json_documents import (
    bytes_field,
    flag_field,
    from_base64,
    json_object,
    key_field,
    number_field,
    objects_field,
    record_document,
    refuse_unknown,
    text_field,
    ttl_ms_field,
    value_field,
)
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import Parameters, check_json_type, checked_edge, deleted_range
from raftkv.web.routes import CONSISTENCY, RANGE, Operation
from raftkv.web.store_access import StoreAccess

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

_Fields = dict[str, Any]

_COMPACT_FIELDS: Final = frozenset({"revision"})
_BRANCHES: Final = frozenset({"compare", "success", "failure"})
_VALUE: Final = frozenset({"value", "value_base64"})
_KEY: Final = frozenset({"key", "key_base64"})
_RANGE: Final = RANGE | {f"{name}_base64" for name in RANGE}
_COMPARE_FIELDS: Final = frozenset({"target", "op"}) | _KEY | _RANGE | _VALUE
_OPERATION_FIELDS: Final = {
    "put": frozenset({"op", "lease"}) | _KEY | _VALUE,
    "get": frozenset({"op", "revision"}) | _KEY,
    "delete": frozenset({"op", "all_keys"}) | _KEY | _RANGE,
    "increment": frozenset({"op", "by", "ttl"}) | _KEY,
    "range": frozenset({"op", "limit", "reverse", "keys_only", "count_only", "revision"}) | _RANGE,
    "txn": frozenset({"op"}) | _BRANCHES,
}
_SHORT_BYTES: Final = 16 * 1024  # the largest transaction that an overloaded node parses


class TransactionRoutes:
    """Serves transactions, reads of several keys, and compaction."""

    def __init__(self, store: StoreAccess, tokens: ContinueTokens) -> None:
        self._store = store
        self._limits = store.limits
        self._tokens = tokens

    @app.route("/v1/txn", methods=["POST"])
    @Operation(
        "Compare keys, then apply one of two lists",
        right="keys",
        body="json",
        document="Transaction",
        response="TransactionResult",
        is_store_write=True,
        is_direct=True,
    )
    def transact(self, exchange: Exchange, parameters: Parameters) -> None:
        check_json_type(exchange.headers)
        command = self._transaction(json_object(exchange.body, _BRANCHES), "", 1)
        self._store.write(exchange, command, partial(self._answer, command))

    def is_release(self, body: bytes) -> bool:
        """Return whether an overloaded node serves a transaction."""
        if len(body) > _SHORT_BYTES or b"delete" not in body:
            return False
        try:
            return passes_overload([self._transaction(json_object(body, _BRANCHES), "", 1)])
        except BadRequest, TooLarge:
            return False  # an invalid request releases nothing

    @app.route("/v1/get", methods=["POST"])
    @Operation(
        "Read several keys at one revision",
        right="keys",
        query=CONSISTENCY,
        body="json",
        document="GetKeys",
        response="Records",
        is_direct=True,
    )
    def get_keys(self, exchange: Exchange, parameters: Parameters) -> None:
        check_json_type(exchange.headers)
        document = json_object(exchange.body, ("keys", "keys_base64"))
        if len(document) > 1:
            raise BadRequest("keys: give either keys or keys_base64, not both")
        field = next(iter(document), "keys")
        names = document.get(field)
        if type(names) is not list or len(names) > MAX_RANGE_RECORDS or not set(map(type, names)) <= {str}:
            raise BadRequest(f"{field}: expected a list of at most {MAX_RANGE_RECORDS} strings")
        given = map(str.encode, names) if field == "keys" else [from_base64(name, field) for name in names]
        keys = [checked_key(key, self._limits, field) for key in given]

        def serve(state: Store) -> HttpResponse:
            records, size_bytes = [], 0
            for key in keys:
                records.append(record := state.get(key))
                size_bytes += len(record[0]) if record else 0
                if size_bytes > commands.MAX_READ_BYTES:  # at once: an engine would read gigabytes
                    raise TooLarge(
                        f"keys: the values have more than {commands.MAX_READ_BYTES} bytes; read fewer at once"
                    )
            listed = [record and record_document(key, record) for key, record in zip(keys, records, strict=True)]
            return json_response({"kvs": listed, "revision": state.revision})

        self._store.read(exchange, parameters, serve)

    @app.route("/v1/compact", methods=["POST"])
    @Operation(
        "Discard old revisions",
        right="operate",
        body="json",
        document="Compact",
        response="Compacted",
        is_store_write=True,
    )
    def compact(self, exchange: Exchange, parameters: Parameters) -> None:
        check_json_type(exchange.headers)
        revision = number_field(json_object(exchange.body, _COMPACT_FIELDS), "revision", lowest=1)

        def render(result: Result) -> HttpResponse:
            # The state of this node may be older than that of the leader.
            present = max(exchange.access.revision(), revision)
            return json_response({"compact_revision": result[1], "revision": present})

        self._store.write(exchange, commands.compact(revision), render)

    # -- from JSON --------------------------------------------------------------------------------------------------

    def _transaction(self, document: _Fields, where: str, depth: int) -> Command:
        """Return the command of a transaction.

        :param where: its place in the document, for messages: empty, or with a dot at the end.
        :param depth: 1 for a transaction that is not in another one.
        """
        if depth > MAX_DEPTH:
            raise BadRequest(f"{where}op: transactions can be nested at most {MAX_DEPTH} deep")
        compares = [
            self._compare(fields, f"{where}compare[{number}]")
            for number, fields in enumerate(objects_field(document, "compare", where))
        ]
        success, failure = (
            [
                self._plain_put(fields) or self._operation(fields, f"{where}{branch}[{number}]", depth)
                for number, fields in enumerate(objects_field(document, branch, where))
            ]
            for branch in ("success", "failure")
        )
        return commands.transaction(compares, success, failure)

    def _compare(self, fields: _Fields, place: str) -> commands.Compare:
        refuse_unknown(fields, _COMPARE_FIELDS, place)
        where = f"{place}."
        target = commands.TARGETS[_word(fields, "target", commands.TARGETS, where)]
        operator = commands.OPERATORS[_word(fields, "op", commands.OPERATORS, where)]
        start, end = self._key_or_range(fields, where)
        operand: bytes | int | None
        if target != commands.TARGET_VALUE:
            if "value_base64" in fields:
                raise BadRequest(
                    f"{where}value_base64: only for the target value; expected a number in the field value"
                )
            operand = number_field(fields, "value", where, lowest=0)
        elif fields.get("value", "") is None and "value_base64" not in fields:
            operand = None
        elif type(fields.get("value")) in (int, float):
            raise BadRequest(
                f'{where}value: expected a string. Values are ordered by their bytes, so "9" is more than "50"; '
                "to check a number, read it, and compare its mod_revision"
            )
        else:
            operand = value_field(fields, self._limits, where)
        return commands.compare(target, operator, start, operand, end=end)

    def _plain_put(self, fields: _Fields) -> commands.Operation | None:
        """Return a valid put of text without options, in few steps; else ``None``. Bulk loads consist of these."""
        key, value = fields.get("key"), fields.get("value")
        if len(fields) == 3 and fields.get("op") == "put" and type(key) is str and type(value) is str:
            try:
                return commands.plain_put(
                    checked_key(key.encode(), self._limits), checked_value(value.encode(), self._limits)
                )
            except RaftKVError:
                return None  # the ordinary path names the place of the operation
        return None

    def _operation(self, fields: _Fields, place: str, depth: int) -> commands.Operation:
        where = f"{place}."
        name = _word(fields, "op", _OPERATION_FIELDS, where)
        refuse_unknown(fields, _OPERATION_FIELDS[name], place)
        if name == "put":
            lease = number_field(fields, "lease", where, lowest=0, default=0)
            value = value_field(fields, self._limits, where)
            return commands.put(self._key(fields, where), value, lease=lease)
        if name == "get":
            revision = number_field(fields, "revision", where, lowest=1, default=0)
            return commands.get(self._key(fields, where), revision)
        if name == "delete":
            return self._delete(fields, where)
        if name == "increment":
            return self._increment(fields, where)
        if name == "range":
            return self._range(fields, where)
        return self._transaction(fields, where, depth + 1)

    def _increment(self, fields: _Fields, where: str) -> commands.Operation:
        by = number_field(fields, "by", where, lowest=-NUMBER_LIMIT, default=1)
        try:
            ttl_ms = ttl_ms_field(fields, self._store.limits) if "ttl" in fields else 0
        except BadRequest as error:
            raise BadRequest(f"{where}{error}") from None
        return commands.increment(self._key(fields, where), by, ttl_ms)

    def _delete(self, fields: _Fields, where: str) -> commands.Operation:
        has_start = "start" in fields or "start_base64" in fields
        if flag_field(fields, "all_keys", where):
            if not _KEY.isdisjoint(fields):
                raise BadRequest(f"{where}key: cannot be combined with all_keys")
            return commands.delete_range(*deleted_range(self._edges(fields, where), True, where, has_start=has_start))
        start, end = self._key_or_range(fields, where)
        if end is None:
            return commands.delete(start)
        return commands.delete_range(*deleted_range((start, end), False, where, has_start=has_start))

    def _range(self, fields: _Fields, where: str) -> commands.Operation:
        start, end = self._edges(fields, where) or (b"", b"")
        limit = number_field(fields, "limit", where, lowest=1, highest=MAX_RANGE_RECORDS, default=MAX_RANGE_RECORDS)
        revision = number_field(fields, "revision", where, lowest=1, default=0)
        flags = 0
        for name, flag in (
            ("reverse", commands.REVERSE),
            ("keys_only", commands.KEYS_ONLY),
            ("count_only", commands.COUNT_ONLY),
        ):
            flags |= flag if flag_field(fields, name, where) else 0
        return commands.range_of(start, end, limit, flags, revision)

    def _key(self, fields: _Fields, where: str) -> bytes:
        return key_field(fields, self._limits, where)

    def _key_or_range(self, fields: _Fields, where: str) -> tuple[bytes, bytes | None]:
        """Return a key and ``None``, or the start and end of a range."""
        edges = self._edges(fields, where)
        if edges is None:
            return self._key(fields, where), None
        if not _KEY.isdisjoint(fields):
            raise BadRequest(f"{where}key: cannot be combined with prefix, start or end")
        return edges

    def _edges(self, fields: _Fields, where: str) -> tuple[bytes, bytes] | None:
        if _RANGE.isdisjoint(fields):
            return None
        prefix, start, end = (
            checked_edge(f"{where}{name}", bytes_field(fields, name, where), self._limits)
            if name in fields or f"{name}_base64" in fields
            else None
            for name in ("prefix", "start", "end")
        )
        return named_range(prefix, start, end, where)

    # -- to JSON ----------------------------------------------------------------------------------------------------

    def _answer(self, command: Command, result: Result) -> HttpResponse:
        _, revision, succeeded, results = result  # the first is the status
        return json_response(self._outcome(command, revision, succeeded, results))

    def _outcome(
        self, command: Command, revision: int, succeeded: bool, results: Sequence[Result]
    ) -> dict[str, object]:
        _, _, _, success, failure = command
        listed = [
            self._result(operation, result, revision)
            for operation, result in zip(success if succeeded else failure, results, strict=True)
        ]
        return {"succeeded": succeeded, "revision": revision, "results": listed}

    def _result(self, operation: commands.Operation, result: Result, revision: int) -> dict[str, object] | None:
        """Return the result of one operation, in the form in which its own route returns it."""
        code = result[0]
        if code == commands.GET:
            record = result[1]
            return None if record is None else record_document(operation[2], record)
        if code == commands.RANGE:
            return self._listed(operation, result, revision)
        if code == commands.TXN:
            return self._outcome(operation, revision, result[1], result[2])
        if code == commands.DELETE_RANGE:
            return {"deleted": result[1], "revision": revision}
        document = key_fields(operation[2])
        if code == commands.DELETE:
            return {**document, "deleted": bool(result[1]), "revision": revision}
        if code == commands.INCREMENT:
            lease = {"lease": result[2]} if len(result) > 2 and result[2] else {}
            return {**document, "value": result[1], "revision": revision, **lease}
        document["revision"] = revision
        return document

    def _listed(self, operation: commands.Operation, result: Result, revision: int) -> dict[str, object]:
        _, _, start, end, _, flags, *of_past = operation
        _, found, count, place = result
        if flags & commands.COUNT_ONLY:
            return {"count": count, "revision": revision}
        keys_only = bool(flags & commands.KEYS_ONLY)
        request = RangeRequest(start=start, end=end, reverse=bool(flags & commands.REVERSE), keys_only=keys_only)
        position = RangePosition(of_past[0] if of_past else revision, count, place)
        token = None if place is None else self._tokens.seal(request.identity(), position)
        listed = [record_document(key, record, with_value=not keys_only) for key, record in found]
        # Encoded at once, since the documents of all ranges together would take ten times the size of small records.
        encoded = msgspec.Raw(msgspec.json.encode(listed))
        return {"kvs": encoded, "count": count, "continue": token, "revision": revision}


def _word(fields: _Fields, name: str, known: dict[str, Any], where: str) -> str:
    """Return a string that must be one of the keys of ``known``."""
    word = text_field(fields, name, where)
    if word not in known:
        raise BadRequest(f"{where}{name}: {word[:80]!r} is not one of {', '.join(known)}")
    return word
