"""Routes for leases, and the pages of lists of leases and locks.

These lists show the present state, unlike ranges of keys: each page is read at its own revision.
"""

from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv.access.permitted_state import PermittedState
from raftkv.access.reads.continue_tokens import ContinueTokens
from raftkv.access.reads.lease_listing import LISTED, MAX_LISTED, listed_leases, living_lease, remaining_ms
from raftkv.common.key_text import key_list_fields
from raftkv.interfaces import Result
from raftkv.kvstore import commands
from raftkv.kvstore.read_results import LeaseView
from raftkv.web.http.exchange import Exchange, HttpResponse, json_response
from raftkv.web.json_documents import json_object, json_seconds, ttl_ms_field
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import Parameters, check_json_type, number, number_of
from raftkv.web.routes import CONSISTENCY, PAGE, Operation
from raftkv.web.store_access import StoreAccess

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

_PATH: Final = b"/v1/leases/"
_GRANT_FIELDS: Final = frozenset({"ttl"})


class LeaseRoutes:
    """Serves leases."""

    def __init__(self, store: StoreAccess, tokens: ContinueTokens) -> None:
        self._store = store
        self._tokens = tokens

    @app.route("/v1/leases", methods=["GET"])
    @Operation("List the leases", right="keys", query=PAGE | CONSISTENCY, response="Leases")
    def list(self, exchange: Exchange, parameters: Parameters) -> None:
        limit = limit_of(parameters)
        after = after_of(parameters, self._tokens, "leases", 0)

        def serve(state: Store) -> HttpResponse:
            found = listed_leases(state, after, limit)
            token = None if found.last is None else self._tokens.seal(("leases",), (found.last,))
            listed = [{**_lease_document(lease, state), "count": lease.keys} for lease in found.leases]
            return json_response({"leases": listed, "count": state.lease_count, "continue": token})

        self._store.read(exchange, parameters, serve)

    @app.route("/v1/leases", methods=["POST"])
    @Operation(
        "Grant a lease",
        right="keys",
        body="json",
        document="GrantLease",
        response="Lease",
        is_store_write=True,
        is_direct=True,
    )
    def grant(self, exchange: Exchange, parameters: Parameters) -> None:
        check_json_type(exchange.headers)
        ttl_ms = ttl_ms_field(json_object(exchange.body, _GRANT_FIELDS), self._store.limits)
        self._store.write(exchange, commands.grant(ttl_ms), partial(_granted, ttl_ms))

    @app.route("/v1/leases/<id>", methods=["GET"])
    @Operation(
        "Read a lease and its keys", right="keys", query=CONSISTENCY | {"limit"}, response="Lease", is_direct=True
    )
    def get(self, exchange: Exchange, parameters: Parameters) -> None:
        lease = _lease_of_path(exchange)
        limit = limit_of(parameters)

        def serve(state: Store) -> HttpResponse:
            found = living_lease(state, lease)
            keys = key_list_fields(state.lease_keys(lease, limit=limit))
            rights = {} if _may_revoke(state, lease) else {"may_revoke": False}
            return json_response({**_lease_document(found, state), **keys, "count": found.keys, **rights})

        self._store.read(exchange, parameters, serve)

    @app.route("/v1/leases/<id>", methods=["DELETE"])
    @Operation(
        "Revoke a lease and delete its keys",
        right="keys",
        passes_overload=True,
        response="RevokedLease",
        is_store_write=True,
        is_direct=True,
    )
    def revoke(self, exchange: Exchange, parameters: Parameters) -> None:
        lease = _lease_of_path(exchange)
        self._store.write(exchange, commands.revoke(lease), partial(_revoked, lease))

    @app.route("/v1/leases/<id>/keepalive", methods=["POST"])
    @Operation(
        "Renew a lease", right="keys", passes_overload=True, response="Lease", is_store_write=True, is_direct=True
    )
    def keep_alive(self, exchange: Exchange, parameters: Parameters) -> None:
        lease = _lease_of_path(exchange)
        self._store.write(exchange, commands.keepalive(lease), partial(_renewed, lease))


def _lease_of_path(exchange: Exchange) -> int:
    return number("lease", exchange.path[len(_PATH) :].partition(b"/")[0])


def _may_revoke(state: Store | PermittedState, lease: int) -> bool:
    return not isinstance(state, PermittedState) or state.may_revoke(lease)


def _lease_document(lease: LeaseView, state: Store) -> dict[str, object]:
    remaining = json_seconds(remaining_ms(lease, state))
    return {"lease": lease.lease, "ttl": json_seconds(lease.ttl_ms), "remaining": remaining}


def _granted(ttl_ms: int, result: Result) -> HttpResponse:
    return json_response({"lease": result[1], "ttl": json_seconds(ttl_ms)})


def _renewed(lease: int, result: Result) -> HttpResponse:
    return json_response({"lease": lease, "ttl": json_seconds(result[1])})


def _revoked(lease: int, result: Result) -> HttpResponse:
    return json_response({"lease": lease, "deleted": result[2], "revision": result[1]})


# -- pages ------------------------------------------------------------------------------------------------------------


def limit_of(parameters: Parameters) -> int:
    """Return the maximum length of a page.

    :raises BadRequest: ``limit`` is not a number, or out of bounds.
    """
    return number_of(parameters, "limit", highest=MAX_LISTED, default=LISTED)


def after_of[After: (bytes, int)](parameters: Parameters, tokens: ContinueTokens, what: str, beginning: After) -> After:
    """Return the last element of the previous page, from the token in ``continue``.

    :param what: name of the list; the token of another list is rejected.
    :param beginning: for the first page; sorts before all elements.
    :raises BadRequest: the token is invalid.
    """
    token = parameters.get("continue")
    if token is None:
        return beginning
    after: After = tokens.open((what,), token, (type(beginning),))[0]
    return after
