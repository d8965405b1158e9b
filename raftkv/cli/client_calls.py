"""What the commands that talk to a cluster share: their options, a client, and the form of their output.

A command gets a :class:`ClusterCalls` from :func:`cluster_command`::

    @click.command()
    @cluster_command
    def leader(calls: ClusterCalls) -> None:
        with calls.client() as client:
            found = client.cluster()
        calls.show({"leader": found.leader}, found.leader)

Errors of the client need no handling: ``raftkv.cli`` reports them as text or JSON, see :mod:`raftkv.cli.failures`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec

import click

from raftkv.cli.argument_parsing import Duration
from raftkv.cli.failures import Failure
from raftkv.cli.printing import json_line, print_table

if TYPE_CHECKING:
    from raftkv.cli.first_node import Node
    from raftkv.client import Cluster, Fence
    from raftkv.client.sync import KVClient

P = ParamSpec("P")

#: The default address of a node, and those of the other two nodes in ``conf/``.
DEFAULT_ADDRESSES: Sequence[str] = ("http://127.0.0.1:8080", "http://127.0.0.1:8180", "http://127.0.0.1:8280")
DEFAULT_PORT = 8080  #: of an address without a port, unless it is a URL
PATIENCE_SECONDS = 0.3  #: how long to try again if no node accepts a connection, unless ``--timeout`` is given
LOCK_VARIABLE = "RAFTKV_LOCK"  #: set for the programs that ``raftkv lock`` and ``raftkv elect`` run

_MEMBERS_SECONDS = 2.0
_URL = re.compile(r"https?://(\[[0-9A-Fa-f:.]+\]|\w[\w.-]*)(:\d{1,5})?", re.ASCII)


def node_urls(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the URLs of addresses as people type them.

    :param addresses: each has one or more addresses, separated by commas: ``host``, ``host:port`` or a URL.
    :raises click.UsageError: an address is invalid.
    """
    urls = []
    for address in (part.strip() for text in addresses for part in text.split(",")):
        if not address:
            continue
        url = address.rstrip("/")
        if "://" not in address:
            has_port = re.search(r":\d+$", url) and (url.count(":") == 1 or "]:" in url)
            url = f"http://{url}" if has_port else f"http://{url}:{DEFAULT_PORT}"
        if not _URL.fullmatch(url):
            from raftkv.client.addresses import parse_addresses

            try:
                parse_addresses(url)
            except ValueError:
                raise click.UsageError(f"{address!r} is not the address of a node, such as 127.0.0.1:8080") from None
        urls.append(url)
    return tuple(urls)


def _parse_option(context: click.Context, parameter: click.Parameter, given: Sequence[str]) -> tuple[str, ...]:
    try:
        return node_urls(given)
    except click.UsageError as error:
        if context.command.name == "save":  # its released exit status is 1
            raise Failure(error.message, "usage") from None
        raise


address_option = click.option(
    "-a",
    "--address",
    "addresses",
    multiple=True,
    envvar="RAFTKV_ADDRESSES",
    metavar="HOST:PORT",
    callback=_parse_option,
    help="HTTP address of a node. Can be repeated, or set in RAFTKV_ADDRESSES.  "
    "[default: ports 8080, 8180 and 8280 of 127.0.0.1]",
)
timeout_option = click.option(
    "--timeout",
    type=Duration(0.1, 600),
    default=10.0,
    metavar="TIME",
    help="Time limit of each request. If given, nodes that are not running yet are waited for.  [default: 10 seconds]",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON, also for errors.")


class ClusterCalls:
    """The cluster that a command was called for, and the form of its output.

    :param urls: of nodes; empty for the default ones.
    :param timeout_seconds: for each call of the client.
    :param patience_seconds: how long to wait for a node that accepts connections.
    """

    def __init__(
        self, urls: Sequence[str], *, timeout_seconds: float, patience_seconds: float, as_json: bool = False
    ) -> None:
        self.urls = tuple(urls or DEFAULT_ADDRESSES)
        self.timeout_seconds = timeout_seconds
        self.as_json = as_json
        self._has_default = not urls
        self._patience_seconds = patience_seconds

    def connect(self) -> Node:
        """Connect to the first node that accepts a connection.

        :raises Failure: there is none.
        """
        from raftkv.cli.first_node import NoNodeAnswers, connect

        try:
            return connect(self.urls, patience_seconds=self._patience_seconds)
        except NoNodeAnswers as error:
            if self._has_default:
                where = ", ".join(url.removeprefix("http://") for url in self.urls)
                advice = "start one, for example with 'raftkv cluster', or give the HTTP address of a node with -a"
            else:
                where = ", ".join(f"{url.removeprefix('http://')} ({why})" for url, why in error.reasons.items())
                advice = "check that the node runs, and that this is its HTTP address"
            raise Failure(f"no node answers at {where}; {advice}", "unreachable") from None

    def client(self, *, all_members: bool = False, **settings: Any) -> KVClient:
        """Return a blocking client, which begins with a node that accepts connections. It is a context manager.

        :param all_members: also use the members whose addresses were not given, for a command that runs for long.
        :param settings: more arguments of :class:`raftkv.client.sync.KVClient`.
        """
        node = self.connect()
        node.close()
        from raftkv.errors import RaftKVError

        urls = [node.url, *self.urls]
        if all_members:
            with self.client_of([node.url], timeout=_MEMBERS_SECONDS) as client, suppress(RaftKVError):
                # Without an answer, or without the right to ask, the given addresses have to do.
                urls += self.member_urls(client.cluster()).values()
        return self.client_of(list(dict.fromkeys(urls)), **settings)

    def client_of(self, urls: Sequence[str], **settings: Any) -> KVClient:
        """Return a blocking client of certain nodes."""
        from raftkv.client.sync import KVClient

        return KVClient(urls, **{"timeout": self.timeout_seconds, **settings})

    def member_urls(self, cluster: Cluster) -> dict[str, str]:
        """Return the URLs of the members whose address is known, by id."""
        scheme = self.urls[0].partition(":")[0]
        return {member.id: f"{scheme}://{member.http_addr}" for member in cluster.members if member.http_addr}

    def variables(self) -> dict[str, str]:
        """Return the environment variables with which the commands of a child process use the same cluster."""
        return {"RAFTKV_ADDRESSES": ",".join(self.urls)}

    def note(self, text: str) -> None:
        """Print a remark for people on standard error, unless the output is JSON."""
        if not self.as_json:
            click.echo(text, err=True)

    def show_rows(self, documents: Iterable[Mapping[str, Any]], columns: Sequence[str]) -> None:
        """Print a line of JSON for each document with ``--json``, else a table of some of their fields."""
        if self.as_json:
            for document in documents:
                self.show(document, None)
            return
        rows = list(documents)
        numbers = [name for name in columns if any(type(row.get(name)) in (int, float) for row in rows)]
        print_table(columns, ([row.get(name) for name in columns] for row in rows), right=numbers)

    def show(self, document: Mapping[str, Any], text: str | None) -> None:
        """Print a result: a line of JSON with ``--json``, else the text; ``None`` prints nothing."""
        if self.as_json:
            click.echo(json_line(document), nl=False)
        elif text is not None:
            click.echo(text)


def cluster_command(function: Callable[Concatenate[ClusterCalls, P], None]) -> Callable[..., None]:
    """Add the options ``--address``, ``--timeout`` and ``--json`` to a command, and pass it a :class:`ClusterCalls`."""

    def call(*args: Any, addresses: tuple[str, ...], timeout: float, as_json: bool, **kwargs: Any) -> None:
        source = click.get_current_context().get_parameter_source("timeout")
        is_given = source is not click.core.ParameterSource.DEFAULT
        calls = ClusterCalls(
            addresses,
            timeout_seconds=timeout,
            patience_seconds=timeout if is_given else PATIENCE_SECONDS,
            as_json=as_json,
        )
        function(calls, *args, **kwargs)

    return json_option(address_option(timeout_option(update_wrapper(call, function))))


def _parse_lock(context: click.Context, parameter: click.Parameter, given: str | None) -> Fence | None:
    if not given:
        return None
    name, _, token = given.rpartition("=")
    if not name or not token.isdecimal():
        raise click.BadParameter(f"expected NAME=TOKEN, such as nightly=42, found {given!r}", context, parameter)
    from raftkv.client import Fence

    return Fence(name=name, token=int(token))


lock_option = click.option(
    "--lock",
    envvar=LOCK_VARIABLE,
    metavar="NAME=TOKEN",
    callback=_parse_lock,
    help=f"Write only while this lock is held with this token.  [default: {LOCK_VARIABLE}, which 'raftkv lock' sets]",
)
