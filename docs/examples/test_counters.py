"""A test with three nodes."""

import pytest
from counters import is_allowed


@pytest.mark.parametrize("raftkv_cluster", [3], indirect=True)
def test_dead_leader(raftkv_cluster):
    """The count survives the leader."""
    client = raftkv_cluster.client()
    assert all(is_allowed(client, "ann") for _ in range(3))
    raftkv_cluster.leader().kill()
    assert not is_allowed(client, "ann")
