"""Serves the dashboard: the page at ``/``, and its files under ``/dashboard/``.

The page itself reads and changes everything through the JSON API. ``/`` is also the default check of load balancers, so
only clients that prefer HTML get the page, with the status of the check.
"""

import gzip
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from importlib.resources import files
from typing import Final

import msgspec

from raftkv.errors import NotFound
from raftkv.interfaces import INode
from raftkv.monitoring.alarms import ALARMS, DISK_ADVICE, SILENT_ADVICE, SLOW_ADVICE
from raftkv.monitoring.fault_tolerance import STUCK_ADVICE
from raftkv.web.conditional_requests import tag_is_listed
from raftkv.web.http.exchange import NO_STORE, Exchange, Headers, HttpResponse
from raftkv.web.http.request_parser import shown
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import Parameters, accepts_gzip, prefers_html
from raftkv.web.routes import Operation, Serve

_PATH: Final = b"/dashboard/"
_PAGE: Final = "index.html"
_TYPES: Final = {
    "css": b"text/css; charset=utf-8",
    "html": b"text/html; charset=utf-8",
    "js": b"text/javascript; charset=utf-8",
    "svg": b"image/svg+xml",
    "txt": b"text/plain; charset=utf-8",
}
_MEDIA_TYPES: Final = tuple(content_type.decode("ascii").partition(";")[0] for content_type in _TYPES.values())
_REVALIDATE: Final = (b"Cache-Control", b"no-cache")

#: Even if a key or value got into the page as HTML, it could neither run scripts nor send anything elsewhere.
_PROTECTION: Final[Headers] = (
    (
        b"Content-Security-Policy",
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    (b"X-Content-Type-Options", b"nosniff"),
    (b"Referrer-Policy", b"no-referrer"),
)


@dataclass(frozen=True, kw_only=True)
class _File:
    """A file of the dashboard, as it is sent.

    :ivar tag: the content of its ``ETag``; that of the compressed form ends with ``-gzip``.
    """

    content_type: bytes
    body: bytes
    tag: bytes

    @cached_property
    def compressed(self) -> bytes:
        return gzip.compress(self.body, mtime=0)


def _read_files() -> dict[str, _File]:
    folder = files("raftkv.web") / "dashboard"
    names = [entry.name for entry in folder.iterdir()]
    names += [f"vendor/{entry.name}" for entry in (folder / "vendor").iterdir()]
    found = {name: _file(name, (folder / name).read_bytes()) for name in names if _extension(name) in _TYPES}
    alarms = {alarm.name: {"meaning": alarm.meaning, "advice": alarm.advice} for alarm in ALARMS}
    advice = {"disk": DISK_ADVICE, "silent": SILENT_ADVICE, "slow": SLOW_ADVICE, "stuck": STUCK_ADVICE}
    for name, table in (("alarms.js", alarms), ("advice.js", advice)):
        found[name] = _file(name, b"export default %b;\n" % msgspec.json.encode(table))
    return found


def _extension(name: str) -> str:
    return name.rpartition(".")[2]


def _file(name: str, body: bytes) -> _File:
    return _File(
        content_type=_TYPES[_extension(name)],
        body=body,
        tag=blake2b(body, digest_size=12).hexdigest().encode("ascii"),
    )


# At import: later, the package may have been upgraded, or the process may run as a user who cannot read it.
_FILES = _read_files()


class DashboardRoutes:
    """Serves the page and its files.

    :param check: answers the check of a load balancer.
    """

    def __init__(self, node: INode, check: Serve) -> None:
        self._node = node
        self._check = check

    @app.route("/", methods=["GET"])
    @Operation(
        "The dashboard for browsers, and the health check for all others",
        right="public",
        response="Health",
        media_types=("text/html",),
    )
    def page(self, exchange: Exchange, parameters: Parameters) -> None:
        if not prefers_html(exchange.headers):
            self._check(exchange, parameters)
            return
        is_ready = self._node.is_ready()[0]
        response = _response(exchange, _FILES[_PAGE], may_be_cached=is_ready)
        if not is_ready:
            headers = tuple(header for header in response.headers if header[0] not in (b"ETag", b"Cache-Control"))
            response = HttpResponse(503, (*headers, NO_STORE), response.body)
        exchange.answer(response)

    @app.route("/", methods=["OPTIONS"])
    @Operation("Whether the node can serve clients", right="public", response="Health")
    def check(self, exchange: Exchange, parameters: Parameters) -> None:
        self._check(exchange, parameters)

    @app.route("/dashboard/<path:name>", methods=["GET"])
    @Operation("A file of the dashboard", right="public", media_types=_MEDIA_TYPES)
    def file(self, exchange: Exchange, parameters: Parameters) -> None:
        name = exchange.path[len(_PATH) :]
        file = _FILES.get(name.decode("ascii", "replace"))
        if file is None:
            raise NotFound(f"unknown path {shown(exchange.path)}")
        exchange.answer(_response(exchange, file))


def _response(exchange: Exchange, file: _File, *, may_be_cached: bool = True) -> HttpResponse:
    headers = exchange.headers
    is_compressed = accepts_gzip(headers)
    tags = [b'"%b"' % file.tag, b'"%b-gzip"' % file.tag]
    shared: Headers = (_REVALIDATE, (b"ETag", tags[is_compressed]), (b"Vary", b"Accept, Accept-Encoding"))
    if may_be_cached and tag_is_listed(headers.get(b"if-none-match", b""), tags, weakly=True):
        return HttpResponse(304, shared, b"")
    encoding: Headers = ((b"Content-Encoding", b"gzip"),) if is_compressed else ()
    body = file.compressed if is_compressed else file.body
    return HttpResponse(200, ((b"Content-Type", file.content_type), *encoding, *shared, *_PROTECTION), body)
