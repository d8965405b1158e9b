"""Data directories with millions of keys. They are built once, and faster than a node could take the puts.

Keys have 31 bytes, and values 100, half of them random. raftkv's directories come from one generated snapshot.
"""

import os
import random
import secrets
import shutil
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.load.grpc import body, field
from benchmarks.peers.cluster import running
from benchmarks.peers.etcd import EtcdCluster
from raftkv.config import NodeConfig
from raftkv.engine.commit_files import ingest_snapshot, temporary_file
from raftkv.engine.engine_directory import SavedStates, load_engine
from raftkv.kvstore import Store
from raftkv.kvstore.digest import Record
from raftkv.kvstore.records import Records
from raftkv.offline.archive_replay import RebuiltState
from raftkv.offline.backup_restore import restore
from raftkv.persistence.data_directory import COMMIT_FOLDER, SNAPSHOT_FOLDER, load_existing_meta
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.segmented_log import LogSettings
from raftkv.snapshot.snapshot_directory import SnapshotDirectory

PREFIX: Final = "/registry/things/all/"
_KEY: Final = PREFIX.encode() + b"key%07d"  # as a load names them
_BATCH: Final = 128  # etcd's limit for a transaction


def key_of(number: int) -> bytes:
    """Return the key with a number below ten million."""
    return _KEY % number


def _batch(first: int, keys: int) -> tuple[list[bytes], list[Record]]:
    numbers, chance, zeros = range(first, min(first + _BATCH, keys)), random.Random(first), bytes(50)
    return [_KEY % n for n in numbers], [(chance.randbytes(50) + zeros, n + 1, n + 1, 1, 0) for n in numbers]


class _GeneratedRecords(Records):
    """One record for each revision, which is generated again for the snapshot."""

    _count = 0

    def __len__(self) -> int:
        return self._count

    def _append(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
        self.revision = self._count = self._count + len(keys)

    def capture(self) -> Iterator[tuple[bytes, Record]]:
        for first in range(0, self._count, _BATCH):
            yield from zip(*_batch(first, self._count), strict=True)


def saved_states(directory: Path) -> SavedStates:
    """Return the snapshots and commits of a data directory."""
    disk = LocalDisk(str(directory))
    return SavedStates(disk, SnapshotDirectory(disk, cluster_id=load_existing_meta(disk).cluster_id, unreadable=print))


def copy_node(states: Path, engine: str, keys: int, target: Path) -> None:
    """Create the data directory of a node ``node1`` that is alone.

    :param states: the folder with the directories that were built before.
    """
    built = states / f"{engine}-{keys}"
    if not built.exists():
        with _building(built) as folder:
            if engine == "memory":
                _write_snapshot(folder, keys)
            else:
                copy_node(states, "memory", keys, folder)
                _ingest(folder, engine)
    shutil.copytree(built, target, copy_function=_link_or_copy, dirs_exist_ok=True)


def _link_or_copy(source: str, target: str) -> None:
    if source.endswith(".sst") or Path(source).parent.name == SNAPSHOT_FOLDER:  # these never change
        with suppress(OSError):  # another file system
            os.link(source, target)
            shutil.copyfile(target, os.devnull)  # into the page cache, like a copy, and like etcd's file at its start
            return
    with open(shutil.copy(source, target), "rb") as copy:
        os.fsync(copy)  # or the first commit would have to


@contextmanager
def _building(built: Path) -> Iterator[Path]:
    print(f"building {built}", file=sys.stderr)
    folder = built.with_suffix(".incomplete")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    yield folder
    folder.rename(built)


def _write_snapshot(folder: Path, keys: int) -> None:
    store = Store(_GeneratedRecords)
    store.skip(1)
    for first in range(0, keys, _BATCH):
        store.records.extend(*_batch(first, keys))
    restore(
        LocalDisk(str(folder)),
        RebuiltState(store=store, cluster_id=secrets.token_hex(16), term=1),
        config=NodeConfig(node_id="node1", data_dir=str(folder)),
        margin=1,
        token="",
        make_id=partial(secrets.token_hex, 16),
        settings=LogSettings(),
    )


def _ingest(folder: Path, name: str) -> None:
    engine, saved = load_engine(name, str(folder)), saved_states(folder)
    saved.begin_engine(load_existing_meta(engine.disk), name)
    commit = engine.run(partial(ingest_snapshot, "first", saved.snapshots.list()[0]))
    saved.commits.install(temporary_file(COMMIT_FOLDER, "first"), commit)


def etcd_directory(states: Path, keys: int, program: Path) -> Path:
    """Return the data directory of an etcd that is alone. It is used in place, and keeps the versions of each run."""
    built = states / f"etcd-{keys}"
    if not built.exists():
        with _building(built) as folder:
            # Otherwise each start would keep all transactions in memory.
            cluster = EtcdCluster(
                folder, 1, tls=False, with_v2=False, program=program, more_options={"snapshot-count": "1000"}
            )
            with running(cluster):
                _write_to_etcd(cluster.native_address(0), keys)
                cluster.servers[0].stop()
    return built / "etcd0"


def _write_to_etcd(address: str, keys: int) -> None:
    import grpc  # optional

    def write(first: int) -> None:
        puts = (body("put", key, record[0]) for key, record in zip(*_batch(first, keys), strict=True))
        request = b"".join([field(2, field(2, put)) for put in puts])
        for attempts_left in reversed(range(5)):  # etcd times out while it enlarges its file
            try:
                channel.unary_unary("/etcdserverpb.KV/Txn")(request, timeout=60.0)
                return
            except grpc.RpcError as error:
                if not attempts_left:
                    raise RuntimeError(f"etcd did not take the keys: {error}") from None

    with grpc.insecure_channel(address) as channel, ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(0, keys, _BATCH)))
