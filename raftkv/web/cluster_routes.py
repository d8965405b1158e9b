"""Routes for operators and their tools: status, health and metrics of the node, members and leadership of the cluster.

The node checks the documents that describe a change of the members, since the RPC port accepts them too.
"""

from collections.abc import Callable, Generator, Mapping
from dataclasses import asdict
from typing import Any, Final

from prometheus_client import CollectorRegistry
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from raftkv.access.default_access import PUBLIC_REASONS
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.errors import BadRequest, ConfigurationError, NoLeader, RaftKVError
from raftkv.etcd.cluster_service import as_reached
from raftkv.interfaces import INode
from raftkv.monitoring.fault_tolerance import PAUSE_SECONDS, FaultTolerance, ToleranceCheck
from raftkv.web.conditional_requests import refuse_conditions
from raftkv.web.http.error_responses import fail, fail_with
from raftkv.web.http.exchange import NO_STORE, Exchange, Headers, HttpResponse, json_response
from raftkv.web.http.request_parser import shown
from raftkv.web.json_documents import json_object
from raftkv.web.klein_app import app
from raftkv.web.prometheus_metrics import metrics_text
from raftkv.web.request_parameters import Parameters, check_json_type, flag_of, percent_decoded, refuse_lock
from raftkv.web.routes import Operation

_MEMBERS_PATH: Final = b"/v1/cluster/members/"
_METRICS: Final[Headers] = ((b"Content-Type", CONTENT_TYPE_PLAIN_0_0_4.encode("ascii")), NO_STORE)
_ALLOW: Final[Headers] = ((b"Allow", b"GET, HEAD, OPTIONS"),)
_FORCE: Final = frozenset({"force"})
_CHANGE_FIELDS: Final = frozenset(
    ("id", "raft_addr", "rpc_addr", "http_addr", "role", "add", "remove", "promote", "demote", "force")
)


class NotReady(RaftKVError):
    """The node knows no leader or has not caught up; the message says which."""

    code = "not_ready"
    retry_after_seconds = 1.0


class NodeRoutes:
    """Serves the state of the node, without waiting for a leader."""

    def __init__(
        self,
        node: INode,
        registry: CollectorRegistry,
        reload: Callable[[], dict[str, list[str]]],
        guessed_http_addr: str,
        clock: IReactorTime,
    ) -> None:
        self._clock = clock
        self._turns = TurnBudget(clock)
        self._guessed_http_addr = guessed_http_addr
        self._reload = reload
        self._node = node
        self._registry = registry

    @app.route("/v1/status", methods=["GET"])
    @Operation("State of this node", right="monitor", response="Status")
    def status(self, exchange: Exchange, parameters: Parameters) -> None:
        exchange.answer(json_response(self._node.status()))

    @app.route("/v1/cluster", methods=["GET"])
    @Operation("Members of the cluster", right="monitor", response="Cluster")
    def cluster(self, exchange: Exchange, parameters: Parameters) -> None:
        host = b"" if exchange.peer.is_control else exchange.headers.get(b"host", b"")
        _answer_when_done(exchange, self._node.cluster().addCallback(as_reached, self._guessed_http_addr, host))

    @app.route("/v1/cluster/addresses", methods=["GET"])
    @Operation("Addresses of the members, as this node knows them", right="login", response="Addresses")
    def addresses(self, exchange: Exchange, parameters: Parameters) -> None:
        members = self._node.local_cluster()["members"]
        exchange.answer(json_response({"members": [{"http_addr": each["http_addr"]} for each in members]}))

    @app.route("/v1/cluster/status", methods=["GET"])
    @Operation("State of all members", right="monitor", response="MemberStatuses")
    def member_statuses(self, exchange: Exchange, parameters: Parameters) -> None:
        _answer_when_done(exchange, self._node.member_statuses())

    @app.route("/v1/cluster/fault-tolerance", methods=["GET"])
    @Operation("Whether the cluster can lose a node now", right="monitor", response="FaultTolerance")
    def fault_tolerance(self, exchange: Exchange, parameters: Parameters) -> None:
        _answer_when_done(exchange, ensureDeferred(fault_tolerance_of(self._node, self._clock)).addCallback(asdict))

    @app.route("/v1/reload", methods=["POST"])
    @Operation("Read this node's configuration file again", right="operate", is_local=True, response="Reloaded")
    def reload(self, exchange: Exchange, parameters: Parameters) -> None:
        refuse_lock(exchange.headers)
        refuse_conditions(exchange.headers)
        if not exchange.peer.is_control and not self._node.local_cluster()["members"]:
            raise NoLeader("this node does not know the accounts of its cluster yet; use its control socket or SIGHUP")
        try:
            changes = self._reload()
        except ConfigurationError as error:
            raise BadRequest(str(error)) from None
        exchange.answer(json_response(changes))

    # Load balancers also check with OPTIONS, and read only the status, so it must be the same.
    @app.route("/health/live", methods=["GET", "OPTIONS"])
    @Operation("Whether the process responds", right="public", response="Health")
    def live(self, exchange: Exchange, parameters: Parameters) -> None:
        exchange.answer(_healthy(exchange, "live"))

    @app.route("/health/ready", methods=["GET", "OPTIONS"])
    @Operation("Whether the node can serve clients", right="public", response="Health")
    def ready(self, exchange: Exchange, parameters: Parameters) -> None:
        is_ready, reason = self._node.is_ready()
        if not is_ready:
            may_know = exchange.access.may_monitor or exchange.peer.is_control  # also before the accounts are known
            raise NotReady(reason if may_know or reason in PUBLIC_REASONS else "the node is not ready")
        exchange.answer(_healthy(exchange, "ready"))

    @app.route("/metrics", methods=["GET"])
    @Operation("Metrics for Prometheus", right="monitor", media_types=("text/plain",))
    def metrics(self, exchange: Exchange, parameters: Parameters) -> None:
        self._continue_metrics(exchange, metrics_text(self._registry, self._node))

    def _continue_metrics(self, exchange: Exchange, steps: Generator[None, None, bytes]) -> None:
        try:
            next(steps)
        except StopIteration as finished:
            exchange.answer(HttpResponse(200, _METRICS, finished.value))
        except Exception as error:
            fail(exchange, error)
        else:
            self._turns.later(lambda: self._continue_metrics(exchange, steps))


class MemberRoutes:
    """Serves changes of the members and of the leadership. The response follows when the change is done."""

    def __init__(self, node: INode) -> None:
        self._node = node

    @app.route("/v1/cluster/members", methods=["POST"])
    @Operation(
        "Add, remove, promote or demote members",
        right="operate",
        body="json",
        document="ChangeMembers",
        response="Cluster",
    )
    def change(self, exchange: Exchange, parameters: Parameters) -> None:
        _refuse_dependencies(exchange.headers)
        check_json_type(exchange.headers)
        _answer_when_done(exchange, self._node.change_members(json_object(exchange.body, _CHANGE_FIELDS)))

    @app.route("/v1/cluster/members/<id>", methods=["DELETE"])
    @Operation("Remove a member", right="operate", query=_FORCE, response="Cluster")
    def remove(self, exchange: Exchange, parameters: Parameters) -> None:
        self._change_one("remove", exchange, parameters)

    @app.route("/v1/cluster/members/<id>/promote", methods=["POST"])
    @Operation("Make a learner a voter", right="operate", query=_FORCE, response="Cluster")
    def promote(self, exchange: Exchange, parameters: Parameters) -> None:
        self._change_one("promote", exchange, parameters)

    def _change_one(self, change: str, exchange: Exchange, parameters: Parameters) -> None:
        _refuse_dependencies(exchange.headers)
        document = {change: [_member_of_path(exchange)], "force": flag_of(parameters, "force")}
        _answer_when_done(exchange, self._node.change_members(document))

    @app.route("/v1/cluster/transfer-leadership", methods=["POST"])
    @Operation(
        "Transfer the leadership",
        right="operate",
        body="json",
        document="TransferLeadership",
        needs_document=False,
        response="Leadership",
    )
    def transfer(self, exchange: Exchange, parameters: Parameters) -> None:
        _refuse_dependencies(exchange.headers)
        check_json_type(exchange.headers)
        document = json_object(exchange.body, ("to",)) if exchange.body else {}
        _answer_when_done(exchange, self._node.transfer_leadership(document))


async def fault_tolerance_of(node: INode, clock: IReactorTime) -> FaultTolerance:
    """Return whether the cluster of a node can lose a voter; takes some seconds if a voter lags."""
    check = ToleranceCheck()
    while (answer := check.answer(await node.cluster(), await node.member_statuses(), clock.seconds())) is None:
        await deferLater(clock, PAUSE_SECONDS)
    return answer


def _healthy(exchange: Exchange, status: str) -> HttpResponse:
    response = json_response({"status": status})
    return response._replace(headers=response.headers + _ALLOW) if exchange.method == b"OPTIONS" else response


def _refuse_dependencies(headers: Mapping[bytes, bytes]) -> None:
    """Reject conditions and locks, which a change of the members would ignore."""
    refuse_conditions(headers)
    refuse_lock(headers)


def _member_of_path(exchange: Exchange) -> str:
    raw = exchange.path[len(_MEMBERS_PATH) :].partition(b"/")[0]
    try:
        return percent_decoded("id", raw).decode("utf-8")
    except UnicodeDecodeError:
        raise BadRequest(f"id: not valid UTF-8: {shown(raw)}") from None


def _answer_when_done(exchange: Exchange, done: Deferred[dict[str, Any]]) -> None:
    def answered(document: dict[str, Any]) -> None:
        exchange.answer(json_response(document))

    def failed(failure: Failure) -> None:
        fail_with(exchange, failure)

    done.addCallback(answered).addErrback(failed)
