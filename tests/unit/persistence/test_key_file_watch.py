"""A key file that changes under a running node."""

from pathlib import Path

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.persistence.key_file import key_line, load_keys
from raftkv.persistence.key_file_watch import CHECK_SECONDS, KeyFileWatch
from raftkv.persistence.node_keyring import NodeKeyring

KEY = key_line("k1", bytes(32))


class KeyFileWatchTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.path, self.clock = Path(self.mktemp()), Clock()
        self.path.write_text(KEY)
        self.keyring = NodeKeyring(load_keys(str(self.path)))
        self.keyring.hold("log")
        self.watch = KeyFileWatch(self.keyring, self.clock)
        self.watch.startService()
        self.addCleanup(self.watch.stopService)

    def alarms_with(self, text: str | None, looks: int = 2) -> list[str]:
        self.path.unlink() if text is None else self.path.write_text(text)
        self.clock.pump([CHECK_SECONDS] * looks)
        return self.watch.alarms()

    def test_lost_key(self) -> None:
        """A file that is missing, empty, or lacks a key in use is an alarm until it is restored."""
        for text in (None, "", key_line("k2", bytes(32)), key_line("k1", b"x" * 32)):
            self.assertEqual(self.alarms_with(text), ["key_file"])
            self.assertEqual(self.alarms_with(KEY), [])

    def test_harmless_changes(self) -> None:
        """A file that is being copied is no alarm, and a new key is not used before a reload."""
        self.assertEqual(self.alarms_with("", looks=1), [])
        self.assertEqual(self.alarms_with(f"{key_line('k2', bytes(32))}\n{KEY}"), [])
        self.assertEqual(self.keyring.keys.active, "k1")
