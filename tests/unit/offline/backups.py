"""Writes backups of stores that tests have filled without a node."""

from pathlib import Path
from random import Random

from raftkv.kvstore import Store, commands
from raftkv.persistence.data_directory import make_snapshot_folder
from raftkv.persistence.disk import LocalDisk
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_directory import SnapshotDirectory

#: Of the password ``way back``.
BCRYPT_HASH = "$2y$04$abcdefghijklmnopqrstuuepj/2jR5zE7JmfGJo/J5MmT5EMua/Dm"


def apply(store: Store, *batch: commands.Command) -> None:
    for result in store.apply(store.applied_index + 1, commands.pack_batch(0, 0, batch)):
        assert result[0] == commands.OK, result


def random_store(seed: int, writes: int, *, key_bytes: int = 20, value_bytes: int = 6000) -> Store:
    """Return a store after puts, transactions and deletes with binary keys; the sizes are the largest ones."""
    rng, store, keys = Random(seed), Store(), []
    leases = [rng.randrange(1, 2**63) for _ in range(min(writes, 5))]
    apply(store, commands.set_feature_level(5), *(commands.grant(rng.randint(10**6, 10**9), each) for each in leases))

    def data(most: int) -> bytes:
        return rng.randbytes(rng.choice((0, most, rng.randint(0, most), rng.randint(0, min(most, 50)))))

    def put(key: bytes = b"") -> commands.Command:
        keys.append(key or bytes([rng.randrange(255)]) + rng.randbytes(7) + data(key_bytes - 8))
        return commands.put(keys[-1], data(value_bytes), lease=rng.choice((0, rng.choice(leases))))

    for _ in range(writes):
        kind = rng.random() if keys else 1
        if kind < 0.1:
            apply(store, commands.transaction([], [commands.delete(rng.choice(keys))]))
        elif kind < 0.3:
            apply(store, put(rng.choice(keys)))
        else:
            apply(store, commands.transaction([], [put() for _ in range(rng.randint(1, 3))]))
    return store


def write_backup(store: Store, path: Path, **options: object) -> None:
    disk = LocalDisk(path.parent)
    make_snapshot_folder(disk)
    configuration = Configuration(members={"n1": Member(id="n1", raft_addr="n1:8082")}, voters=frozenset({"n1"}))
    meta = SnapshotMeta(index=store.applied_index, term=1, configuration=configuration, configuration_index=1)
    writer = SnapshotDirectory(disk, cluster_id="c" * 32, unreadable=print, **options).create(meta, store.revision)
    view = store.capture()
    for chunk in view:
        writer.write(chunk)
    view.close()
    writer.commit()
    (written,) = path.parent.glob("snapshots/*.snapshot")
    written.replace(path)
