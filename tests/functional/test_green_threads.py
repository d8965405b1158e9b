"""The blocking client under gevent; ``tests/acceptance/test_green_threads.py`` has the other combinations."""

from __future__ import annotations

from tests.functional import green_node


class GreenThreadTests(green_node.GreenTestCase):
    """The order of ``gunicorn --preload``."""

    def test_patched_after_the_import(self) -> None:
        """A client that was made before gevent patched the process blocks no green thread, and renews its locks."""
        self.check_program("gevent", "after the import")
