"""Routes for locks and elections.

An election is the lock ``elections/{name}`` with a key of the same name, which holds the value of the leader. The key
is created in the revision that is the lock's token, and deleted when the lock is released.
"""

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftkv.access.reads.continue_tokens import ContinueTokens
from raftkv.access.reads.lease_listing import remaining_ms
from raftkv.config import LIMIT_KEYS, Limits
from raftkv.errors import BadRequest, TooLarge
from raftkv.interfaces import Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import check_label, checked_name
from raftkv.kvstore.read_results import LockView
from raftkv.web.http.exchange import Exchange, HttpResponse, json_response
from raftkv.web.json_documents import (
    json_object,
    json_seconds,
    milliseconds_field,
    number_field,
    record_document,
    text_field,
    ttl_ms_field,
    value_field,
)
from raftkv.web.klein_app import app
from raftkv.web.lease_routes import after_of, limit_of
from raftkv.web.request_parameters import (
    Parameters,
    check_json_type,
    election_of,
    flag_of,
    number_of,
    percent_decoded,
    range_of,
)
from raftkv.web.routes import CONSISTENCY, PAGE, RANGE, TOKEN, Operation
from raftkv.web.store_access import StoreAccess

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

ELECTIONS_PATH: Final = b"/v1/elections/"

_LOCKS_PATH: Final = b"/v1/locks/"
_LISTED_WAITERS: Final = 10
_LOCK_FIELDS: Final = frozenset({"ttl", "lease", "wait", "label"})
_VALUE_FIELDS: Final = frozenset({"value", "value_base64"})

# The parts of their declarations that locks and elections share.
_writing: Final = partial(Operation, right="keys", is_store_write=True, is_direct=True)
_acquiring: Final = partial(_writing, body="json", needs_document=False, response="Acquired")
_releasing: Final = partial(_writing, passes_overload=True, query=TOKEN | {"force"}, response="Released")


class LockRoutes:
    """Serves locks."""

    def __init__(self, store: StoreAccess, tokens: ContinueTokens) -> None:
        self._store = store
        self._tokens = tokens

    @app.route("/v1/locks", methods=["GET"])
    @Operation("List the locks", right="keys", query=RANGE | PAGE | CONSISTENCY, response="Locks")
    def list(self, exchange: Exchange, parameters: Parameters) -> None:
        limit = limit_of(parameters)
        after = after_of(parameters, self._tokens, "locks", b"")
        start, end = range_of(parameters, self._store.limits) or (b"", b"")

        def serve(state: Store) -> HttpResponse:
            found = state.locks(after, limit=limit, start=start, end=end)
            token = self._tokens.seal(("locks",), (found[-1].name,)) if found and len(found) == limit else None
            listed = [_lock_document(lock.name.decode("utf-8"), lock, state) for lock in found]
            return json_response({"locks": listed, "continue": token})

        self._store.read(exchange, parameters, serve)

    @app.route("/v1/locks/<path:name>", methods=["GET"])
    @Operation("Read the holder of a lock", right="keys", query=CONSISTENCY, response="Lock", is_direct=True)
    def get(self, exchange: Exchange, parameters: Parameters) -> None:
        name, text = self._name(exchange)

        def serve(state: Store) -> HttpResponse:
            return json_response(_lock_document(text, state.lock(name), state))

        self._store.read(exchange, parameters, serve)

    @app.route("/v1/locks/<path:name>", methods=["POST"])
    @_acquiring("Acquire a lock, or wait for it", document="AcquireLock")
    def acquire(self, exchange: Exchange, parameters: Parameters) -> None:
        name, text = self._name(exchange)
        check_json_type(exchange.headers)
        document = json_object(exchange.body, _LOCK_FIELDS) if exchange.body else {}
        lease, ttl_ms, wait_ms = _lease_and_wait(document, self._store.limits)
        command = commands.lock(name, lease=lease, ttl_ms=ttl_ms, wait_ms=wait_ms)
        self._store.acquire(exchange, command, partial(_acquired, text), _label_of(exchange, document))

    @app.route("/v1/locks/<path:name>", methods=["DELETE"])
    @_releasing("Release a lock")
    def release(self, exchange: Exchange, parameters: Parameters) -> None:
        _release(self._store, exchange, parameters, *self._name(exchange))

    def _name(self, exchange: Exchange) -> tuple[bytes, str]:
        name = checked_name(percent_decoded("name", exchange.path[len(_LOCKS_PATH) :]), self._store.limits)
        return name, name.decode()


def _lock_document(text: str, lock: LockView | None, state: Store) -> dict[str, object]:
    holder = _holder_of(lock, state)
    return {
        "name": text,
        "token": holder[0].token if holder else None,
        "lease": holder[0].lease if holder else None,
        "remaining": json_seconds(holder[1]) if holder else None,
        **(_held_fields(holder[0].token, state) if holder else {"held": None}),
        "waiting": 0 if lock is None else lock.waiting,
        **(_label_field(holder[0]) if holder else {}),
        **(_waiters_field(lock, state) if lock is not None and lock.waiting else {}),
    }


def _held_fields(token: int, state: Store) -> dict[str, object]:
    """A compaction also discards the times of the revisions, so an older token has only a lower bound."""
    is_minimum = {"held_is_minimum": True} if token < state.compact_revision else {}
    return {"held": json_seconds(state.age_ms(token)), **is_minimum}


def _waiters_field(lock: LockView, state: Store) -> dict[str, list[str | None]]:
    return {"waiters": [label.decode() or None for label in state.waiter_labels(lock.name, limit=_LISTED_WAITERS)]}


class ElectionRoutes:
    """Serves elections. :class:`raftkv.web.watch_routes.WatchRoutes` serves their watches."""

    def __init__(self, store: StoreAccess) -> None:
        self._store = store

    @app.route("/v1/elections/<path:name>", methods=["GET"])
    @Operation("Read the leader", right="keys", query=CONSISTENCY, response="Election", is_direct=True)
    def get(self, exchange: Exchange, parameters: Parameters) -> None:
        name, text = self._name(exchange)

        def serve(state: Store) -> HttpResponse:
            lock = state.lock(name)
            holder = _holder_of(lock, state)
            record = state.get(name)
            leader: dict[str, object] | None = None
            if holder is not None:
                has_value = record is not None and record[4] == holder[0].lease
                found = record_document(b"", record) if record is not None and has_value else {"value": None}
                leader = {field: found[field] for field in ("value", "value_base64") if field in found}
                leader |= {"token": holder[0].token, "lease": holder[0].lease, "remaining": json_seconds(holder[1])}
                leader |= {**_held_fields(holder[0].token, state), **_label_field(holder[0])}
            candidates = 0 if lock is None else lock.waiting
            return json_response({"name": text, "leader": leader, "candidates": candidates})

        self._store.read(exchange, parameters, serve)

    @app.route("/v1/elections/<path:name>", methods=["POST"])
    @_acquiring("Campaign, until elected", document="Campaign")
    def campaign(self, exchange: Exchange, parameters: Parameters) -> None:
        name, text = self._name(exchange)
        check_json_type(exchange.headers)
        document = json_object(exchange.body, _VALUE_FIELDS | _LOCK_FIELDS) if exchange.body else {}
        value = b""
        if not _VALUE_FIELDS.isdisjoint(document):
            value = value_field(document, self._store.limits)
        lease, ttl_ms, wait_ms = _lease_and_wait(document, self._store.limits)
        command = commands.lock(name, lease=lease, ttl_ms=ttl_ms, wait_ms=wait_ms, key=name, value=value)
        self._store.acquire(exchange, command, partial(_acquired, text), _label_of(exchange, document))

    @app.route("/v1/elections/<path:name>", methods=["PUT"])
    @_writing(
        "Change the leader's value",
        query=TOKEN,
        required=TOKEN,
        body="json",
        document="Proclaim",
        response="Proclaimed",
    )
    def proclaim(self, exchange: Exchange, parameters: Parameters) -> None:
        name, text = self._name(exchange)
        token = number_of(parameters, "token")
        if not token:
            raise BadRequest("token: missing; expected the query parameter token=T")
        check_json_type(exchange.headers)
        value = value_field(json_object(exchange.body, _VALUE_FIELDS), self._store.limits)
        # Only if the key exists: after a delete by another client, it would be created without the lease of the lock.
        put = commands.put(name, value, commands.EXISTS, lease=commands.KEEP_LEASE)
        self._store.write(exchange, commands.fenced(name, token, put), partial(_proclaimed, text))

    @app.route("/v1/elections/<path:name>", methods=["DELETE"])
    @_releasing("Resign")
    def resign(self, exchange: Exchange, parameters: Parameters) -> None:
        _release(self._store, exchange, parameters, *self._name(exchange))

    def _name(self, exchange: Exchange) -> tuple[bytes, str]:
        """Return the name of the lock, and that of the election."""
        return election_of(exchange.path[len(ELECTIONS_PATH) :], self._store.limits)


def _proclaimed(text: str, result: Result) -> HttpResponse:
    return json_response({"name": text, "revision": result[1]})


# -- for both ---------------------------------------------------------------------------------------------------------


def _lease_and_wait(document: dict[str, Any], limits: Limits) -> tuple[int, int, int]:
    """Return the lease for a lock, or 0 and the time to live of a new lease, and how long to wait for the lock.

    :return: the two times are in milliseconds.
    :raises BadRequest: the fields are invalid.
    """
    if "lease" in document and "ttl" in document:
        raise BadRequest("ttl: cannot be combined with lease; expected only one of them")
    longest, setting = limits.max_lock_wait_seconds, LIMIT_KEYS["max_lock_wait_seconds"]
    wait_ms = milliseconds_field(document, "wait", lowest=0, highest=longest, settings=setting, default=0)
    if "lease" in document:
        return number_field(document, "lease", lowest=1), 0, wait_ms
    default = min(max(commands.DEFAULT_LOCK_TTL_MS / 1000, limits.min_lease_ttl_seconds), limits.max_lease_ttl_seconds)
    return 0, ttl_ms_field(document, limits, default), wait_ms


def _label_of(exchange: Exchange, document: dict[str, Any]) -> bytes:
    """Return the label of a request, or ``b""``.

    The Python clients send it in a header, which can also mark it as a default.

    :raises BadRequest: it is invalid, and no default; likewise :exc:`TooLarge`.
    """
    header = b"" if "label" in document else exchange.headers.get(b"x-label", b"")
    is_default = header.endswith(b";default")
    try:
        if "label" in document:
            label = text_field(document, "label").encode()
        else:
            label = percent_decoded("X-Label", header.removesuffix(b";default"))
        if label:
            check_label(label)
    except BadRequest, TooLarge:
        if not is_default:
            raise
        label = b""
    return label


def _label_field(lock: LockView) -> dict[str, str]:
    return {"label": lock.label.decode()} if lock.label else {}


def _holder_of(lock: LockView | None, state: Store) -> tuple[LockView, int] | None:
    """Return a lock and the remaining milliseconds of its lease; ``None`` if it is free, or its lease has expired."""
    left_ms = 0 if lock is None else remaining_ms(state.lease(lock.lease), state)
    return (lock, left_ms) if lock is not None and left_ms else None


def _acquired(text: str, result: Result) -> HttpResponse:
    return json_response({"name": text, "token": result[1], "lease": result[2]})


def _release(store: StoreAccess, exchange: Exchange, parameters: Parameters, name: bytes, text: str) -> None:
    token = number_of(parameters, "token")
    if bool(token) == flag_of(parameters, "force"):
        raise BadRequest("token: expected either the holder's token, or force=true to release the lock of any holder")
    store.write(exchange, commands.unlock(name, token=token), partial(_released, text))


def _released(text: str, result: Result) -> HttpResponse:
    return json_response({"name": text, "released": bool(result[2]), "revision": result[1]})
