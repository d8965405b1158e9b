"""etcd's Cluster and Maintenance services, as far as they have a meaning for raftkv."""

from __future__ import annotations

from typing import Final

from raftkv.errors import BadRequest, Compacted, Conflict, FutureRevision
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, result_of, successful
from raftkv.etcd.etcd_messages import AlarmAction, AlarmType
from raftkv.kvstore import commands

#: Clients enable features by these versions.
SERVER_VERSION: Final = "3.4.31"
CLUSTER_VERSION: Final = "3.4.0"

_FULL_DISK_ALARMS: Final = frozenset({"disk_full", "cluster_full"})


async def list_members(call: EtcdCall, request: Request) -> Response:
    """List the members that this node knows. Clients use it to find other nodes, so it needs no leader."""
    if request.linearizable:
        await call.barrier()
    scheme = "https" if call.context.peer.is_tls else "http"
    members = [
        {
            "ID": call.member.id_of(each["id"]),
            "name": each["id"],
            "peerURLs": [f"{scheme}://{each['raft_addr']}"],
            "clientURLs": [f"{scheme}://{each['http_addr']}"] if each["http_addr"] else [],
            "isLearner": each["role"] == "learner",
        }
        for each in call.member.node.local_cluster()["members"]
    ]
    return {"header": call.header(), "members": members}


async def status(call: EtcdCall, request: Request) -> Response:
    found = call.member.node.status()
    leader, size_bytes = found["leader"], call.member.authorizer.management.stored_bytes(call.store)
    return {
        "header": call.header(),
        "version": SERVER_VERSION,
        "dbSize": size_bytes,
        "leader": call.member.id_of(leader) if leader else 0,
        "raftIndex": found["commit_index"],
        "raftTerm": found["term"],
        "raftAppliedIndex": found["applied_index"],
        "errors": [*([] if leader else ["etcdserver: no leader"]), *found["alarms"]],
        "dbSizeInUse": size_bytes,
        "isLearner": found["role"] == "learner",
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
        if _FULL_DISK_ALARMS.intersection(call.member.node.status()["alarms"]):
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
    return {"header": call.header(), "hash": int(call.member.node.status()["digest"][:8], 16)}


async def hash_keys(call: EtcdCall, request: Request) -> Response:
    """Return a part of the digest, which exists only for the current revision."""
    state = await call.barrier("stale")
    if request.revision > state.revision:
        raise FutureRevision(state.revision)
    if 0 < request.revision < state.revision:
        raise Compacted(state.revision)
    return {**await hash_state(call, request), "compact_revision": state.compact_revision or -1}


async def move_leader(call: EtcdCall, request: Request) -> Response:
    node = call.member.node
    for each in node.local_cluster()["members"]:
        if call.member.id_of(each["id"]) == request.targetID and each["role"] == "voter":
            if not each["leader"]:
                await result_of(node.transfer_leadership({"to": each["id"]}))
            return {"header": call.header()}
    raise Conflict("bad leader transferee")
