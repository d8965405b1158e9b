"""Keys, and a text that must not appear in encrypted files."""

from raftkv.persistence.key_file import MasterKeys, key_line, parse_keys
from raftkv.testing.disk import MemoryDisk

CANARY = b"canary-4f1c"
WRONG = MasterKeys(active="k1", by_id={"k1": bytes(32)}, path="keys")


def keys(*ids: str) -> MasterKeys:
    """Return keys that follow from their ids, the active one first; without ids, there is no key file."""
    lines = [each if each == "none" else key_line(each, each.encode().ljust(32)) for each in ids]
    return parse_keys(lines, "keys") if ids else MasterKeys()


def has_canary(disk: MemoryDisk) -> bool:
    return any(CANARY in data for data in disk.on_medium().values())
