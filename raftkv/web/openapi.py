"""Describes the HTTP API in OpenAPI 3.1, from the declarations of its routes: ``GET /openapi.json``."""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from raftkv import __version__
from raftkv.config import Limits
from raftkv.web.api_schemas import (
    ACCOUNT_NAME,
    INTEGER,
    LEASE_ID,
    LISTED_LIMIT,
    MEMBER_ID,
    NAMESPACE_NAME,
    Schema,
    document_schemas,
    parameter_schemas,
    reference,
)
from raftkv.web.http.exchange import Exchange, json_response
from raftkv.web.key_routes import KEY_ROUTE
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import LARGEST_INTEGER, MAX_CLIENT_ID_BYTES, Parameters
from raftkv.web.route_details import DETAILS, GENERAL
from raftkv.web.routes import BYTES_TYPE, EVENT_STREAM_TYPE, HttpRoute, Operation, RouteMethod

_SCHEMES: Final = {scheme: {"type": "http", "scheme": scheme} for scheme in ("bearer", "basic")}
_PATH_PARAMETER: Final = re.compile(r"\{(\w+)\}")
_LISTS: Final = ("/v1/leases", "/v1/locks", "/v1/watches", "/v1/audit")  #: with a maximum for ``limit``

_HEADERS: Final[Mapping[str, tuple[str, Schema]]] = {
    "X-Client-Id": (
        "id of the client, for writes that are applied once; needs X-Request-Seq",
        {"type": "string", "pattern": r"^[!-+\--~]+$", "maxLength": MAX_CLIENT_ID_BYTES},
    ),
    "X-Request-Seq": (
        "number of the write, different for each write of the client; needs X-Client-Id",
        {**INTEGER, "minimum": 0, "maximum": LARGEST_INTEGER},
    ),
    "X-Lock": (
        "apply the write only if the lock is held with this token: `name=token`, the name percent-encoded",
        {"type": "string", "pattern": "^[A-Za-z0-9_.~%-]+=[1-9][0-9]{0,17}$"},
    ),
}
_CONDITIONS: Final = {
    "If-Match": 'only if the key has this `mod_revision`, in quotes: `"7"`; `*`: only if it exists',
    "If-None-Match": "only if the key has another `mod_revision`; `*`: only if it does not exist",
}
_BYTES: Final[Schema] = {"type": "string", "format": "binary"}
_OTHER_FORMS: Final = {
    BYTES_TYPE: f"with `Accept: {BYTES_TYPE}`, the raw value instead",
    EVENT_STREAM_TYPE: f"without `poll`, an endless `{EVENT_STREAM_TYPE}` instead",
    "text/html": "with `Accept: text/html`, a page instead",
}


class OpenApiRoute:
    """Serves the description of all routes.

    :ivar described: the routes, set after all are known.
    """

    def __init__(self, limits: Limits) -> None:
        self.described: Iterable[HttpRoute] = ()
        self._limits = limits

    @app.route("/openapi.json", methods=["GET"])
    @Operation("Describe this API in OpenAPI", right="public", response="OpenApi")
    def get(self, exchange: Exchange, parameters: Parameters) -> None:
        exchange.answer(json_response(openapi_document(self.described, self._limits)))


def openapi_document(routes: Iterable[HttpRoute], limits: Limits) -> dict[str, Any]:
    """Return the description of some routes.

    :param limits: of the node; the schemas contain them.
    """
    query = parameter_schemas(limits)
    paths = {
        route.template: {
            method.decode("ascii").lower(): _operation(route, method, entry, query)
            for method, entry in route.methods.items()
            if method != b"OPTIONS"
        }
        for route in routes
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "raftkv", "version": __version__, "description": GENERAL},
        "servers": [{"url": "/"}],
        "paths": paths,
        "security": [{}, *({scheme: []} for scheme in _SCHEMES)],  # an open cluster needs none
        "components": {"schemas": document_schemas(limits), "securitySchemes": _SCHEMES},
    }


def _operation(
    route: HttpRoute, method: bytes, entry: RouteMethod, query: Mapping[str, tuple[str, Schema]]
) -> dict[str, Any]:
    parameters = [
        _parameter("path", name, "", _path_schema(name, route.template))
        for name in _PATH_PARAMETER.findall(route.template)
    ]
    for name in sorted(entry.query):
        description, schema = query[name]
        if name == "limit" and route.template.startswith(_LISTS):
            schema = LISTED_LIMIT
        elif name == "from_revision" and route.template == "/v1/audit":
            schema = {**schema, "minimum": 0}  # accounts can change before the first key does
        parameters.append(_parameter("query", name, description, schema, is_required=name in entry.required))
    if entry.is_store_write:
        parameters += [_parameter("header", name, *described) for name, described in _HEADERS.items()]
    if route.template == KEY_ROUTE:
        parameters += [_parameter("header", name, text, {"type": "string"}) for name, text in _CONDITIONS.items()]
    operation: dict[str, Any] = {
        "summary": entry.summary,
        "x-right": entry.right,
        "tags": [_tag(route.template)],
        "operationId": _operation_id(method, route.template),
        "parameters": parameters,
        "responses": _responses(entry),
    }
    if details := DETAILS.get(f"{method.decode('ascii')} {route.template}"):
        operation["description"] = details
    if entry.body == "value":
        operation["requestBody"] = {"content": {BYTES_TYPE: {"schema": _BYTES}}}
    elif entry.body == "json":
        content = {"application/json": {"schema": reference(entry.document)}}
        operation["requestBody"] = {"required": entry.needs_document, "content": content}
    return operation


def _path_schema(name: str, template: str) -> Schema:
    if template.startswith("/v1/namespaces/"):
        return NAMESPACE_NAME
    if template.startswith("/v1/auth/"):
        return ACCOUNT_NAME
    if name != "id":
        return {"type": "string", "minLength": 1}
    return MEMBER_ID if template.startswith("/v1/cluster/") else LEASE_ID


def _parameter(place: str, name: str, description: str, schema: Schema, *, is_required: bool = False) -> dict[str, Any]:
    parameter = {"name": name, "in": place, "required": is_required or place == "path", "schema": schema}
    return {**parameter, "description": description} if description else parameter


def _responses(entry: RouteMethod) -> dict[str, Any]:
    if entry.response:  # a generated client reads only one type, so the others are described in words
        content = {"application/json": {"schema": reference(entry.response)}}
        description = "; ".join(["success", *(_OTHER_FORMS[each] for each in entry.media_types)])
    else:
        content = {each: {"schema": _BYTES if each == BYTES_TYPE else {"type": "string"}} for each in entry.media_types}
        description = "success"
    responses: dict[str, Any] = {"200": {"description": description, "content": content}}
    if BYTES_TYPE in entry.media_types:
        responses["304"] = {"description": "the client has the current representation"}
    if entry.media_types == (BYTES_TYPE,) and not entry.response:
        responses["206"] = {"description": "the requested part", "content": content}
    if EVENT_STREAM_TYPE in entry.media_types:
        responses["204"] = {"description": "the next events have been compacted; do not reconnect"}
    error = {"application/json": {"schema": reference("Error")}}
    return {**responses, "default": {"description": "an error", "content": error}}


def _tag(template: str) -> str:
    """Return the group of a route: ``leases`` for ``/v1/leases/{id}``."""
    parts = template.strip("/").split("/")
    return parts[1] if parts[0] == "v1" else "node" if parts[0] not in ("get", "set", "delete") else "kv"


def _operation_id(method: bytes, template: str) -> str:
    """Return a unique name that code generators can use, such as ``get_v1_kv_key``."""
    return "_".join([method.decode("ascii").lower(), *re.findall(r"\w+", template)])
