"""Fixtures for pytest, which loads this module in every run. The server is imported only when a test uses one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

import pytest

from raftkv import testing


@pytest.fixture
def raftkv_cluster(request: pytest.FixtureRequest) -> Iterator[testing.LocalCluster | testing.ProcessCluster]:
    """A running, empty cluster: one node, or as many as the indirect parameter says.

    It is a ``LocalCluster``, or a ``ProcessCluster`` if only raftkv-client is installed.
    """
    has_server = find_spec("raftkv.testing.local_cluster") is not None
    with _failing_in_one_line():
        cluster = (testing.LocalCluster if has_server else testing.ProcessCluster)(nodes=getattr(request, "param", 1))
    with cluster:
        yield cluster


@pytest.fixture
def raftkv_store() -> testing.MemoryStore:
    """An empty ``MemoryStore``."""
    with _failing_in_one_line():
        return testing.MemoryStore()


@contextmanager
def _failing_in_one_line() -> Iterator[None]:
    """Report a missing server without a traceback."""
    try:
        yield
    except (ImportError, FileNotFoundError) as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
