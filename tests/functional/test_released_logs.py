"""The state machines of the released revisions and of this one apply the same logs, and open each other's snapshots."""

import subprocess
import sys

import msgpack
from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.reads.audit_trail import AuditQuery, audit_page
from raftkv.kvstore import Store, commands
from raftkv.kvstore.account_changes import KEPT_CHANGES
from raftkv.kvstore.account_commands import add_token, remove_role, revoke_token, set_role, set_user
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import NODE_AUTHOR
from tests.functional.processes import environment
from tests.support.released.catalogue import NEWEST_RELEASE, releases_from
from tests.support.released.programs import released_program
from tests.unit.kvstore.accounts_test_case import on_prefix
from tests.unit.kvstore.helpers import restore, snapshot

REPLAY = """
import sys, msgpack
from raftkv.kvstore import Restorer, Store
payloads, chunks = msgpack.unpackb(sys.stdin.buffer.read())
store, restorer = Store(), Restorer()
outcomes = [(store.apply(index, payload), store.digest()) for index, payload in enumerate(payloads, 1)]
for chunk in chunks:
    restorer.feed(chunk)
sys.stdout.buffer.write(msgpack.packb((outcomes, list(store.capture()), list(restorer.finish().capture()))))
"""
MANY_KEYS = [commands.put(b"prod/%d" % number, b"v", lease=2) for number in range(100)]


class ReplayTests(SynchronousTestCase):
    def replay(self, revision: str, payloads: list[bytes]) -> Store:
        """Compare results and digests, and the release's own state with the one that it reads from our snapshot."""
        store, folder = Store(), released_program(revision)
        outcomes = [(store.apply(index, payload), store.digest()) for index, payload in enumerate(payloads, 1)]
        output = subprocess.check_output(
            [sys.executable, "-c", REPLAY],
            input=msgpack.packb((payloads, snapshot(store))),
            cwd=folder,
            env=environment(first_path=folder),
        )
        released, own_chunks, restored_chunks = msgpack.unpackb(output)
        self.assertEqual(released, msgpack.unpackb(msgpack.packb(outcomes)))
        self.assertEqual(restored_chunks, own_chunks)
        self.assertEqual(restore(own_chunks).digest(), store.digest())
        return store

    def test_first_release(self) -> None:
        """Leases with many keys and locks have the same effects at level 0."""
        log = [
            [commands.grant(1000), commands.grant(1000), *MANY_KEYS, commands.lock(b"l", lease=2, key=b"holder")],
            [commands.lock(b"l", lease=1, wait_ms=500), commands.delete(b"prod/7"), commands.keepalive(2)],
            [commands.revoke(2), commands.put(b"k", b"v", ttl_ms=5000)],
        ]
        store = self.replay("0.1.0-early", [commands.pack_batch(100 * n, n, batch) for n, batch in enumerate(log)])
        self.assertEqual((len(store), store.feature_level), (1, 0))

    def test_lowered_level(self) -> None:
        """An entry that lowers the level is refused, or discards labels and authors, as in the last release."""
        labelled = commands.with_label(commands.lock(b"l", ttl_ms=9000), b"label")
        log = [
            [commands.set_feature_level(7)],
            [labelled, set_role("prod"), commands.put(b"k", b"v")],
            [commands.set_feature_level(0)],
            [remove_role("prod"), commands.set_feature_level(0)],
        ]
        payloads = [commands.pack_batch(n, n, batch, [(NODE_AUTHOR, len(batch))]) for n, batch in enumerate(log)]
        self.assertEqual(self.replay(NEWEST_RELEASE, payloads[:3]).feature_level, 7)
        store = self.replay(NEWEST_RELEASE, payloads)
        self.assertEqual(store.feature_level, 0)
        self.assertEqual(store.lock(b"l").label, b"")

    def test_later_releases(self) -> None:
        """Entries that a leader would not propose keep their effect, and so does a flood of tokens."""
        bob, secrets = (1, "", "::1", 0, False), [number.to_bytes(32) for number in range(KEPT_CHANGES // 2)]
        accounts = [set_role("prod", [on_prefix(b"prod/")]), set_user("bob", roles=["prod"])]
        log = [
            ([commands.set_feature_level(2)], NODE_AUTHOR),
            (accounts, NODE_AUTHOR),
            ([commands.grant(1000), *MANY_KEYS], bob),
            ([set_user("bob", roles=[])], NODE_AUTHOR),
            ([commands.keepalive(2), commands.revoke(2)], bob),
            ([each for secret in secrets for each in (add_token(secret, 1), revoke_token(token_id(secret)))], bob),
        ]
        payloads = [commands.pack_batch(n, n, batch, [(author, len(batch))]) for n, (batch, author) in enumerate(log)]
        for version in releases_from("0.1.0"):
            store = self.replay(version, payloads)
        self.assertEqual((len(store), store.feature_level), (0, 2))
        trail = audit_page(store, AuditQuery(), limit=2).entries
        self.assertEqual([each.action for each in trail], ["set_role", "set_user"])
