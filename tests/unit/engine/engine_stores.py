"""A store whose commits a test writes and reads itself, without a node."""

from itertools import count

from raftkv.engine import commit_files
from raftkv.engine.commit_files import EngineCommit, temporary_file
from raftkv.engine.engine_directory import SavedStates, load_engine
from raftkv.engine.engine_interface import StorageEngine
from raftkv.engine.sealed_engine import table_name
from raftkv.kvstore import Store
from raftkv.kvstore.commit_chunks import CommitView
from raftkv.persistence.data_directory import COMMIT_FOLDER, SNAPSHOT_FOLDER, Meta, make_snapshot_folder
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.snapshot.snapshot_format import SnapshotHead
from tests.functional.processes import require_engine


def head_of(store: Store) -> SnapshotHead:
    meta = SnapshotMeta(index=store.applied_index, term=1, configuration=Configuration(), configuration_index=0)
    return SnapshotHead(cluster_id="c1", meta=meta, revision=store.revision)


class Commits:
    """The commits of one store; jobs run in this process."""

    newest: EngineCommit

    def __init__(self, engine: StorageEngine) -> None:
        self.engine = engine
        make_snapshot_folder(engine.disk)
        self.saved = SavedStates(engine.disk, SnapshotDirectory(engine.disk, cluster_id="c1", unreadable=print))
        self.saved.begin_engine(Meta(cluster_id="c1", node_id="n1", incarnation="1"), "rocksdb")
        self.label = engine.keyring.new_cipher().label  # of the next tables
        self._names = (table_name(str(number), self.label) for number in count())

    def commit(self, store: Store) -> None:
        self.finish(CommitView(store), head_of(store))

    def finish(self, view: CommitView, head: SnapshotHead) -> None:
        name, chunks = next(self._names), [chunk for chunk in view if chunk]
        info, of_base = commit_files.write_commit(name, getattr(self, "newest", None), head, chunks, self.engine)
        base = commit_files.open_base(name, of_base, self.engine)
        self.install(name, info)
        for free in view.renew(base):
            while free(1000):
                pass

    def install(self, name: str, info: SnapshotInfo) -> None:
        self.newest = EngineCommit(
            info=self.saved.commits.install(temporary_file(COMMIT_FOLDER, name), info), table=name
        )

    def open(self) -> Store:
        return commit_files.open_store(self.newest, self.engine)[0]

    def export(self) -> SnapshotInfo:
        info = commit_files.export_snapshot("export", self.newest, self.engine)
        return self.saved.snapshots.install(temporary_file(SNAPSHOT_FOLDER, "export"), info)

    def ingest(self, snapshot: SnapshotInfo) -> None:
        name = next(self._names)
        self.install(name, commit_files.ingest_snapshot(name, snapshot, self.engine))


def real_engine(name: str, root: str) -> StorageEngine:
    """Return the engine ``rocksdb`` or ``lmdb``; skip the test if its package is missing."""
    require_engine(name)
    return load_engine(name, root)
