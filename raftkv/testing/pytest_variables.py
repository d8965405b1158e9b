"""Distinguishes an address that a test sets, such as a dead port or a mock, from one that dotenv or a plugin sets.

Both change the same variable, so only the caller shows the difference. Python's audit events report each change.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, MutableMapping
from traceback import walk_stack
from typing import Any, Final

import pytest

from raftkv.node_urls import TEST_CLUSTERS, nodes_in
from raftkv.testing.temporary_cluster import TEST_ADDRESSES

_INTERMEDIARIES: Final = (__name__, "os", "collections.abc", "_collections_abc", "subprocess")
_PATCHERS: Final = ("unittest.mock", "mock.mock", "click.testing")


class AddressChanges:
    """A plugin that adds the addresses which tests choose to those of the tests' nodes.

    :ivar foreign: the addresses that other code has set. Tests cannot choose them: undoing a patch sets them again.
    """

    def __init__(self, is_redirected: Callable[[], bool]) -> None:
        self._is_redirected = is_redirected
        self.foreign: set[str] = set()
        self._inherited = nodes_in(os.environ)
        self._test_file: str | None = None
        sys.addaudithook(self._audit)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        """Note the running test."""
        self._test_file = str(item.path)

    def pytest_runtest_logfinish(self) -> None:
        """Note its end."""
        self._test_file = None

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "os.putenv":
            name, text = map(os.fsdecode, arguments)
            self._note({name: text}, os.environ)
        elif event == "subprocess.Popen":
            *_, variables = arguments
            if isinstance(variables, dict) and all(isinstance(text, str) for text in variables.values()):
                self._note(variables, variables)

    def _note(self, changes: Mapping[str, str], variables: MutableMapping[str, str]) -> None:
        if not (addresses := nodes_in(changes)) or not self._is_redirected():
            return
        if addresses.isdisjoint(self.foreign | self._inherited) and self._is_called_by_test():
            TEST_ADDRESSES.update(addresses)
            listed = variables.get(TEST_CLUSTERS, "").split()
            if listed and (cluster := ",".join(sorted(addresses))) not in listed:
                variables[TEST_CLUSTERS] += f" {cluster}"
        else:
            self.foreign |= addresses - TEST_ADDRESSES

    def _is_called_by_test(self) -> bool:
        if self._test_file is None:
            return False
        is_monkeypatch = False
        for frame, _ in walk_stack(sys._getframe()):
            module, file = frame.f_globals.get("__name__"), frame.f_globals.get("__file__") or ""
            if module == "_pytest.monkeypatch":
                is_monkeypatch = True
            elif module not in _INTERMEDIARIES:
                is_installed = "site-packages" in file or "dist-packages" in file  # as plugins are
                return module in _PATCHERS or file == self._test_file or (is_monkeypatch and not is_installed)
        return False
