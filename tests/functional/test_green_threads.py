"""The blocking client in green threads; ``tests/acceptance/test_green_threads.py`` has the other combinations."""

from tests import marks
from tests.functional import green_node

TIER = marks.more_programs


class GreenThreadTests(green_node.GreenTestCase):
    """The ways in which ``gunicorn --preload`` and some Flask-SocketIO programs patch."""

    def test_patched_after_the_import(self) -> None:
        """A client that was made before gevent patched the process blocks no green thread, and renews its locks."""
        self.check_program("gevent", "after the import")

    def test_only_sockets(self) -> None:
        """A waiting call blocks no other green thread, also if neither threads nor sleeping are patched."""
        self.check_program("eventlet", "only sockets")
