"""Keys that are not UTF-8 among those of the clients' transactions, ranges, leases and watches."""

from typing import Final

from tests.simulator.features.feature import Feature

# In a folder, as a folder, at the upper end of a prefix, and at the upper end of all keys.
_KEYS: Final = (b"m/a/\xfd", b"m/\x80/0", b"m/a/\xff\xff", b"\xfe\xff")


class BinaryKeys(Feature):
    """Let clients use keys that are not UTF-8."""

    SHARE = 0.2

    def prepare(self) -> None:
        self.simulation.workload.known.keys += _KEYS

    def check(self) -> None:
        changed = self.cluster.replay.reference.order.values()
        self.counts["changes of binary keys"] = sum(key in _KEYS for keys in changed for key in keys)
