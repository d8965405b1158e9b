"""A commit writes tombstones only for the keys of the previous table. No deleted key may return because of that."""

import os
from contextlib import closing
from itertools import product

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine.commit_files import write_commit
from raftkv.kvstore import Store, overlay
from raftkv.kvstore.commands import delete, put
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords
from tests import marks
from tests.unit.engine.engine_stores import Commits, head_of, real_engine
from tests.unit.kvstore.helpers import apply

TIER = marks.long

KEYS = [*map(bytes, product(b"-dp", repeat=4))]  # a letter for each commit: unchanged, deleted, or put


class FailedCommitTests(SynchronousTestCase):
    def check(self, engine_name):
        os.mkdir(root := self.mktemp())
        engine = real_engine(engine_name, root)
        store, commits = Store(OverlayRecords), Commits(engine)
        for step, fails in enumerate((False, True, True, False)):
            apply(store, *[put(key, b"") for key in KEYS if key[step] == ord("p")])
            apply(store, *[delete(key) for key in KEYS if key[step] == ord("d")])
            with closing(CommitView(store)) as view:
                if fails:
                    write_commit(f"failed{step}", commits.newest, head_of(store), [*filter(None, view)], engine)
                else:
                    commits.finish(view, head_of(store))
        expected = [key for key in KEYS if key.rstrip(b"-").endswith(b"p")]
        self.assertEqual([key for key, _ in engine.open(commits.newest.table).items(b"", None)], expected)
        self.assertEqual(commits.open().key_count, len(expected))

    def test_shared_database(self):
        """A deleted key is gone, although a failed commit has written it to the database that LMDB's tables share."""
        self.check("lmdb")

    def test_separate_layers(self):
        """The last change of a key counts if the layers of failed commits are too large to be merged."""
        self.patch(overlay, "_LAYER_KEYS", 1)
        self.check("rocksdb")
