"""The keywords of a client, from the environment variables of the ``raftkv`` command."""

import os
from collections.abc import Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from raftkv.client.fences.lock_marker import CommandFence
from raftkv.client.model import Fence
from raftkv.client.routing.addresses import parse_addresses, split_namespace
from raftkv.client.routing.client_credentials import token_in_file
from raftkv.client.routing.discovered_route import Discovery
from raftkv.common.node_urls import DEFAULT_ADDRESSES, node_url, split_addresses, variables_for_tests

_FILES = ("ca", "cert", "key")
# Where RAFTKV_LOCK is held. A program under "raftkv lock" may change the other variables, as by loading a .env file.
_LOCK_PLACES: Final = "RAFTKV_LOCK_PLACES"


def client_keywords(variables: Mapping[str, str], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keywords of ``KVClient``. An empty variable counts as missing.

    :param given: the caller's keywords, which have priority.
    """
    keywords = _connection_keywords(variables_for_tests(variables), given)
    lock, text = given.get("lock"), variables.get("RAFTKV_LOCK", "")
    if lock is None and text:
        if not isinstance(addresses := keywords.get("addresses", ()), str):
            keywords["addresses"] = list(addresses)  # it may be an iterator
        places = variables.get(_LOCK_PLACES, "").split() or _places(_connection_keywords(variables, {}))
        lock = not _places(keywords).isdisjoint(places)
    if lock is True:
        try:
            fence = parse_fence(text)
        except ValueError as error:
            raise ValueError(f"RAFTKV_LOCK: {error}") from None
        keywords["lock"] = fence if given.get("lock") else CommandFence.of(fence, variables)
    return keywords


def lock_variables(fence: Fence, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for a program that runs under a lock.

    :param variables: those that lead to the cluster and the namespace of the lock.
    """
    return {
        "RAFTKV_LOCK": f"{fence.name}={fence.token}",
        "RAFTKV_LOCK_TOKEN": str(fence.token),
        _LOCK_PLACES: " ".join(sorted(_places(_connection_keywords(variables, {})))),
    }


def _places(keywords: Mapping[str, Any]) -> set[str]:
    """Return each node and source of a client with its namespace. Clients that share one have the same locks."""
    addresses, source = keywords.get("addresses"), keywords.get("discover")
    nodes, namespace = split_namespace(parse_addresses(addresses) if addresses else (), keywords.get("namespace"))
    names = [node.rpartition("://")[2] for node in nodes]
    if source is not None:
        names.append(source.source if isinstance(source, Discovery) else source)
    return {quote(f"{name}/ns/{namespace or 'default'}", safe="/:[]", errors="surrogateescape") for name in names}


def _connection_keywords(variables: Mapping[str, str], given: Mapping[str, Any]) -> dict[str, Any]:
    def variable(name: str) -> str | None:
        return variables.get(f"RAFTKV_{name.upper()}", "").strip() or None

    found: dict[str, Any] = {name: variable(name) for name in ("token", "namespace")}
    if not given.get("tls"):
        found |= {name: variable(name) for name in _FILES}
    if token_file := variable("token_file"):
        found["token"] = partial(token_in_file, os.path.abspath(token_file))  # read again after a refusal
    if not given.keys().isdisjoint(("token", "user", "password")):  # the variable's token would not fit with them
        del found["token"]
    keywords = {name: value for name, value in found.items() if value is not None} | dict(given)
    if not given.keys().isdisjoint(("addresses", "discover")):
        return keywords
    addresses = split_addresses((variable("addresses") or "").split())
    if not addresses and (source := variable("discover")):
        return keywords | {"discover": Discovery.with_variables(source, variables)}
    has_tls = any(keywords.get(name) for name in ("tls", "ca", "cert"))
    has_secret = any(keywords.get(name) is not None for name in ("token", "password"))
    addresses = addresses or [url.removeprefix("http://") for url in DEFAULT_ADDRESSES]
    return keywords | {"addresses": [node_url(each, has_tls=has_tls, has_secret=has_secret) for each in addresses]}


def parse_fence(text: str) -> Fence:
    """Return the lock in the form of ``RAFTKV_LOCK``.

    :raises ValueError: it is malformed.
    """
    name, _, token = text.rpartition("=")
    if not name or not token.isdecimal():
        raise ValueError(f"expected NAME=TOKEN, such as nightly=42, found {text!r}")
    return Fence(name=name, token=int(token))
