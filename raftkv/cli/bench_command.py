"""``raftkv bench``: its options and their validation. ``bench_run`` runs the benchmark, ``bench_output`` prints."""

from dataclasses import replace
from typing import Final, Literal

import click
from click.core import ParameterSource

from raftkv.cli.bench.load import Load
from raftkv.cli.bench.load_target import Via
from raftkv.cli.bench_output import BenchPlan
from raftkv.cli.bench_run import BenchRun
from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.client.routing.session import SESSION_WINDOW

_MIB: Final = 1024 * 1024
_MAX_KEYS: Final = 1_000_000  # their names are in memory during the run
_MAX_CONNECTIONS: Final = 500  # a node's connections are limited, and other clients need some

Work = Literal["put", "get", "get-stale", "mixed"]


@click.command()
@click.option(
    "--via",
    type=click.Choice(["native", "http", "client"]),
    default="native",
    show_default=True,
    help="Interface: RPC without a client library, HTTP, or Python's NativeClient.",
)
@click.option(
    "--work",
    type=click.Choice(["put", "get", "get-stale", "mixed"]),
    default="put",
    show_default=True,
    help="Kind of requests. For reads, all keys are written first.",
)
@click.option("--reads", type=click.FloatRange(0, 1), help="With mixed: the share of reads.  [default: 0.9]")
@click.option(
    "--seconds", type=click.FloatRange(0.1, 86400), default=5.0, show_default=True, help="Duration of the measurement."
)
@click.option(
    "--warmup", type=click.FloatRange(0, 600), default=1.0, show_default=True, help="Seconds before the measurement."
)
@click.option("--requests", type=click.IntRange(1), help="Number of requests, instead of --seconds and --warmup.")
@click.option(
    "--outstanding", type=click.IntRange(1, 10_000), default=64, show_default=True, help="Concurrent requests."
)
@click.option(
    "--connections",
    type=click.IntRange(1, _MAX_CONNECTIONS),
    help="Number of connections.  [default: 1; with http one for each outstanding request]",
)
@click.option(
    "--rate",
    type=click.FloatRange(0.1, 1_000_000),
    help="Fixed number of requests per second. Latencies count from when a request is due, so stalls are not hidden.",
)
@click.option(
    "--value-bytes", type=click.IntRange(1, 4 * _MIB), default=256, show_default=True, help="Size of each value."
)
@click.option("--keys", type=click.IntRange(1, _MAX_KEYS), default=10_000, show_default=True, help="Number of keys.")
@click.option("--prefix", default="raftkv-bench/", show_default=True, help="Prefix of all keys.")
@click.option(
    "--overwrite",
    is_flag=True,
    help="Run even if keys with the prefix exist; overwrites and deletes keys with its own names.",
)
@click.option("--keep", is_flag=True, help="Do not delete the keys afterwards.")
@click.option("--clean", is_flag=True, help="Only delete the keys of an earlier run.")
@cluster_command
def bench(
    calls: ClusterCalls,
    via: Via,
    work: Work,
    reads: float | None,
    seconds: float,
    warmup: float,
    requests: int | None,
    outstanding: int,
    connections: int | None,
    rate: float | None,
    value_bytes: int,
    keys: int,
    prefix: str,
    overwrite: bool,
    keep: bool,
    clean: bool,
) -> None:
    """Measure the throughput and latency of a running cluster.

    Sends requests to the leader, writes its own keys, and deletes them at the end, also after Ctrl-C. The exit status
    is 1 if there were errors. If the leader's own address cannot be reached, as behind a forwarded port, the requests
    go to the given node over HTTP.
    """
    _check_prefix(prefix)
    if reads is not None and work != "mixed":
        raise click.UsageError(f"--reads requires --work mixed, not {work}")
    if connections is not None and via == "client":
        raise click.UsageError("--connections cannot be used with --via client, which opens one for each node")
    if via == "client" and outstanding > SESSION_WINDOW:
        raise click.UsageError(f"--outstanding: a client has at most {SESSION_WINDOW} concurrent writes")
    if requests is not None and _is_given(click.get_current_context(), "seconds", "warmup"):
        raise click.UsageError("--requests cannot be combined with --seconds or --warmup")
    if keep and clean:
        raise click.UsageError("--keep and --clean cannot be combined")
    http_connections = min(connections or _MAX_CONNECTIONS, outstanding)
    load = Load(
        generator="native" if via == "client" else "evenpace" if rate else "closed",
        protocol="http" if via == "http" else "rpc",
        addresses=(),
        operation=work,
        reads=0.9 if reads is None else reads,
        outstanding=outstanding,
        connections=http_connections if via == "http" else min(connections or 1, outstanding),
        value_bytes=value_bytes,
        keys=min(keys, requests or keys),
        warmup_seconds=warmup,
        seconds=seconds,
        rate=rate or 0.0,
        requests=requests or 0,
        prefix=prefix,
        reconnects=True,
        tls=calls.scheme == "https",
        ca_file=calls.settings.ca,
        cert_file=calls.settings.cert,
        key_file=calls.settings.key,
        token=calls.settings.token,
        namespace=calls.settings.namespace,
    )
    plan = BenchPlan(addresses=calls.urls, via=via, load=load, overwrites=overwrite, keeps=keep, as_json=calls.as_json)
    over_http = replace(plan, via="http", load=replace(load, protocol="http", connections=http_connections))
    needs_rpc = via != "http" and _is_given(click.get_current_context(), "via") and not clean
    run = BenchRun(plan, calls, None if needs_rpc else over_http)
    raise SystemExit(run.clean() if clean else run.run())


def _check_prefix(prefix: str) -> None:
    """Refuse a prefix that would mix the keys with others."""
    if not prefix:
        raise click.UsageError("--prefix must not be empty: the keys would be mixed with all others")
    try:
        prefix.encode()
    except UnicodeEncodeError:
        raise click.UsageError("--prefix must be UTF-8 text") from None


def _is_given(context: click.Context, *names: str) -> bool:
    return any(context.get_parameter_source(name) is ParameterSource.COMMANDLINE for name in names)
