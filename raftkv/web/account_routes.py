"""Routes for logins, users, roles, tokens, namespaces and the audit trail.

They parse the requests; :class:`raftkv.access.account_management.AccountManagement` carries them out.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred

from raftkv.access.account_management import AccountKind, Document
from raftkv.access.authorizer import Authorizer, RouteRight
from raftkv.config import Limits
from raftkv.errors import BadRequest
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.web.api_schemas import MAX_TOKEN_SECONDS, account_requests
from raftkv.web.conditional_requests import refuse_conditions
from raftkv.web.http.error_responses import fail_with
from raftkv.web.http.exchange import Exchange, HttpResponse, json_response
from raftkv.web.json_documents import flag_field, json_object, milliseconds_field, text_field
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
from raftkv.web.routes import PAGE, HttpRoute, RouteMethod

#: Returns the response, given the query parameters and the JSON body.
_Handler = Callable[[Exchange, Parameters, Document], Coroutine[Any, Any, Document | HttpResponse]]

_USER: Final = frozenset({"user"})
_AUDIT: Final = PAGE | _USER | {"prefix", "from_revision", "namespace"}


def _method(
    handler: _Handler, right: RouteRight, summary: str, response: str, *, document: str = "", **more: Any
) -> RouteMethod:
    """Return the method of a route. Its body may have the fields of the schema ``document``."""
    schema = account_requests()[document] if document else {}

    def serve(exchange: Exchange, parameters: Parameters) -> None:
        def answer(found: Document | HttpResponse) -> None:
            exchange.answer(found if isinstance(found, HttpResponse) else json_response(found))

        if exchange.is_write:
            refuse_conditions(exchange.headers)
            refuse_lock(exchange.headers)
        body: Document = {}
        if exchange.body:
            check_json_type(exchange.headers)
            body = json_object(exchange.body, schema["properties"], is_secret="password" in schema["properties"])
        handled = Deferred.fromCoroutine(handler(exchange, parameters, body))
        handled.addCallback(answer).addErrback(partial(fail_with, exchange))

    return RouteMethod(
        serve=serve,
        right=right,
        summary=summary,
        body="json" if document else "none",
        document=document,
        needs_document="required" in schema,
        response=response,
        **more,
    )


class AccountRoutes:
    """Serves ``/v1/auth``, ``/v1/namespaces`` and ``/v1/audit``."""

    def __init__(self, authorizer: Authorizer, limits: Limits) -> None:
        self._limits = limits
        self._authorizer = authorizer
        self._management = authorizer.management

    def routes(self) -> tuple[HttpRoute, ...]:
        table = {
            "/v1/auth/login": {b"POST": _method(self.login, "public", "Log in", "NewToken", document="Login")},
            "/v1/auth/logout": {b"POST": _method(self.logout, "login", "Revoke the token of the request", "Empty")},
            "/v1/auth/self": {b"GET": _method(self.own_rights, "login", "Read the caller's rights", "OwnRights")},
            **self._collection("/v1/auth/users", "user"),
            **self._collection("/v1/auth/roles", "role"),
            "/v1/auth/tokens": {
                b"GET": _method(self.tokens, "login", "List tokens", "Tokens", query=_USER),
                b"POST": _method(self.add_token, "login", "Create a token", "NewToken", document="AddToken"),
            },
            "/v1/auth/tokens/{id}": {b"DELETE": _method(self.revoke_token, "login", "Revoke a token", "Empty")},
            "/v1/auth/check": {
                b"POST": _method(self.check, "admin", "Check a right of a user", "Decision", document="CheckRight")
            },
            "/v1/auth/callers": {
                b"GET": _method(
                    self.callers, "admin", "List this node's callers", "Callers", query=_USER, is_local=True
                )
            },
            "/v1/auth/close": {
                b"POST": _method(self.close, "admin", "Require credentials", "Openness", document="CloseCluster")
            },
            "/v1/auth/open": {b"POST": _method(self.open, "admin", "Serve clients without credentials", "Openness")},
            **self._collection("/v1/namespaces", "namespace"),
            "/v1/audit": {
                b"GET": _method(self.audit, "admin", "List changes and their authors", "Audit", query=_AUDIT)
            },
        }
        # Logins come in floods, which should take little time from other requests.
        return tuple(
            HttpRoute(template=path, methods=methods, is_direct=path.endswith("/login"))
            for path, methods in table.items()
        )

    def _collection(self, path: str, kind: AccountKind) -> dict[str, dict[bytes, RouteMethod]]:
        management, schema = self._management, kind.title()
        force = frozenset({"force"} if kind == "namespace" else ())

        async def listed(exchange: Exchange, parameters: Parameters, body: Document) -> Document:
            return management.listed(exchange.access, kind)

        async def get(exchange: Exchange, parameters: Parameters, body: Document) -> Document:
            return management.shown(exchange.access, kind, _name_after(path, exchange))

        async def put(exchange: Exchange, parameters: Parameters, body: Document) -> Document:
            return await management.put(exchange.access, kind, _name_after(path, exchange), body)

        async def remove(exchange: Exchange, parameters: Parameters, body: Document) -> Document:
            name = _name_after(path, exchange)
            return await management.remove(exchange.access, kind, name, force=flag_of(parameters, "force"))

        return {
            path: {b"GET": _method(listed, "admin", f"List the {kind}s", f"{schema}s")},
            path + "/{name}": {
                b"GET": _method(get, "admin", f"Read a {kind}", schema),
                b"PUT": _method(put, "admin", f"Create or change a {kind}", schema, document=f"Set{schema}"),
                b"DELETE": _method(remove, "admin", f"Remove a {kind}", "Empty", query=force),
            },
        }

    async def login(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document | HttpResponse:
        wants_cookie = flag_field(body, "cookie")
        session = await self._authorizer.login(exchange.peer, text_field(body, "user"), text_field(body, "password"))
        return _with_cookie(exchange, session, session["token"]) if wants_cookie else session

    async def logout(self, exchange: Exchange, parameters: Parameters, body: Document) -> HttpResponse:
        return _with_cookie(exchange, await self._management.end_session(exchange.access), "")

    async def own_rights(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.own_rights(exchange.access)

    async def tokens(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.tokens(exchange.access, _text(parameters, "user"))

    async def add_token(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        roles, ttl_ms = body.get("roles"), 0
        if roles is not None and (type(roles) is not list or not all(type(role) is str for role in roles)):
            raise BadRequest("roles: expected a list of names")
        if body.get("ttl") is not None:
            ttl_ms = milliseconds_field(body, "ttl", lowest=1, highest=MAX_TOKEN_SECONDS, settings="100 years")
        user, note = _optional_name(body, "user"), _optional(body, "note")
        return await self._management.add_token(exchange.access, user=user, roles=roles, ttl_ms=ttl_ms, note=note)

    async def revoke_token(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.revoke_token(exchange.access, _name_after("/v1/auth/tokens", exchange))

    async def check(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.explain(
            exchange.access,
            user=text_field(body, "user"),
            right=text_field(body, "right"),
            namespace=_optional_name(body, "namespace") or exchange.access.rights.namespace_name,
            key=_optional(body, "key").encode("utf-8"),
        )

    async def callers(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return self._management.callers(exchange.access, _text(parameters, "user"))

    async def close(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.close(exchange.access, plaintext=flag_field(body, "plaintext"))

    async def open(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        return await self._management.open(exchange.access)

    async def audit(self, exchange: Exchange, parameters: Parameters, body: Document) -> Document:
        of_path = exchange.access.rights.namespace_name
        return self._management.audit(
            exchange.access,
            prefix=text_of(parameters, "prefix", self._limits.max_key_bytes) or b"",
            user=_text(parameters, "user"),
            namespace=_text(parameters, "namespace") or ("" if of_path == DEFAULT_NAMESPACE else of_path),
            from_revision=number_of(parameters, "from_revision", lowest=0),
            limit=limit_of(parameters),
            position=_text(parameters, "continue"),
        )


def _name_after(path: str, exchange: Exchange) -> str:
    return percent_decoded("name", exchange.path[len(path) + 1 :].removesuffix(b"/")).decode("utf-8", "replace")


def _text(parameters: Parameters, name: str) -> str:
    return parameters.get(name, b"").decode("utf-8", "replace")


def _optional(body: Document, name: str) -> str:
    return "" if body.get(name) is None else text_field(body, name)


def _optional_name(body: Document, field: str) -> str:
    # An unset variable of a script must not select the default, such as the administrator as the user of a token.
    if body.get(field) == "":
        raise BadRequest(f"{field}: must not be empty; omit it for the default")
    return _optional(body, field)


def _with_cookie(exchange: Exchange, document: Document, token: str) -> HttpResponse:
    response = json_response(document)
    is_tls = exchange.peer.is_tls or exchange.headers.get(b"origin", b"").startswith(b"https:")  # or that of a proxy
    return response._replace(headers=(*response.headers, cookie_header(token, is_tls=is_tls)))
