"""Run these with ``pytest``."""

import pytest
from counters import is_allowed


def test_next_minute(raftkv_store):
    """The limit ends after a minute."""
    with raftkv_store.client() as client:
        assert [is_allowed(client, "ann") for _ in range(4)] == [True, True, True, False]
        raftkv_store.advance(61)
        assert is_allowed(client, "ann")


@pytest.mark.parametrize("raftkv_cluster", [3], indirect=True)
def test_dead_leader(raftkv_cluster):
    """The count survives the leader."""
    client = raftkv_cluster.client()
    assert all(is_allowed(client, "ann") for _ in range(3))
    raftkv_cluster.leader().kill()
    assert not is_allowed(client, "ann")
