"""A test that lets time pass."""

from counters import is_allowed


def test_next_minute(raftkv_store):
    """The limit ends after a minute."""
    with raftkv_store.client() as client:
        assert [is_allowed(client, "ann") for _ in range(4)] == [True, True, True, False]
        raftkv_store.advance(61)
        assert is_allowed(client, "ann")
