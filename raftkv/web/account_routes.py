"""Routes for logins, users, roles, tokens, namespaces and the audit trail.

They parse the requests; :class:`raftkv.access.account_management.AccountManagement` carries them out.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.interfaces import IReactorTime

from raftkv.access.account_management import Document
from raftkv.access.authorizer import Authorizer, RouteRight
from raftkv.config import Limits
from raftkv.errors import BadRequest, OutcomeUnknown, RaftKVError
from raftkv.interfaces import INode
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.web.api_schemas import MAX_TOKEN_SECONDS, account_requests
from raftkv.web.conditional_requests import refuse_conditions
from raftkv.web.http.error_responses import error_response, fail_with
from raftkv.web.http.exchange import Exchange, HttpResponse, json_response
from raftkv.web.json_documents import flag_field, json_object, milliseconds_field, text_field
from raftkv.web.klein_app import app
from raftkv.web.lease_routes import limit_of
from raftkv.web.request_credentials import cookie_header
from raftkv.web.request_parameters import (
    Parameters,
    check_json_type,
    flag_of,
    number_of,
    percent_decoded,
    refuse_lock,
    text_of,
)
from raftkv.web.routes import PAGE, Operation

#: Returns the response, given the query parameters and the JSON body.
_Coroutine = Callable[["AccountRoutes", Exchange, Parameters, Document], Coroutine[Any, Any, Document | HttpResponse]]

LOGOUT_PATH: Final = "/v1/auth/logout"

_COOKIE_LOGOUT_SECONDS: Final = 2.0  # a browser stays logged in until it has the response
_USER: Final = frozenset({"user"})
_AUDIT: Final = PAGE | _USER | {"prefix", "from_revision", "namespace"}


def _operation(
    summary: str, *, right: RouteRight, document: str = "", **more: Any
) -> Callable[[_Coroutine], Callable[[AccountRoutes, Exchange, Parameters], None]]:
    """Like :class:`Operation`, for a coroutine. The body may have the fields of the schema ``document``."""
    schema = account_requests()[document] if document else {}
    if document:
        more |= {"body": "json", "document": document, "needs_document": "required" in schema}

    def declare(handler: _Coroutine) -> Callable[[AccountRoutes, Exchange, Parameters], None]:
        @Operation(summary, right=right, **more)
        def serve(routes: AccountRoutes, exchange: Exchange, parameters: Parameters) -> None:
            def answer(found: Document | HttpResponse) -> None:
                exchange.answer(found if isinstance(found, HttpResponse) else json_response(found))

            if exchange.is_write:
                refuse_conditions(exchange.headers)
                refuse_lock(exchange.headers)
            body: Document = {}
            if exchange.body:
                check_json_type(exchange.headers)
                body = json_object(exchange.body, schema["properties"], is_secret="password" in schema["properties"])
            handled = Deferred.fromCoroutine(handler(routes, exchange, parameters, body))
            handled.addCallback(answer).addErrback(partial(fail_with, exchange))

        return serve

    return declare


class AccountRoutes:
    """Serves ``/v1/auth``, ``/v1/namespaces`` and ``/v1/audit``."""

    def __init__(self, node: INode, authorizer: Authorizer, limits: Limits, clock: IReactorTime) -> None:
        self._node = node
        self._clock = clock
        self._limits = limits
        self._authorizer = authorizer
        self._management = authorizer.management

    # Logins come in floods, which should take little time from other requests.
    @app.route("/v1/auth/login", methods=["POST"])
    @_operation("Log in", right="public", response="NewToken", document="Login", is_direct=True)
    async def login(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document | HttpResponse:
        wants_cookie = flag_field(body, "cookie")
        user, password = text_field(body, "user"), text_field(body, "password")
        session = await self._authorizer.login(exchange.peer, user, password, has_left=exchange.has_left)
        return self._with_cookie(exchange, json_response(session), session["token"]) if wants_cookie else session

    @app.route(LOGOUT_PATH, methods=["POST"])
    @_operation("Revoke the token of the request", right="login", response="Empty")
    async def logout(self, exchange: Exchange, parameters: Parameters, body: Document) -> HttpResponse:
        ended = Deferred.fromCoroutine(self._management.end_session(exchange.access))
        if exchange.access.rights.tally.how == "cookie":
            ended.addTimeout(_COOKIE_LOGOUT_SECONDS, self._clock)
        try:
            response = json_response(await ended)
        except DeferredTimeout:
            response = error_response(OutcomeUnknown("the revocation of the token is not committed yet"), is_write=True)
        except RaftKVError as error:
            response = error_response(error, is_write=True)
        return self._with_cookie(exchange, response, "")

    def _with_cookie(self, exchange: Exchange, response: HttpResponse, token: str) -> HttpResponse:
        is_tls = exchange.peer.is_tls or exchange.headers.get(b"origin", b"").startswith(b"https:")  # or of a proxy
        cookie = cookie_header(token, self._node.leadership().history_id, is_tls=is_tls)
        return response._replace(headers=(*response.headers, cookie))

    @app.route("/v1/auth/self", methods=["GET"])
    @_operation("Read the caller's rights", right="login", response="OwnRights")
    async def own_rights(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.own_rights(exchange.access)

    @app.route("/v1/auth/users", methods=["GET"])
    @_operation("List the users", right="admin", response="Users")
    async def users(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.listed(exchange.access, "user")

    @app.route("/v1/auth/users/<path:name>", methods=["GET"])
    @_operation("Read a user", right="admin", response="User")
    async def get_user(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.shown(exchange.access, "user", _name_of(exchange))

    @app.route("/v1/auth/users/<path:name>", methods=["PUT"])
    @_operation("Create or change a user", right="admin", response="User", document="SetUser")
    async def put_user(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.put(exchange.access, "user", _name_of(exchange), body)

    @app.route("/v1/auth/users/<path:name>", methods=["DELETE"])
    @_operation("Remove a user", right="admin", response="Empty")
    async def remove_user(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.remove(exchange.access, "user", _name_of(exchange), force=False)

    @app.route("/v1/auth/passwords", methods=["GET"])
    @_operation("List fingerprints of the password hashes", right="admin", response="Fingerprints")
    async def password_fingerprints(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.password_fingerprints(exchange.access)

    @app.route("/v1/auth/roles", methods=["GET"])
    @_operation("List the roles", right="admin", response="Roles")
    async def roles(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.listed(exchange.access, "role")

    @app.route("/v1/auth/roles/<path:name>", methods=["GET"])
    @_operation("Read a role", right="admin", response="Role")
    async def get_role(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.shown(exchange.access, "role", _name_of(exchange))

    @app.route("/v1/auth/roles/<path:name>", methods=["PUT"])
    @_operation("Create or change a role", right="admin", response="Role", document="SetRole")
    async def put_role(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.put(exchange.access, "role", _name_of(exchange), body)

    @app.route("/v1/auth/roles/<path:name>", methods=["DELETE"])
    @_operation("Remove a role", right="admin", response="Empty")
    async def remove_role(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.remove(exchange.access, "role", _name_of(exchange), force=False)

    @app.route("/v1/auth/tokens", methods=["GET"])
    @_operation("List tokens", right="login", response="Tokens", query=_USER)
    async def tokens(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.tokens(exchange.access, _text(parameters, "user"))

    @app.route("/v1/auth/tokens", methods=["POST"])
    @_operation("Create a token", right="login", response="NewToken", document="AddToken")
    async def add_token(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        roles, ttl_ms = body.get("roles"), 0
        if roles is not None and (type(roles) is not list or not all(type(role) is str for role in roles)):
            raise BadRequest("roles: expected a list of names")
        if body.get("ttl") is not None:
            ttl_ms = milliseconds_field(body, "ttl", lowest=1, highest=MAX_TOKEN_SECONDS, settings="100 years")
        user, note = _optional_name(body, "user"), _optional(body, "note")
        return await self._management.add_token(exchange.access, user=user, roles=roles, ttl_ms=ttl_ms, note=note)

    @app.route("/v1/auth/tokens/<id>", methods=["DELETE"])
    @_operation("Revoke a token", right="login", response="Empty")
    async def revoke_token(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.revoke_token(exchange.access, _name_of(exchange))

    @app.route("/v1/auth/check", methods=["POST"])
    @_operation("Check a right of a user", right="admin", response="Decision", document="CheckRight")
    async def check(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.explain(
            exchange.access,
            user=text_field(body, "user"),
            right=text_field(body, "right"),
            namespace=_optional_name(body, "namespace") or exchange.access.rights.namespace_name,
            key=_optional(body, "key").encode("utf-8"),
        )

    @app.route("/v1/auth/callers", methods=["GET"])
    @_operation("List this node's callers", right="admin", response="Callers", query=_USER, is_local=True)
    async def callers(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.callers(exchange.access, _text(parameters, "user"))

    @app.route("/v1/auth/close", methods=["POST"])
    @_operation("Require credentials", right="admin", response="Openness", document="CloseCluster")
    async def close(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.close(exchange.access, plaintext=flag_field(body, "plaintext"))

    @app.route("/v1/auth/open", methods=["POST"])
    @_operation("Serve clients without credentials", right="admin", response="Openness")
    async def open(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.open(exchange.access)

    @app.route("/v1/namespaces", methods=["GET"])
    @_operation("List the namespaces", right="admin", response="Namespaces")
    async def namespaces(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.listed(exchange.access, "namespace")

    @app.route("/v1/namespaces/<path:name>", methods=["GET"])
    @_operation("Read a namespace", right="admin", response="Namespace")
    async def get_namespace(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.shown(exchange.access, "namespace", _name_of(exchange))

    @app.route("/v1/namespaces/<path:name>", methods=["PUT"])
    @_operation("Create or change a namespace", right="admin", response="Namespace", document="SetNamespace")
    async def put_namespace(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.put(exchange.access, "namespace", _name_of(exchange), body)

    @app.route("/v1/namespaces/<path:name>", methods=["DELETE"])
    @_operation("Remove a namespace", right="admin", response="Empty", query=frozenset({"force"}))
    async def remove_namespace(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        name, force = _name_of(exchange), flag_of(parameters, "force")
        return await self._management.remove(exchange.access, "namespace", name, force=force)

    @app.route("/v1/audit", methods=["GET"])
    @_operation("List changes and their authors", right="admin", response="Audit", query=_AUDIT)
    async def audit(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        of_path = exchange.access.rights.namespace_name
        return await self._management.audit(
            exchange.access,
            prefix=text_of(parameters, "prefix", self._limits) or b"",
            user=_text(parameters, "user"),
            namespace=_text(parameters, "namespace") or ("" if of_path == DEFAULT_NAMESPACE else of_path),
            from_revision=number_of(parameters, "from_revision", lowest=0),
            limit=limit_of(parameters),
            position=_text(parameters, "continue"),
        )


def _name_of(exchange: Exchange) -> str:
    """Return the parameter at the end of the path."""
    raw = exchange.path[exchange.route.index("{") :]
    return percent_decoded("name", raw.removesuffix(b"/")).decode("utf-8", "replace")


def _text(parameters: Parameters, name: str) -> str:
    return parameters.get(name, b"").decode("utf-8", "replace")


def _optional(body: Document, name: str) -> str:
    return "" if body.get(name) is None else text_field(body, name)


def _optional_name(body: Document, field: str) -> str:
    # An unset variable of a script must not select the default, such as the administrator as the user of a token.
    if body.get(field) == "":
        raise BadRequest(f"{field}: must not be empty; omit it for the default")
    return _optional(body, field)
