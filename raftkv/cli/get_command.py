"""``raftkv get``.

Scripts call it often, so it builds no other command, and imports the client library only if it needs that.
"""

import sys
from typing import Any

import click

from raftkv.cli.client_calls import ClusterCalls, cluster_command
from raftkv.cli.completion_command import complete_key
from raftkv.cli.connection_settings import path_segment
from raftkv.cli.failures import Failure
from raftkv.cli.printing import json_line, record_fields

_CONSISTENCIES = ("linearizable", "lease", "stale")
_VALUES_PAGE_SIZE = 500  # of get --prefix; a pipe has to take so many lines in a minute


@click.command()
@click.argument("key", shell_complete=complete_key)
@click.option("--prefix", is_flag=True, help="Print all keys that begin with KEY, each with a tab and its value.")
@click.option("--revision", type=click.IntRange(1), metavar="N", help="Print the value as of revision N.")
@click.option(
    "--consistency",
    type=click.Choice(_CONSISTENCIES),
    default="linearizable",
    show_default=True,
    help="Consistency of the read.",
)
@click.option("--max-stale", type=float, metavar="SECONDS", help="With stale: maximum age of the data.")
@cluster_command
def get(
    calls: ClusterCalls, key: str, prefix: bool, revision: int | None, consistency: Any, max_stale: float | None
) -> None:
    """Print the value of KEY. The exit status is 1 if the key does not exist.

    Other errors give 1 too. To write a default, use "set --if-absent".

    The value is printed unchanged; a line feed is added in a terminal only.
    """
    if prefix:
        if max_stale is not None:
            raise click.UsageError("--max-stale is for one KEY.")
        from raftkv.cli.key_commands import Listing

        with calls.client() as client:
            pages = client._sized_pages(_VALUES_PAGE_SIZE, prefix=key, revision=revision, consistency=consistency)
            Listing(as_json=calls.as_json, values=True).show(pages)
        return
    value = _read(calls, key, revision, consistency, max_stale)
    if value is None:
        at = "" if revision is None else f" at revision {revision}"
        raise Failure(f"key {key!r} does not exist{at}", "key_not_found")
    click.echo(value, nl=sys.stdout.isatty() and not value.endswith(b"\n"))


def _read(
    calls: ClusterCalls, key: str, revision: int | None, consistency: Any, max_stale: float | None
) -> bytes | None:
    """Return the value, or the record as JSON; ``None`` if the key does not exist."""
    given = {"revision": revision, "consistency": consistency, "max_stale": max_stale}
    query = "&".join(f"{name}={value}" for name, value in given.items() if value is not None)
    accept = "application/json" if calls.as_json else "application/octet-stream"
    node = calls.connect()
    response = node.request(
        "GET",
        f"{calls.settings.path_prefix}/v1/kv/{path_segment(key)}?{query}",
        {"Accept": accept},
        timeout_seconds=calls.timeout_seconds / 3,
    )
    if response is not None and response[0] == 200:
        return response[1]
    if response is not None and response[0] == 404 and b'"key_not_found"' in response[1]:
        return None
    if response is None:  # the node may hang, so begin with another one
        calls.urls = tuple(sorted(calls.urls, key=node.url.__eq__))
    return _read_patiently(calls, key, revision, consistency, max_stale)


def _read_patiently(
    calls: ClusterCalls, key: str, revision: int | None, consistency: Any, max_stale: float | None
) -> bytes | None:
    """Read with the client library, which knows all errors, and when to try again."""
    with calls.client() as client:
        record = client.get_record(key, revision=revision, consistency=consistency, max_stale=max_stale)
    if record is None:
        return None
    return json_line(record_fields(record)) if calls.as_json else record.value
