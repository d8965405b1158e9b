"""``raftkv status`` and ``member``: show and change the members of a cluster."""

import json
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import click

from raftkv.cli.argument_parsing import check_text
from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.cli.cluster_checks import TOLERANCE_CHECK, programs_of
from raftkv.cli.given_nodes import compare_given_nodes
from raftkv.cli.member_statuses import NodeStatus, member_statuses
from raftkv.cli.printing import counted, print_table
from raftkv.client import Cluster, Member
from raftkv.errors import Forbidden
from raftkv.monitoring.fault_tolerance import PAUSE_SECONDS, TOLERANT_VOTERS, Statuses, ToleranceCheck, Voter

_yes = click.option("--yes", is_flag=True, help="Do not ask at a terminal if fewer than three voters are left.")


@click.command()
@cluster_command
def status(calls: ClusterCalls) -> None:
    """Show whether the cluster can lose a node now, the leader, and the progress of each member.

    The exit status is 1 if there is no leader, or if the addresses lead to different clusters.
    """
    problems = compare_given_nodes(calls)
    for each in problems:
        calls.note(f"{each.message}\n-> {each.advice}")
    check, (cluster, nodes) = ToleranceCheck(), member_statuses(calls)
    while (tolerance := check.answer(cluster.raw, nodes, time.monotonic())) is None:
        time.sleep(PAUSE_SECONDS)
        cluster, nodes = member_statuses(calls)
    if calls.as_json:
        value = {**cluster.raw, "nodes": nodes, "fault_tolerance": asdict(tolerance)}
        value |= {"problems": [*map(asdict, problems)]} if problems else {}
        click.echo(json.dumps(value, indent=2, sort_keys=True))
    else:
        leader = f"{cluster.leader} leads in term {cluster.term}" if cluster.leader else "no leader is known"
        click.echo(f"{TOLERANCE_CHECK}: {tolerance}")
        click.echo(f"cluster {cluster.cluster_id}: {leader}")
        if nodes:  # empty while the node waits for others to found a cluster
            _print_nodes(cluster, nodes, tolerance.voters)
        for text in programs_of(nodes):
            click.echo(text)
    if cluster.leader is None or any(each.check == "histories" for each in problems):
        raise SystemExit(1)


def _print_nodes(cluster: Cluster, nodes: Statuses, voters: Mapping[str, Voter]) -> None:
    rows = []
    for member in cluster.members:
        node = nodes[member.id]
        own = [node and node[name] for name in ("term", "applied_index", "revision", "keys")]
        rows.append(
            [
                member.id,
                node["role"] if node else "former" if member.former else member.role,
                member.http_addr,
                *own,
                member.leader_priority,
                f"{member.round_trip * 1000:.1f} ms" if member.healthy and member.round_trip is not None else None,
                _node_health(member, node, voters.get(member.id)),
            ]
        )
    numbers = ["term", "applied", "revision", "keys", "priority", "round trip"]
    print_table(["node", "role", "http", *numbers, "health"], rows, right=numbers)


def _node_health(member: Member, node: NodeStatus | None, voter: Voter | None) -> str:
    if node is None:
        return "no answer"
    if node.get("alarms"):
        return f"alarm: {', '.join(map(str, node['alarms']))}"
    if member.healthy is False:
        return _health(member)
    if voter is not None and voter.state != "current":
        return voter.state
    return "ok" if member.healthy else "answers"


@click.group()
def member() -> None:
    """Show and change the members of a cluster."""


@member.command("list")
@cluster_command
def list_(calls: ClusterCalls) -> None:
    """Show the members as the leader sees them."""
    with calls.client() as client:
        _show(calls, client.cluster())


@member.command(short_help="Add NODE_ID with its Raft port at RAFT_ADDRESS.")
@click.argument("node_id", callback=check_text)
@click.argument("raft_address", callback=check_text)
@click.option("--learner", is_flag=True, help="Add it as a learner, which does not vote.")
@click.option("--force", is_flag=True, help="Allow the loss of the quorum.")
@cluster_command
def add(calls: ClusterCalls, node_id: str, raft_address: str, learner: bool, force: bool) -> None:
    """Add NODE_ID with its Raft port at RAFT_ADDRESS. It becomes a voter once it has caught up.

    A node that is started with raft.join adds itself.
    """
    role = "learner" if learner else "voter"
    _change(calls, {"id": node_id, "raft_addr": raft_address, "role": role, "force": force})


@member.command(short_help="Remove NODE_IDS in one change.")
@click.argument("node_ids", nargs=-1, callback=check_text, required=True)
@click.option("--force", is_flag=True, help="Allow the loss of the quorum.")
@_yes
@cluster_command
def remove(calls: ClusterCalls, node_ids: tuple[str, ...], force: bool, yes: bool) -> None:
    """Remove NODE_IDS in one change. Their data directories cannot be used again."""
    _confirm_voters(calls, node_ids, yes)
    _change(calls, {"remove": list(node_ids), "force": force})


@member.command(short_help="Make the learners NODE_IDS voters.")
@click.argument("node_ids", nargs=-1, callback=check_text, required=True)
@click.option("--force", is_flag=True, help="Do not wait until they have caught up, and allow the loss of the quorum.")
@cluster_command
def promote(calls: ClusterCalls, node_ids: tuple[str, ...], force: bool) -> None:
    """Make the learners NODE_IDS voters as soon as they have caught up."""
    _change(calls, {"promote": list(node_ids), "force": force})


@member.command()
@click.argument("node_ids", nargs=-1, callback=check_text, required=True)
@click.option("--force", is_flag=True, help="Allow the loss of the quorum.")
@_yes
@cluster_command
def demote(calls: ClusterCalls, node_ids: tuple[str, ...], force: bool, yes: bool) -> None:
    """Make the voters NODE_IDS learners."""
    _confirm_voters(calls, node_ids, yes)
    _change(calls, {"demote": list(node_ids), "force": force})


@member.command(short_help="Transfer leadership to NODE_ID.")
@click.argument("node_id", callback=check_text, required=False)
@cluster_command
def transfer(calls: ClusterCalls, node_id: str | None) -> None:
    """Transfer leadership to NODE_ID, or to the healthy voter with the highest priority."""
    with calls.client() as client:
        leader = client.transfer_leadership(node_id)
    calls.show({"leader": leader}, f"{leader} leads")


def _confirm_voters(calls: ClusterCalls, leaving: tuple[str, ...], yes: bool) -> None:
    """Warn if a change leaves too few voters to survive a failure. Ask only at a terminal, so that scripts continue."""
    voters = []
    with calls.client() as client, suppress(Forbidden):  # changing the members does not need the right to list them
        voters = [each.id for each in client.cluster().members if each.role == "voter"]
    left = [name for name in voters if name not in leaving]
    if 0 < len(left) < min(len(voters), TOLERANT_VOTERS):
        which = "it" if len(left) == 1 else "either"
        calls.note(
            f"This leaves {counted(len(left), 'voter')} ({', '.join(left)}). If {which} fails, the cluster stops."
        )
        if not yes and not calls.as_json and sys.stdin.isatty():
            click.confirm("Continue?", abort=True, err=True)


def _change(calls: ClusterCalls, document: dict[str, Any]) -> None:
    with calls.client() as client:
        _show(calls, client.change_members(document))


def _show(calls: ClusterCalls, cluster: Cluster) -> None:
    if calls.as_json:
        calls.show(cluster.raw, None)
        return
    print_table(
        ("node", "role", "raft", "http", "match", "health"),
        [
            (
                each.id,
                _role(each),
                each.raft_addr,
                each.http_addr,
                str(each.match_index or "-"),
                _health(each),
            )
            for each in cluster.members
        ],
        right=["match"],
    )


def _role(each: Member) -> str:
    if each.former:
        return "former"
    if each.standby:
        return "learner, standby"
    if each.leader:
        return f"{each.role}, leader"
    return f"{each.role}, to be promoted" if each.promoting else each.role


def _health(each: Member) -> str:
    if each.healthy is None:
        return "unknown"
    if each.healthy:
        return "ok"
    bound = "" if each.match_index else "at least "  # a new leader counts from its election
    return f"silent for {bound}{each.last_contact:.1f} s" if each.last_contact is not None else "silent"
