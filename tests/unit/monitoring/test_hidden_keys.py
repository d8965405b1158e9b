"""Which parts of a log event an encrypted node hides."""

from twisted.logger import LogEvent, Logger, eventAsText
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import ConfigurationError, KeyNotFound, LockNotHeld
from raftkv.kvstore.commands import missing_right
from raftkv.monitoring.hidden_keys import KeyHidingObserver

NAMES = (b"planted", b"it's planted", b"'\" planted", b"\\' planted\n\xfd")


def failure_of(error: Exception) -> Failure:
    """Return a failure with a traceback."""
    try:
        raise error
    except Exception:
        return Failure()


class KeyHidingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.is_encrypted = True
        self.events: list[LogEvent] = []
        self.log = Logger(observer=KeyHidingObserver(lambda: self.is_encrypted, self.events.append))

    def texts(self) -> list[str]:
        events, self.events[:] = [*self.events], []
        return [eventAsText(event, includeTimestamp=False, includeSystem=False) for event in events]

    def log_in_every_way(self, name: bytes) -> list[str]:
        errors = (
            *(KeyError(name), KeyError(name.decode("latin-1")), ValueError(f"key {name!r} is out of order")),
            *(KeyNotFound(name), LockNotHeld(name, 3), missing_right("write", "blue", name, name + b"\0")),
        )
        for error in errors:
            self.log.warn("{reason}", reason=error)
            self.log.warn("{reason}", reason=Failure(error))
            self.log.failure("failed", failure_of(error))
        for value in (name, f"found {name!r}", f"found {name!r}"[:-1], {"key": name}, [(name,)]):
            self.log.warn("{what}", what=value)
        self.log.warn("{key}", key=name.decode("latin-1"))
        return self.texts()

    def test_names(self) -> None:
        """No field, error or traceback shows a name while the node is encrypted; otherwise all do."""
        for name in NAMES:
            self.is_encrypted = True
            self.assertEqual([text for text in self.log_in_every_way(name) if "planted" in text], [])
            self.is_encrypted = False
            self.assertEqual([text for text in self.log_in_every_way(name) if "planted" not in text], [])

    def test_names_that_end_in_b(self) -> None:
        """The end of a quoted path or node id is not taken for the beginning of bytes."""
        for text in ("'kv-b' is not a member", "cannot open '/data/b': it is full", "'node.b' and 'a' differ"):
            self.log.warn("{reason}", reason=text)
            self.assertEqual(self.texts(), [text])
        self.log.warn("{reason}", reason=f"the range {b'a'!r}-{b'z'!r}")
        self.assertEqual(self.texts(), ["the range ---"])

    def test_rest_of_the_line(self) -> None:
        """Rights, frames, settings, paths and the access log stay readable."""
        self.log.warn("{reason}", reason=missing_right("write", "blue", b"a", b"b"))
        self.log.warn("{reason}", reason=LockNotHeld(b"a", 3))
        self.log.warn("{reason}", reason=ConfigurationError("found 'loud'"))
        self.log.warn("{reason}", reason=FileNotFoundError(2, "missing", "/data"))
        self.log.info("{peer}'s {route}", peer="bob's", route="GET /v1/kv/b'a'")
        self.log.failure("failed", failure_of(KeyError(b"a")))
        *lines, traceback = self.texts()
        expected = [
            "the request needs the right write in the namespace blue",
            "the lock - is not held with this token: the holder's token is 3",
            "found 'loud'",
            "[Errno 2] missing: '/data'",
            "bob's's GET /v1/kv/b'a'",
        ]
        self.assertEqual(lines, expected)
        self.assertRegex(traceback, r'(?s)File ".*", line \d+, in failure_of\n.*KeyError: -\n')
