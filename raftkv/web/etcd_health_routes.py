"""etcd's health checks over HTTP, so that existing probes and load balancers continue to work. They need no login."""

from typing import Final
from urllib.parse import parse_qs

from raftkv.etcd.cluster_service import FULL_DISK_ALARMS
from raftkv.interfaces import INode
from raftkv.web.http.exchange import NO_STORE, Exchange, Headers, HttpResponse, json_response
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import Parameters
from raftkv.web.routes import Operation

_TEXT: Final[Headers] = ((b"Content-Type", b"text/plain; charset=utf-8"), NO_STORE)
_OK: Final = HttpResponse(200, _TEXT, b"ok\n")


class EtcdHealthRoutes:
    """Serves ``/health``, ``/livez`` and ``/readyz``. The reasons name no members and no addresses."""

    def __init__(self, node: INode) -> None:
        self._node = node

    @app.route("/health", methods=["GET", "OPTIONS"])
    @Operation("etcd's health check", right="public", checks_query=False)
    def health(self, exchange: Exchange, parameters: Parameters) -> None:
        query = parse_qs(exchange.query.decode("latin-1"))
        reason = "" if query.get("serializable") == ["true"] else self._reason_not_ready()
        if "NOSPACE" not in query.get("exclude", ()) and FULL_DISK_ALARMS.intersection(self._node.status()["alarms"]):
            reason = "ALARM NOSPACE"
        document = {"health": "false" if reason else "true", "reason": reason}
        exchange.answer(json_response(document, 503 if reason else 200))

    @app.route("/livez", methods=["GET", "OPTIONS"])
    @Operation("etcd's health check", right="public", checks_query=False)
    def live(self, exchange: Exchange, parameters: Parameters) -> None:
        exchange.answer(_OK)

    @app.route("/readyz", methods=["GET", "OPTIONS"])
    @Operation("etcd's health check", right="public", checks_query=False)
    def ready(self, exchange: Exchange, parameters: Parameters) -> None:
        excluded = parse_qs(exchange.query.decode("latin-1")).get("exclude", ())
        reason = "" if "linearizable_read" in excluded else self._reason_not_ready()
        failure = f"[-]linearizable_read failed: {reason}\n".encode()
        exchange.answer(HttpResponse(503, _TEXT, failure) if reason else _OK)

    def _reason_not_ready(self) -> str:
        if self._node.is_ready()[0]:
            return ""
        return "RAFT NO LEADER" if self._node.leadership().leader is None else "NOT READY"
