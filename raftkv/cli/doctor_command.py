"""``raftkv doctor``: checks a cluster, and the machine that it runs on, and says what to do about each problem."""

import dataclasses
import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.argument_parsing import InputFile
from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.cli.cluster_checks import (
    TOLERANCE_CHECK,
    Finding,
    check_cluster,
    check_full_quotas,
    check_quotas,
    check_tolerance,
    problem,
    waiting_node,
    warning,
)
from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.failures import Failure, failure_of
from raftkv.cli.first_node import NoNodeAnswers, connect
from raftkv.cli.given_nodes import compare_given_nodes
from raftkv.errors import RaftKVError
from raftkv.monitoring.fault_tolerance import PAUSE_SECONDS, ToleranceCheck

if TYPE_CHECKING:
    from raftkv.config import NodeConfig

_COLORS = {"ok": "green", "warning": "yellow", "problem": "red"}
_NAMESPACE_METRICS = {"raftkv_namespace_usage": "", "raftkv_namespace_quota": "max_"}


@click.command()
@click.option("--config", type=InputFile(), help="Also check this machine for the node with this configuration file.")
@cluster_command
def doctor(calls: ClusterCalls, config: str | None) -> None:
    """Look for problems of the cluster, and print what to do about each.

    Says first whether the cluster can lose a node now. Checks the progress of the voters, the members, the leader,
    versions, ports between the nodes, alarms, clocks, the speed and space of the disks, open files, and whether the
    quotas are full, and fit into the memory. With several addresses, it also checks that they lead to one cluster. The
    exit status is 1 if there is a problem; warnings, such as a voter that is catching up, do not count.
    """
    findings = [*(_machine(calls, config) if config is not None else ()), *_cluster(calls, is_alone=config is None)]
    findings.sort(key=lambda finding: finding.check != TOLERANCE_CHECK)
    is_healthy = all(finding.result != "problem" for finding in findings)
    if calls.as_json:
        checks = [dataclasses.asdict(finding) for finding in findings]
        click.echo(json.dumps({"healthy": is_healthy, "checks": checks}, ensure_ascii=False))
    else:
        for finding in findings:
            click.echo(
                f"{click.style(f'{finding.result:<8}', _COLORS[finding.result])} {finding.check}: {finding.message}"
            )
            if finding.advice:
                click.echo(f"{'':<8} -> {finding.advice}")
    if not is_healthy:
        raise SystemExit(1)


def _machine(calls: ClusterCalls, path: str) -> Iterator[Finding]:
    from raftkv.cli.machine_checks import check_machine
    from raftkv.config import check_file

    checked = check_file(path)
    if checked.config is None:
        for mistake in checked.mistakes:
            yield problem("configuration", str(mistake), "correct the file")
        return
    if calls.has_default_urls:
        calls.urls, calls.has_default_urls = (_url_of(checked.config, calls.scheme),), False
    yield from check_machine(checked.config)


def _url_of(config: NodeConfig, scheme: str) -> str:
    """Return the address of a node. With TLS, prefer its control socket, which needs neither a CA nor a login."""
    if config.has_tls and config.control_socket_path:
        url = f"unix:{config.control_socket_path}"
        with suppress(NoNodeAnswers):  # the node is down, or runs as another user
            connect([url], ConnectionSettings(), patience_seconds=0).close()
            return url
    return f"{'https' if config.tls_mode == 'required' else scheme}://{config.http_advertised_addr}"


def _cluster(calls: ClusterCalls, *, is_alone: bool) -> Iterator[Finding]:
    """Check the cluster.

    :param is_alone: whether this is the only check, so that its error is the command's.
    """
    given = compare_given_nodes(calls)
    yield from given
    try:
        check, cluster, statuses = ToleranceCheck(), _get(calls, "/v1/cluster"), _get(calls, "/v1/cluster/status")
        while (tolerance := check.answer(cluster, statuses, time.monotonic())) is None:
            time.sleep(PAUSE_SECONDS)
            cluster, statuses = _get(calls, "/v1/cluster"), _get(calls, "/v1/cluster/status")
    except (Failure, RaftKVError) as error:
        if is_alone and not given:
            raise
        failure = error if isinstance(error, Failure) else failure_of(error)
        advice = failure.advice or "repeat this as the node's user, with -a unix:PATH of its control socket"
        yield problem("cluster", failure.reason, advice)
        return
    if statuses:
        yield from check_tolerance(tolerance)
        reported = {finding.check for finding in given}
        yield from (finding for finding in check_cluster(cluster, statuses) if finding.check not in reported)
        if cluster.get("leader"):
            yield from _quotas(calls, statuses)
    elif not given:
        reason = _get(calls, "/health/ready", with_errors=True).get("error", {}).get("message", "no reason is known")
        yield waiting_node("the node", reason)


def _quotas(calls: ClusterCalls, statuses: dict[str, Any]) -> Iterator[Finding]:
    """Check the quotas. Unlike the documents of the namespaces, the metrics need no administrator."""
    node = calls.connect()
    response = node.request("GET", "/metrics", {}, timeout_seconds=calls.timeout_seconds)
    if response is None or response[0] != 200:
        reason = "no complete response of a node" if response is None else f"status {response[0]}"
        message = f"not checked, since {node.url}/metrics could not be read: {reason}"
        yield warning("quotas", message, "repeat this; if a proxy refuses that path, give a node's own address with -a")
        return
    namespaces = _namespaces(response[1].decode())
    yield from check_full_quotas(namespaces)
    yield from check_quotas(namespaces, statuses)


def _namespaces(metrics: str) -> dict[str, Counter[str]]:
    """Return the usage and the quotas of each namespace."""
    from prometheus_client.parser import text_string_to_metric_families

    found: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for family in text_string_to_metric_families(metrics):
        if (prefix := _NAMESPACE_METRICS.get(family.name)) is not None:
            for sample in family.samples:
                found[sample.labels["namespace"]][prefix + sample.labels["resource"]] = int(sample.value)
    return found


def _get(calls: ClusterCalls, path: str, *, with_errors: bool = False) -> dict[str, Any]:
    """Return the JSON object of a response. The client library would wait for the problems to pass."""
    node = calls.connect()
    response = node.request("GET", path, {}, timeout_seconds=calls.timeout_seconds)
    if response is None or (response[0] != 200 and not with_errors):
        return calls.request("GET", path)  # tries the other nodes, and raises the error
    return dict(json.loads(response[1]))
