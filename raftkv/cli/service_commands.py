"""``raftkv service``: registers other programs in the store, and lists them."""

import json
from contextlib import ExitStack
from typing import Any

import click

from raftkv.cli.argument_parsing import Duration, ProgramArguments, check_text
from raftkv.cli.child_program import check_program, run_while
from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.client import Record
from raftkv.errors import RaftKVError


class _ServiceArguments(ProgramArguments):
    """A command whose ``--address`` is that of the service. Nodes are given only with ``-a``."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        next(parameter for parameter in self.params if parameter.name == "addresses").opts.remove("--address")


@click.group()
def service() -> None:
    """Register programs as instances of a service, and list them. An instance is the key services/NAME/ID."""


@service.command(cls=_ServiceArguments)
@click.argument("name", callback=check_text)
@click.argument("program", nargs=-1, required=True, metavar="-- COMMAND...")
@click.option("--address", required=True, metavar="HOST:PORT", help="Where clients reach the instance.")
@click.option("--id", "instance_id", callback=check_text, help="Name of the instance.  [default: random]")
@click.option("--meta", multiple=True, callback=check_text, metavar="KEY=VALUE", help="Metadata. Can be repeated.")
@click.option(
    "--ttl",
    type=Duration(1),
    default=10.0,
    metavar="TIME",
    help="The instance disappears after this time if this process dies.  [default: 10 seconds]",
)
@cluster_command
def run(
    calls: ClusterCalls,
    name: str,
    program: tuple[str, ...],
    address: str,
    instance_id: str | None,
    meta: tuple[str, ...],
    ttl: float,
) -> None:
    """Register an instance of NAME while COMMAND runs.

    COMMAND continues during an outage of the cluster, and is registered again afterwards. It receives the signals of
    this process. The exit status is that of COMMAND.
    """
    if wrong := [pair for pair in meta if pair.find("=") < 1]:
        raise click.UsageError(f"--meta: expected KEY=VALUE, found {wrong[0]!r}")
    check_program(program)
    fields = dict(pair.split("=", 1) for pair in meta)
    with calls.client(all_members=True) as client, ExitStack() as registration:
        registration.enter_context(client.register_service(name, address=address, ttl=ttl, id=instance_id, meta=fields))
        status = run_while(lambda: True, program, calls.variables(), grace_seconds=0, note=calls.note)
        try:
            registration.close()
        except RaftKVError:
            calls.note("The registration could not be removed; it ends with its lease.")
    raise SystemExit(status)


@service.command("list")
@click.argument("name", callback=check_text, required=False)
@cluster_command
def list_(calls: ClusterCalls, name: str | None) -> None:
    """List the instances of NAME, or of all services."""
    with calls.client() as client:
        records = client.range(prefix=f"services/{name}/" if name else "services/")
        calls.show_rows(map(_instance_fields, records), ("service", "id", "address", "port"))


def _instance_fields(record: Record) -> dict[str, Any]:
    name, _, instance_id = record.key.removeprefix("services/").partition("/")
    try:
        value = {**json.loads(record.value)}
    except ValueError, TypeError, RecursionError:
        value = {}  # any client can write below the prefix; the row shows only the key
    return {"service": name, "id": instance_id, **{field: value.get(field) for field in ("address", "port", "meta")}}
