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

import os
import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, update_wrapper
from itertools import islice
from typing import TYPE_CHECKING, Any, Concatenate

import click

from raftkv.cli.argument_parsing import Duration
from raftkv.cli.connection_settings import (
    ConnectionSettings,
    connection_options,
    linked_control_socket,
    stored_token,
    take_settings,
)
from raftkv.cli.failures import Failure
from raftkv.cli.printing import json_line, print_table
from raftkv.common.node_urls import (
    DEFAULT_ADDRESSES,
    describe_clusters,
    node_url,
    refusal_in_tests,
    split_addresses,
    without_secrets,
)

if TYPE_CHECKING:
    from raftkv.cli.first_node import Node
    from raftkv.cli.node_probes import NodeName
    from raftkv.client import Cluster, Fence
    from raftkv.client.routing.discovered_route import ClientSource
    from raftkv.client.sync import KVClient


PATIENCE_SECONDS = 0.3  #: how long to try again if no node accepts a connection, unless ``--timeout`` is given
LOCK_VARIABLE = "RAFTKV_LOCK"  #: set for the programs that ``raftkv lock`` and ``raftkv elect`` run

_TABLE_ROWS = 10_000  # a longer list is printed as several tables, so that it need not fit into memory
_MEMBERS_SECONDS = 6.0
#: The usual addresses, which need no check by the client: it takes long to import.
_URL = re.compile(r"https?://(\[::1\]|\w[\w.-]*)(:(?!0+$)[1-5]?\d{1,4})?", re.ASCII)


def node_urls(addresses: Sequence[str], *, has_tls: bool = False, has_secret: bool = False) -> tuple[str, ...]:
    """Return the URLs of addresses as people type them.

    :param addresses: each has one or more addresses, separated by commas: ``host[:port]``, a URL or ``unix:PATH``.
    :param has_tls: as for :func:`raftkv.common.node_urls.node_url`; likewise ``has_secret``.
    :raises click.UsageError: an address is invalid.
    """
    try:
        parts = split_addresses(addresses)
    except ValueError as error:
        raise click.UsageError(f"{error}; use 'raftkv login', or the option for a file with credentials.") from None
    urls = []
    for address in parts:
        url = node_url(address, has_tls=has_tls, has_secret=has_secret)
        if url.startswith("unix:"):
            urls.append(url)
            continue
        if "/ns/" in address:
            shown = without_secrets(address)
            raise click.UsageError(f"{shown!r}: give the namespace with --namespace, or in RAFTKV_NAMESPACE.")
        if not _URL.fullmatch(url):
            from raftkv.client.routing.addresses import parse_addresses

            try:
                parse_addresses(url)
            except ValueError:
                shown = without_secrets(address)
                raise click.UsageError(f"{shown!r} is not the address of a node, such as 127.0.0.1:8080") from None
        urls.append(url)
    return tuple(urls)


def refuse_real_cluster(urls: Iterable[str]) -> None:
    """Fail if a test has started this command with the address of a real cluster."""
    for refusal in filter(None, map(refusal_in_tests, urls)):
        raise Failure(refusal, "bad_request")


_address_option = click.option(
    "-a",
    "--address",
    "addresses",
    multiple=True,
    envvar="RAFTKV_ADDRESSES",
    metavar="HOST:PORT",
    help="HTTP address of a node, or unix:PATH of its control socket. Can be repeated, or set in RAFTKV_ADDRESSES.  "
    "[default: ports 8080, 8180 and 8280 of 127.0.0.1]",
)
_discover_option = click.option(
    "--discover",
    envvar="RAFTKV_DISCOVER",
    show_envvar=True,
    metavar="SOURCE",
    help="Instead of -a: dns:NAME, etcd:URL/PREFIX or consul:URL/SERVICE.",
)
_timeout_option = click.option(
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
    :param source: in which ``urls`` were found. Clients ask it again if they fail.
    :param bare_urls: those of ``urls`` that have ``http`` only because the command has no secret.
    :ivar reached_url: of the node with which the latest :meth:`client` begins.
    """

    def __init__(
        self,
        urls: Sequence[str],
        settings: ConnectionSettings,
        *,
        timeout_seconds: float,
        patience_seconds: float,
        as_json: bool = False,
        source: ClientSource | None = None,
        bare_urls: Collection[str] = (),
    ) -> None:
        self.urls = tuple(urls or (url.replace("http", settings.scheme, 1) for url in DEFAULT_ADDRESSES))
        refuse_real_cluster(self.urls)
        self._settings = settings
        self.timeout_seconds = timeout_seconds
        self.as_json = as_json
        self.has_default_urls = not urls
        self.reached_url = ""
        self._source = source
        self._bare_urls = bare_urls
        self._nodes: dict[str, NodeName | None] = {}  # by URL
        self._patience_seconds = patience_seconds
        self._are_urls_compared = len(urls) < 2

    @cached_property
    def settings(self) -> ConnectionSettings:
        """Those that were given; without credentials in them, with the token of ``raftkv login``."""
        given, names = self._settings, self.login_names
        return given if given.token or given.cert else given.with_token(stored_token(names), login_names=names)

    @property
    def login_names(self) -> Sequence[str]:
        """The names under which ``raftkv login`` stores a token: the addresses, or the source, which outlasts them."""
        return self.urls if self._source is None else [self._source.full_text]

    @property
    def is_control(self) -> bool:
        """Whether the address is a control socket."""
        return self.urls[0].startswith("unix:")

    @property
    def scheme(self) -> str:
        """The scheme of the members' HTTP addresses."""
        return self._settings.scheme if self.is_control else self.urls[0].partition(":")[0]

    def connect(self) -> Node:
        """Connect to the first node that accepts a connection.

        :raises Failure: there is none, or the addresses lead to several clusters.
        """
        from raftkv.cli.first_node import NoNodeAnswers, connect

        self.compare_urls()
        try:
            return connect(
                self.urls, self.settings, patience_seconds=self._patience_seconds, lookup_seconds=self.timeout_seconds
            )
        except NoNodeAnswers as error:
            if self.has_default_urls and not error.is_tls_failure:
                where = ", ".join(url.removeprefix("http://") for url in self.urls)
                advice = "start one, for example with 'raftkv cluster', or give the HTTP address of a node with -a"
            else:
                where = ", ".join(f"{url.removeprefix('http://')} ({why})" for url, why in error.reasons.items())
                advice = "check that the node runs, and that this is its HTTP address"
            if error.is_tls_failure and self.settings.ca:
                advice = "check that the node uses TLS, with a certificate for this address from the CA of --ca"
            elif error.is_tls_failure:
                advice = (
                    "check that the node uses TLS, and give the certificate of its CA with --ca or in RAFTKV_CA. "
                    f"For a cluster without TLS, write {'http+ before the source' if self._source else 'http://'}"
                )
            elif self.is_control:
                advice = "check that the node runs, and use its user or root"
            raise Failure(f"no node answers at {where}", "unreachable", advice=advice) from None

    def compare_urls(self) -> None:
        """Fail if the addresses lead to several clusters. The client does so too late for a short command."""
        if self._are_urls_compared:
            return
        self._are_urls_compared = True
        from raftkv.cli.node_probes import one_url_per_history

        if len(urls := one_url_per_history(self.urls, self._settings)) > 1:
            raise Failure(describe_clusters(urls), "different_clusters")

    def client(self, *, all_members: bool = False, **settings: Any) -> KVClient:
        """Return a blocking client, which begins with a node that accepts connections. It is a context manager.

        :param all_members: also use the members whose addresses were not given, for a command that runs for long.
        :param settings: more arguments of :class:`raftkv.client.sync.KVClient`.
        """
        node = self.connect()
        node.close()
        self.reached_url = node.url
        from raftkv.client.api.handles import add_advertised
        from raftkv.errors import Forbidden, NotFound, RaftKVError

        if self._source is not None:
            settings["discover"] = self._source
        client = self.client_of(list(dict.fromkeys([node.url, *self.urls])), **settings)
        if all_members and not self.is_control:
            seconds, may_ask = min(_MEMBERS_SECONDS, self.timeout_seconds), True
            with suppress(RaftKVError):  # without an answer, or the right to ask, the given addresses have to do
                with suppress(Forbidden, NotFound):  # a proxy may refuse this route
                    may_ask = "monitor" in client.request("GET", "/v1/auth/self", timeout=seconds)["cluster"]
                if may_ask:  # the node would log a refusal
                    add_advertised(client, self.member_urls(client.cluster(timeout=seconds)).values())
        return client

    def client_of(self, urls: Sequence[str], **settings: Any) -> KVClient:
        """Return a blocking client of certain nodes."""
        from raftkv.cli.client_warnings import print_client_warnings
        from raftkv.client.sync import KVClient

        print_client_warnings(as_json=self.as_json)
        return KVClient(urls, **{"timeout": self.timeout_seconds, **self.settings.keywords(urls), **settings})

    def request(
        self, method: str, path: str, document: Mapping[str, Any] | None = None, **query: str | None
    ) -> dict[str, Any]:
        """Send one request with a client, and return the JSON object of its response."""
        with self.client() as client:
            return client.request(method, path, document, query=query)

    def member_urls(self, cluster: Cluster) -> dict[str, str]:
        """Return the URLs that members advertise, by id. They may lead elsewhere; see :meth:`verified_url`."""
        has_secret = self.is_control and bool(self.settings.token)  # otherwise the given addresses have decided
        return {
            member.id: node_url(member.http_addr, has_tls=self.scheme == "https", has_secret=has_secret)
            for member in cluster.members
            if member.http_addr and not member.former
        }

    def verified_url(self, name: str, advertised: str) -> str:
        """Return a URL that leads to a member: the advertised one if it shows the cluster's history, or a given one.

        :raises raftkv.client.NotReached: there is none.
        """
        from raftkv.client import NotReached

        found = self._node_at(advertised)
        if self.history_id and found == (name, self.history_id):
            return advertised
        for url in self.urls:
            if self._node_at(url) in ((name, self.history_id), (name, "")):
                return url
        problem = f"no node answers at {advertised}"
        if found is not None:
            problem = f"{found.node_id} answers at its address, and does not show that it is {name} of this cluster"
        raise NotReached(f"{problem}; if {name} runs, add an address of it with -a")

    @cached_property
    def history_id(self) -> str:
        """The history of the first given node that reports one; empty if none does."""
        return next((found.history_id for found in map(self._node_at, self.urls) if found and found.history_id), "")

    def _node_at(self, url: str) -> NodeName | None:
        from raftkv.cli.node_probes import node_at

        if url not in self._nodes:
            self._nodes[url] = node_at(url, self._settings)
        return self._nodes[url]

    def variables(self) -> dict[str, str]:
        """Return the environment variables with which the commands of a child process use the same cluster."""
        # Without the token of a login, which has to stay bound to its addresses.
        if self._source is not None:
            return {"RAFTKV_ADDRESSES": "", "RAFTKV_DISCOVER": self._source.full_text, **self._settings.variables()}
        # A child may have a secret of its own, so it gets no "http://" that the user has not written.
        addresses = (url.removeprefix("http://") if url in self._bare_urls else url for url in self.urls)
        return {"RAFTKV_ADDRESSES": ",".join(addresses), **self._settings.variables()}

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
        rest = iter(documents)
        rows = list(islice(rest, _TABLE_ROWS))
        while True:
            numbers = [name for name in columns if any(type(row.get(name)) in (int, float) for row in rows)]
            print_table(columns, ([row.get(name) for name in columns] for row in rows), right=numbers)
            if not (rows := list(islice(rest, _TABLE_ROWS))):
                return

    def show(self, document: Mapping[str, Any], text: str | None) -> None:
        """Print a result: a line of JSON with ``--json``, else the text; ``None`` prints nothing."""
        if self.as_json:
            click.echo(json_line(document), nl=False)
        elif text is not None:
            click.echo(text)


def cluster_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that :func:`take_calls` reads, except ``--timeout``."""
    return json_option(_address_option(_discover_option(connection_options(command))))


def take_calls(options: dict[str, Any], *, is_patient: bool = False, sends_password: bool = False) -> ClusterCalls:
    """Remove the shared options from those of a command, and return what they describe.

    :param is_patient: whether to wait for the whole time-out for a node that accepts connections.
    :param sends_password: whether the command sends a secret even without credentials.
    """
    settings, timeout = take_settings(options), options.pop("timeout")
    addresses, has_secret = options.pop("addresses", None) or (), sends_password or bool(settings.token)
    urls: Sequence[str] = node_urls(addresses, has_tls=settings.has_tls)
    # The loopback has the same URL in both cases, so most commands read no logins here.
    for_secret = node_urls(addresses, has_tls=settings.has_tls, has_secret=True)
    if for_secret != urls and (has_secret or stored_token(for_secret) or stored_token(urls)):
        urls = for_secret
    source = None
    if name := _chosen_source(options.pop("discover", None), has_addresses=bool(urls)):
        source, urls = _discover(name, settings, has_secret=has_secret, patience_seconds=timeout if is_patient else 0)
    return ClusterCalls(
        urls or ([] if sends_password else linked_control_socket(settings)),
        settings,
        timeout_seconds=timeout,
        patience_seconds=timeout if is_patient else PATIENCE_SECONDS,
        as_json=options.pop("as_json", False),
        source=source,
        bare_urls={*urls} - {*for_secret},
    )


def _typed_options() -> dict[str, Any]:
    """Return the values of ``--discover`` and ``-a``, if they are on the command line."""
    typed = {}
    context = click.get_current_context(silent=True)
    for each in (context.find_root(), context) if context is not None else ():
        for option in ("discover", "addresses"):
            if each.get_parameter_source(option) is click.core.ParameterSource.COMMANDLINE:
                typed[option] = each.params[option]
    return typed


def typed_cluster_options() -> list[str]:
    """Return the options with which the user has chosen the cluster, for a command that an error advises."""
    typed = _typed_options()
    if "discover" in typed:
        return ["--discover", typed["discover"]]
    return [word for address in typed.get("addresses", ()) for word in ("--address", address)]


def _chosen_source(name: str | None, *, has_addresses: bool) -> str | None:
    """Return the source to use. An option overrides a variable; of the two variables, that of the addresses counts."""
    typed = _typed_options()
    if len(typed) > 1:
        raise click.UsageError("Expected either -a or --discover, not both.")
    if typed.get("discover") == "":
        raise click.UsageError("--discover is empty.")
    if "addresses" in typed and not has_addresses:  # such as an unset variable of a script
        raise click.UsageError("-a is empty; expected the address of a node, such as 127.0.0.1:8080.")
    return typed.get("discover") or (None if has_addresses else name)


def _discover(
    name: str, settings: ConnectionSettings, *, has_secret: bool, patience_seconds: float
) -> tuple[ClientSource, list[str]]:
    """Return a source, and at least one URL from it."""
    from raftkv.client.routing.discovered_route import Discovery, client_source
    from raftkv.common.discovery.source_model import SourceFailed

    try:
        given = Discovery.with_variables(name, os.environ)
    except ValueError as error:
        raise click.UsageError(f"--{error}") from None
    source = client_source(given, has_tls=settings.has_tls, ca=settings.ca, cert=settings.cert, key=settings.key)
    assert source is not None
    if has_secret or stored_token([source.full_text]):
        source = source.with_secret()
    look_up, deadline = source.looking_up("http"), time.monotonic() + patience_seconds
    while True:
        try:
            return source, look_up()
        except SourceFailed as error:
            if time.monotonic() + 1 > deadline:
                raise Failure(f"no addresses from {name}: {error}", "unreachable") from None
        time.sleep(1)


def cluster_command[**P](
    function: Callable[Concatenate[ClusterCalls, P], None], *, sends_password: bool = False
) -> Callable[..., None]:
    """Add the options for the address, credentials and ``--json`` to a command, and pass it a :class:`ClusterCalls`."""

    def call(*args: Any, **options: Any) -> None:
        source = click.get_current_context().get_parameter_source("timeout")
        is_patient = source is not click.core.ParameterSource.DEFAULT
        calls = take_calls(options, is_patient=is_patient, sends_password=sends_password)
        function(calls, *args, **options)

    return cluster_options(_timeout_option(update_wrapper(call, function)))


def _parse_lock(context: click.Context, parameter: click.Parameter, given: str | None) -> Fence | None:
    if given == "" and not context.resilient_parsing:  # click takes an empty variable for None
        raise click.BadParameter("it is empty; to write without a lock, omit the option", context, parameter)
    if not given:
        return None
    from raftkv.client.api.environment import parse_fence
    from raftkv.client.fences.lock_marker import CommandFence

    try:
        fence = parse_fence(given)
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None
    is_inherited = context.get_parameter_source("lock") is click.core.ParameterSource.ENVIRONMENT
    return CommandFence.of(fence, os.environ) if is_inherited else fence


lock_option = click.option(
    "--lock",
    envvar=LOCK_VARIABLE,
    metavar="NAME=TOKEN",
    callback=_parse_lock,
    help=f"Write only while this lock is held with this token.  [default: {LOCK_VARIABLE}, which 'raftkv lock' sets]",
)
