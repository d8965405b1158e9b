"""etcd's Cluster and Maintenance services, as far as they have a meaning for raftkv."""

from typing import Any, Final

from raftkv.config import Address
from raftkv.errors import BadRequest, Compacted, Conflict, FutureRevision
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, result_of, successful
from raftkv.etcd.etcd_errors import NOT_FOUND, EtcdError, server_error
from raftkv.etcd.etcd_messages import AlarmAction, AlarmType, ServingStatus
from raftkv.kvstore import commands

FULL_DISK_ALARMS: Final = frozenset({"disk_full", "cluster_full"})  #: etcd's ``NOSPACE``


def minor_version(version: str) -> str:
    """Return the version of the cluster and of the storage for that of a server."""
    return f"{version.rpartition('.')[0]}.0"


async def check_health(call: EtcdCall, request: Request) -> Response:
    """Serve gRPC's health check. As in etcd, the server as a whole serves without a leader: it is a liveness probe."""
    if request.service not in ("", "livez", "readyz"):
        raise EtcdError(NOT_FOUND, "unknown service")
    is_serving = request.service != "readyz" or call.member.node.is_ready()[0]
    return {"status": ServingStatus.SERVING if is_serving else ServingStatus.NOT_SERVING}


async def list_members(call: EtcdCall, request: Request) -> Response:
    """List the members that this node knows. Clients use it to find other nodes, so it needs no leader."""
    if request.linearizable:
        await call.barrier()
    return _members(
        call, as_reached(call.member.node.local_cluster(), call.member.guessed_http_addr, call.context.host)
    )


def as_reached(cluster: dict[str, Any], guessed_http_addr: str, host: bytes) -> dict[str, Any]:
    """Return a cluster of one with the address that the client has used, in place of a guessed one.

    The guess is often 127.0.0.1, and in a container even the address of the socket would be useless to the client.

    :param host: the request's header. Without a port it is ignored: proxies put names of their own there.
    """
    if not guessed_http_addr or [each["http_addr"] for each in cluster["members"]] != [guessed_http_addr]:
        return cluster
    try:
        reached = Address.parse(host.decode("ascii"))
    except ValueError:
        return cluster
    return {**cluster, "members": [{**cluster["members"][0], "http_addr": str(reached)}]} if reached.host else cluster


async def remove_member(call: EtcdCall, request: Request) -> Response:
    name = (await _member(call, request.ID))["id"]
    return _members(call, await result_of(call.member.node.change_members({"remove": [name]})))


async def promote_member(call: EtcdCall, request: Request) -> Response:
    member = await _member(call, request.ID)
    if member["role"] != "learner":
        raise Conflict("can only promote a learner member")
    return _members(call, await result_of(call.member.node.change_members({"promote": [member["id"]]})))


async def _member(call: EtcdCall, number: int) -> dict[str, Any]:
    members: list[dict[str, Any]] = (await result_of(call.member.node.cluster()))["members"]
    for each in members:
        if call.member.id_of(each["id"]) == number:
            return each
    raise server_error(NOT_FOUND, "member not found")


def _members(call: EtcdCall, cluster: dict[str, Any]) -> Response:
    scheme = "https" if call.context.peer.is_tls else "http"
    members = [
        {
            "ID": call.member.id_of(each["id"]),
            "name": each["id"],
            "peerURLs": [f"{scheme}://{each['raft_addr']}"],
            "clientURLs": [f"{scheme}://{each['http_addr']}"] if each["http_addr"] else [],
            "isLearner": each["role"] == "learner",
        }
        for each in cluster["members"]
    ]
    return {"header": call.header(), "members": members}


async def status(call: EtcdCall, request: Request) -> Response:
    found = call.member.node.status()
    leader, size_bytes = found["leader"], call.member.authorizer.management.stored_bytes(call.store)
    size_bytes = max(size_bytes, 1)  # etcd's is never 0, so tools may divide by it
    return {
        "header": call.header(),
        "version": call.member.version,
        "dbSize": size_bytes,
        "leader": call.member.id_of(leader) if leader else 0,
        "raftIndex": found["commit_index"],
        "raftTerm": found["term"],
        "raftAppliedIndex": found["applied_index"],
        "errors": [*([] if leader else ["etcdserver: no leader"]), *found["alarms"]],
        "dbSizeInUse": size_bytes,
        "isLearner": found["role"] == "learner",
        "storageVersion": minor_version(call.member.version),
        "dbSizeQuota": call.store.rights.existing_namespace().max_bytes,
        "downgradeInfo": {},
    }


async def alarm(call: EtcdCall, request: Request) -> Response:
    """List, activate or deactivate alarms. Those of clients are only stored; a full disk is listed as NOSPACE."""
    if request.action not in list(AlarmAction) or request.alarm not in list(AlarmType):
        raise BadRequest(f"alarm: unknown action {request.action} or type {request.alarm}")
    if request.action != AlarmAction.GET:
        call.store.require("operate")
    active, named = set((await call.barrier()).alarms), (request.memberID, request.alarm)
    alarms = []
    if request.action == AlarmAction.GET:
        if FULL_DISK_ALARMS.intersection(call.member.node.status()["alarms"]):
            active.add((call.member.member_id, AlarmType.NOSPACE))
        alarms = [each for each in sorted(active) if request.alarm in (AlarmType.NONE, each[1])]
    elif request.alarm != AlarmType.NONE and (request.action == AlarmAction.ACTIVATE or named in active):
        if named not in active and len(active) >= commands.MAX_ALARMS:
            raise Conflict(f"at most {commands.MAX_ALARMS} alarms can be active")
        command = commands.set_alarm(*named, active=request.action == AlarmAction.ACTIVATE)
        successful(command, await call.propose(command))
        alarms = [named]
    return {"header": call.header(), "alarms": [{"memberID": member, "alarm": kind} for member, kind in alarms]}


async def defragment(call: EtcdCall, request: Request) -> Response:
    """Return this node's unused disk space. The work continues if the client does not wait for it."""
    await result_of(call.member.backups.defragment())
    return {"header": call.header()}


async def hash_state(call: EtcdCall, request: Request) -> Response:
    await call.barrier("stale")
    return _hash(call)


def _hash(call: EtcdCall) -> Response:
    return {"header": call.state_header(), "hash": int(call.member.node.status()["digest"][:8], 16)}


async def hash_keys(call: EtcdCall, request: Request) -> Response:
    """Return a part of the digest, which exists only for the current revision."""
    state = await call.barrier("stale")
    if request.revision > state.revision:
        raise FutureRevision(state.revision)
    if 0 < request.revision < state.compact_revision:
        raise Compacted(state.compact_revision)
    if 0 < request.revision < state.revision:
        raise Conflict(f"raftkv has a hash only for the current revision, {state.revision}")
    revisions = {"compact_revision": state.compact_revision or -1, "hash_revision": state.revision}
    return {**_hash(call), **revisions}


async def move_leader(call: EtcdCall, request: Request) -> Response:
    node = call.member.node
    for each in node.local_cluster()["members"]:
        if call.member.id_of(each["id"]) == request.targetID and each["role"] == "voter":
            if not each["leader"]:
                await result_of(node.transfer_leadership({"to": each["id"]}))
            return {"header": call.header()}
    raise Conflict("bad leader transferee")
