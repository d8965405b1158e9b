"""The keywords of a client, from the environment variables of the ``raftkv`` command."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from typing import Any

from raftkv.client.client_credentials import token_in_file
from raftkv.client.discovered_route import Discovery
from raftkv.client.model import Fence
from raftkv.file_kinds import is_content
from raftkv.node_urls import DEFAULT_ADDRESSES, node_url, variables_for_tests

# A keyword of the caller replaces the variables for all keywords of its group, which would not fit together with it.
_GROUPS = (("addresses", "discover"), ("token", "user", "password"))
_FILES = ("ca", "cert", "key")


def client_keywords(variables: Mapping[str, str], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keywords of ``KVClient``. An empty variable counts as missing.

    :param given: the caller's keywords, which have priority.
    """
    variables = variables_for_tests(variables)

    def variable(name: str) -> str | None:
        return variables.get(f"RAFTKV_{name.upper()}", "").strip() or None

    found: dict[str, Any] = {name: variable(name) for name in ("token", "namespace")}
    if not given.get("tls"):
        found |= {name: variable(name) for name in _FILES}
    if token_file := variable("token_file"):
        path = token_file if is_content(token_file) else os.path.abspath(token_file)  # it must stay recognizable
        found["token"] = partial(token_in_file, path)  # read again after a refusal
    scheme = "https" if any({**found, **given}.get(name) for name in ("tls", "ca", "cert")) else "http"
    addresses = (variable("addresses") or "").replace(",", " ").split()
    if not addresses and (source := variable("discover")):
        found["discover"] = Discovery.with_variables(source, variables)
    else:
        addresses = addresses or [url.removeprefix("http://") for url in DEFAULT_ADDRESSES]
        found["addresses"] = [node_url(address, scheme) for address in addresses]
    if given.get("lock") is True:
        try:
            given = {**given, "lock": parse_fence(variables.get("RAFTKV_LOCK", ""))}
        except ValueError as error:
            raise ValueError(f"RAFTKV_LOCK: {error}") from None
    replaced = {name for group in _GROUPS if not given.keys().isdisjoint(group) for name in group}
    return {name: value for name, value in found.items() if value is not None and name not in replaced} | dict(given)


def parse_fence(text: str) -> Fence:
    """Return the lock in the form of ``RAFTKV_LOCK``.

    :raises ValueError: it is malformed.
    """
    name, _, token = text.rpartition("=")
    if not name or not token.isdecimal():
        raise ValueError(f"expected NAME=TOKEN, such as nightly=42, found {text!r}")
    return Fence(name=name, token=int(token))
