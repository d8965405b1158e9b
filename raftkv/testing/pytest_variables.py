"""Distinguishes an address that a test sets, such as a dead port or a mock, from one that dotenv or a plugin sets.

Both change the same variable, so only the caller shows the difference. Python's audit events report each change.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable, Generator, Mapping, MutableMapping
from contextlib import suppress
from ipaddress import ip_address
from socket import AF_INET, AF_INET6, socket  # now, since a test may block or mock sockets
from traceback import walk_stack
from typing import Any, Final
from urllib.parse import urlsplit

import pytest

from raftkv.client.process import is_importing
from raftkv.common.node_urls import DEFAULT_ADDRESSES, TEST_CLUSTERS, nodes_in
from raftkv.testing.temporary_cluster import TEST_ADDRESSES, TemporaryCluster

_INTERMEDIARIES: Final = (__name__, "os", "collections.abc", "_collections_abc", "subprocess")
_PATCHERS: Final = ("unittest.mock", "mock.mock", "click.testing")
_CLOSED: Final = (errno.ECONNREFUSED, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENETUNREACH)  # also without IPv6


class AddressChanges:
    """A plugin that adds the addresses which tests choose to those of the tests' nodes.

    :ivar foreign: the addresses that other code has set. Undoing a patch repeats that, so tests choose only dead ones.
    """

    def __init__(self, is_redirected: Callable[[], bool]) -> None:
        self._is_redirected = is_redirected
        self.foreign: set[str] = set()
        self._inherited = nodes_in(os.environ)
        self._test_file: str | None = None
        self._ignored: set[str] = set()  # during this test, which may restore them or pass them to a command

        def audit(event: str, arguments: tuple[Any, ...]) -> None:  # each id() calls it; a bound method costs more
            if event in {"os.putenv", "subprocess.Popen"}:
                self._audit(event, arguments)

        sys.addaudithook(audit)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        """Note the running test."""
        self._test_file = str(item.path)
        self._ignored = set() if "raftkv_env" in getattr(item, "fixturenames", ()) else _unlisted(os.environ)

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any, None]:
        """Name the ignored addresses in the report of a failure."""
        report = (yield).get_result()
        if report.failed and (ignored := self._ignored | _unlisted(os.environ)):
            advice = "If that is a mock's address, set it only with monkeypatch.setenv."
            report.sections.append(("raftkv", f"raftkv_session ignored {', '.join(sorted(ignored))}. {advice}"))

    def pytest_runtest_logfinish(self) -> None:
        """Note its end."""
        self._test_file = None

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.putenv":
            name, text = map(os.fsdecode, arguments)
            self._note({name: text}, os.environ)
        else:
            *_, variables = arguments
            if isinstance(variables, dict) and all(isinstance(text, str) for text in variables.values()):
                self._note(variables, variables)

    def _note(self, changes: Mapping[str, str], variables: MutableMapping[str, str]) -> None:
        if not (addresses := nodes_in(changes)) or not self._is_redirected():
            return
        listed = variables.get(TEST_CLUSTERS, "").split()
        if self._is_chosen(addresses, addresses.difference(",".join(listed).split(","))):
            TEST_ADDRESSES.update(addresses)
            self._ignored -= addresses
            if listed and (cluster := ",".join(sorted(addresses))) not in listed:
                variables[TEST_CLUSTERS] += f" {cluster}"
        else:
            self.foreign |= addresses - TEST_ADDRESSES
            self._ignored |= _unlisted({**variables, **changes})

    def _is_chosen(self, addresses: set[str], unlisted: set[str]) -> bool:
        if self._test_file is None:
            return False
        is_monkeypatch = False
        for frame, _ in walk_stack(sys._getframe()):
            module, file = frame.f_globals.get("__name__"), frame.f_globals.get("__file__") or ""
            if module == "_pytest.monkeypatch":
                is_monkeypatch = True
            elif module not in _INTERMEDIARIES:
                is_installed = "site-packages" in file or "dist-packages" in file  # as plugins are
                is_test = module in _PATCHERS or file == self._test_file or (is_monkeypatch and not is_installed)
                if is_test and addresses.isdisjoint(self.foreign | self._inherited):
                    return True
                is_own = not (is_installed or module == TemporaryCluster.__module__ or is_importing())
                return is_own and unlisted.isdisjoint(self._ignored) and all(map(_is_closed_port, unlisted))
        return False


def _unlisted(variables: Mapping[str, str]) -> set[str]:
    """Return the addresses in these variables that ``from_env()`` ignores."""
    listed = variables.get(TEST_CLUSTERS, "").replace(",", " ").split()
    return nodes_in(variables).difference(listed) if listed else set()


def _is_closed_port(url: str) -> bool:
    """Return whether a loopback port other than the default ones refuses connections. No name is looked up."""
    with suppress(ValueError):  # the port is malformed, or the host is a name
        name, port = urlsplit(url).hostname or "", urlsplit(url).port
        hosts = ("127.0.0.1", "::1") if name == "localhost" else (name,)
        if url.startswith("http") and port is not None and f"http://127.0.0.1:{port}" not in DEFAULT_ADDRESSES:
            return all(ip_address(host).is_loopback and _refuses(host, port) for host in hosts)
    return False


def _refuses(host: str, port: int) -> bool:
    try:
        with socket(AF_INET6 if ":" in host else AF_INET) as probe:
            probe.settimeout(1.0)
            return probe.connect_ex((host, port)) in _CLOSED
    except OSError as error:
        return error.errno in _CLOSED
