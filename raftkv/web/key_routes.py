"""Routes for single keys: read, set, delete and increment."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftkv.common.key_text import key_fields
from raftkv.errors import BadRequest, KeyNotFound, PreconditionFailed
from raftkv.interfaces import Command, Record, Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import checked_key, checked_value
from raftkv.web.conditional_requests import (
    Condition,
    condition_of,
    entity_tag,
    guarded_result,
    raw_entity_tag,
    refuse_conditions,
    tag_is_listed,
)
from raftkv.web.http.exchange import JSON, JSON_TYPE, Exchange, Headers, HttpResponse, json_lines
from raftkv.web.json_documents import (
    json_object,
    key_field,
    number_field,
    record_document,
    ttl_ms_field,
    value_field,
)
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import (
    Parameters,
    check_encoding,
    check_json_type,
    number_of,
    percent_decoded,
    ttl_ms_of,
    wants_raw_bytes,
)
from raftkv.web.routes import BYTES_TYPE, KEY_READ, LIFETIME, Operation
from raftkv.web.store_access import Render, StoreAccess

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

KEY_PREFIX: Final = b"/v1/kv/"
KEY_ROUTE: Final = KEY_PREFIX.decode() + "{key}"

RAW_HEADERS: Final[Headers] = ((b"Content-Type", b"application/octet-stream"), (b"X-Content-Type-Options", b"nosniff"))
# A cache keeps the two representations apart, and asks before each use whether its copy is current.
REVALIDATED: Final[Headers] = ((b"Vary", b"Accept"), (b"Cache-Control", b"no-cache"))
_KEY: Final = frozenset({"key"})
_SET_FIELDS: Final = frozenset({"key", "key_base64", "value", "value_base64", "lease", "ttl"})
_INCREMENT_FIELDS: Final = frozenset({"key", "key_base64", "by", "ttl"})
_LOWEST_INTEGER: Final = -(2**63)


class KeyRoutes:
    """Serves single keys. The responses avoid ``json_response``: one more call would cost 1 % of a request."""

    def __init__(self, store: StoreAccess) -> None:
        self._store = store
        self._limits = store.limits

    # -- /get, /set, /delete -----------------------------------------------------------------------------------------

    @app.route("/get", methods=["GET"])
    @Operation("Read a key", right="keys", query=_KEY | KEY_READ, required=_KEY, response="Record", is_direct=True)
    def get(self, exchange: Exchange, parameters: Parameters) -> None:
        key = self._key_parameter(parameters)
        self._read(exchange, key, parameters, _plain_response)

    @app.route("/set", methods=["POST"])
    @Operation(
        "Set a key",
        right="keys",
        body="json",
        document="SetKey",
        response="Written",
        is_store_write=True,
        is_direct=True,
    )
    def set(self, exchange: Exchange, parameters: Parameters) -> None:
        headers = exchange.headers
        check_json_type(headers)
        refuse_conditions(headers)
        document = json_object(exchange.body, _SET_FIELDS)
        key = key_field(document, self._limits)
        value = value_field(document, self._limits)
        lease, ttl_ms = self._lease_of(document) if len(document) > 2 else (0, 0)
        command = commands.put(key, value, lease=lease, ttl_ms=ttl_ms)
        self._store.put(exchange, command, partial(_set_response, key))

    @app.route("/delete", methods=["DELETE"])
    @Operation(
        "Delete a key",
        right="keys",
        query=_KEY,
        required=_KEY,
        response="Deleted",
        is_store_write=True,
        passes_overload=True,
        is_direct=True,
    )
    def delete(self, exchange: Exchange, parameters: Parameters) -> None:
        refuse_conditions(exchange.headers)
        key = self._key_parameter(parameters)
        self._store.write_checked(exchange, commands.delete(key), partial(_delete_response, key))

    def _key_parameter(self, parameters: Parameters) -> bytes:
        key = parameters.get("key")
        if key is None:
            raise BadRequest("key: missing; expected the query parameter key=K")
        return checked_key(key, self._limits)

    def _lease_of(self, document: dict[str, Any]) -> tuple[int, int]:
        """Return the lease of a key, and its time to live in milliseconds; 0 for each that is missing."""
        if "lease" in document and "ttl" in document:
            raise BadRequest("ttl: cannot be combined with lease; expected only one of them")
        if "ttl" not in document:
            return number_field(document, "lease", lowest=0, default=0), 0
        return 0, ttl_ms_field(document, self._store.limits)

    # -- /v1/kv/{key}, /v1/increment ---------------------------------------------------------------------------------

    @app.route("/v1/kv/<path:key>", methods=["GET"])
    @Operation("Read a key", right="keys", query=KEY_READ, response="Record", media_types=(BYTES_TYPE,), is_direct=True)
    def get_key(self, exchange: Exchange, parameters: Parameters) -> None:
        key = self._key_of_path(exchange)
        self._read(exchange, key, parameters, _tagged_response)

    @app.route("/v1/kv/<path:key>", methods=["PUT"])
    @Operation(
        "Set a key to the body",
        right="keys",
        query=LIFETIME,
        body="value",
        response="Written",
        is_store_write=True,
        is_direct=True,
    )
    def put_key(self, exchange: Exchange, parameters: Parameters) -> None:
        key = self._key_of_path(exchange)
        check_encoding(exchange.headers)
        if b"content-range" in exchange.headers:  # curl -C sends only the rest of a file
            raise BadRequest("Content-Range: a value can only be set as a whole")
        checked_value(exchange.body, self._limits)
        lease, ttl_ms = 0, 0
        if parameters:
            if len(parameters) > 1:
                raise BadRequest("ttl: cannot be combined with lease; expected only one of them")
            lease, ttl_ms = number_of(parameters, "lease", lowest=0), ttl_ms_of(parameters, self._store.limits)
        condition = condition_of(exchange.headers)
        if condition is None:
            command = commands.put(key, exchange.body, lease=lease, ttl_ms=ttl_ms)
            self._store.write_checked(exchange, command, partial(_set_response, key))
            return
        if ttl_ms and condition.expect is None and condition.revisions:
            raise BadRequest("ttl: cannot be combined with a condition on several tags; give one tag, or a lease")
        make = partial(commands.put, key, exchange.body, lease=lease, ttl_ms=ttl_ms)
        self._write_if(condition, exchange, make, partial(_set_response, key))

    @app.route("/v1/kv/<path:key>", methods=["DELETE"])
    @Operation(
        "Delete a key", right="keys", response="Deleted", is_store_write=True, passes_overload=True, is_direct=True
    )
    def delete_key(self, exchange: Exchange, parameters: Parameters) -> None:
        key = self._key_of_path(exchange)
        condition = condition_of(exchange.headers)
        if condition is None:
            self._store.write_checked(exchange, commands.delete(key), partial(_delete_response, key))
        else:
            self._write_if(condition, exchange, partial(commands.delete, key), partial(_delete_response, key))

    @app.route("/v1/increment", methods=["POST"])
    @Operation(
        "Add to a counter",
        right="keys",
        body="json",
        document="Increment",
        response="Counter",
        is_store_write=True,
        is_direct=True,
    )
    def increment(self, exchange: Exchange, parameters: Parameters) -> None:
        check_json_type(exchange.headers)
        document = json_object(exchange.body, _INCREMENT_FIELDS)
        key = key_field(document, self._limits)
        by = number_field(document, "by", lowest=_LOWEST_INTEGER, default=1)
        ttl_ms = ttl_ms_field(document, self._store.limits) if "ttl" in document else 0
        self._store.write(exchange, commands.increment(key, by, ttl_ms), partial(_increment_response, key))

    def _key_of_path(self, exchange: Exchange) -> bytes:
        # From the raw path: routers merge slashes, and cannot distinguish a%2Fb from a/b.
        return checked_key(percent_decoded("key", exchange.path[len(KEY_PREFIX) :]), self._limits)

    def _write_if(
        self, condition: Condition, exchange: Exchange, make: Callable[[int], Command], render: Render
    ) -> None:
        """Write if a condition holds.

        :param make: returns the command, given the mod revision that the key must have.
        """
        if condition.expect is not None:
            self._store.write_checked(exchange, make(condition.expect), render)
            return
        write = make(commands.ANY)
        guarded = condition.guard(write)
        self._store.check(guarded)
        self._store.write_checked(exchange, guarded, lambda result: render(guarded_result(write[2], result)))

    # -- reads -------------------------------------------------------------------------------------------------------

    def _read(
        self,
        exchange: Exchange,
        key: bytes,
        parameters: Parameters,
        render: Callable[[Exchange, bytes, Record], HttpResponse],
    ) -> None:
        revision = number_of(parameters, "revision") if "revision" in parameters else 0

        def serve(state: Store) -> HttpResponse:
            record = state.get(key, revision)
            if record is None:
                raise KeyNotFound(key)
            return render(exchange, key, record)

        self._store.read(exchange, parameters, serve, revision)


def _plain_response(exchange: Exchange, key: bytes, record: Record) -> HttpResponse:
    return HttpResponse(200, JSON, json_lines([record_document(key, record)]))


def _tagged_response(exchange: Exchange, key: bytes, record: Record) -> HttpResponse:
    """Return the value as JSON or as raw bytes, each with its own entity tag."""
    headers = exchange.headers
    is_raw = b"accept" in headers and wants_raw_bytes(headers)
    tag = raw_entity_tag(record[2]) if is_raw else entity_tag(record[2])
    if b"if-match" in headers:
        tags = (entity_tag(record[2]), raw_entity_tag(record[2]))
        if not tag_is_listed(headers[b"if-match"], tags, weakly=False):
            raise PreconditionFailed(record[2])
    validators = ((b"ETag", tag), *REVALIDATED)
    if b"if-none-match" in headers and tag_is_listed(headers[b"if-none-match"], (tag,), weakly=True):
        return HttpResponse(304, validators, b"")
    if is_raw:
        return HttpResponse(200, RAW_HEADERS + validators, record[0])
    return HttpResponse(200, JSON_TYPE + validators, json_lines([record_document(key, record)]))


def _set_response(key: bytes, result: Result) -> HttpResponse:
    document = key_fields(key)
    document["revision"] = result[1]
    if len(result) > 2:
        document["lease"] = result[2]  # created for this key, because of its ttl
    return HttpResponse(200, JSON, json_lines([document]))


def _delete_response(key: bytes, result: Result) -> HttpResponse:
    document = {**key_fields(key), "deleted": bool(result[2]), "revision": result[1]}
    return HttpResponse(200, JSON, json_lines([document]))


def _increment_response(key: bytes, result: Result) -> HttpResponse:
    document = {**key_fields(key), "value": result[2], "revision": result[1]}
    if len(result) > 3 and result[3]:
        document["lease"] = result[3]
    return HttpResponse(200, JSON, json_lines([document]))
