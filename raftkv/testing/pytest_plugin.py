"""Fixtures for pytest, which loads this module in every run. The server is imported only when a test uses one."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftkv import testing


@pytest.fixture
def raftkv_cluster(request: pytest.FixtureRequest) -> Iterator[testing.LocalCluster]:
    """A running, empty ``LocalCluster``: one node, or as many as the indirect parameter says."""
    with testing.LocalCluster(nodes=getattr(request, "param", 1)) as cluster:
        yield cluster


@pytest.fixture
def raftkv_store() -> testing.MemoryStore:
    """An empty ``MemoryStore``."""
    return testing.MemoryStore()
