"""The thread that writes the log, with destinations that work, block and fail."""

import threading
from concurrent.futures import ThreadPoolExecutor

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon import log_writer
from raftkv.daemon.log_writer import LogWriter

PATIENCE_SECONDS = 60


class LogWriterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.lines: list[object] = []
        self.is_writing, self.is_read = threading.Event(), threading.Event()
        self.is_read.set()
        self.writer = LogWriter()
        self.writer.write = self.write
        self.addCleanup(self.writer.finish, PATIENCE_SECONDS)
        self.addCleanup(self.is_read.set)

    def write(self, lines: list[object]) -> None:
        self.is_writing.set()
        self.is_read.wait(PATIENCE_SECONDS)
        if "unwritable" in lines:
            raise OSError("No space left on device")
        self.lines += lines

    def block(self) -> None:
        """Start the writer with a first line that the destination does not accept yet."""
        self.is_read.clear()
        self.writer.add("info", "first", 1)
        self.writer.start()
        self.assertTrue(self.is_writing.wait(PATIENCE_SECONDS))

    def test_order(self) -> None:
        """A working destination receives all lines of each thread in order, up to the last one."""

        def log(name: str) -> None:
            for number in range(2000):
                self.writer.add("info", (name, number), 100)

        self.writer.start()
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(log, "abc"))
        self.writer.finish(PATIENCE_SECONDS)
        self.assertEqual(sorted(self.lines, key=lambda line: line[0]), [(a, n) for a in "abc" for n in range(2000)])

    def test_burst(self) -> None:
        """A working destination loses nothing of a burst that fills the backlog before the thread gets its turn."""
        self.patch(log_writer, "_WAIT_SECONDS", 0)
        self.patch(log_writer, "_BLOCKED_SECONDS", PATIENCE_SECONDS)
        self.writer.start()
        for number in range(30):
            self.writer.add("info", number, 1_000_000)
        self.writer.finish(PATIENCE_SECONDS)
        self.assertEqual(self.lines, [*range(30)])

    def test_written_at_once(self) -> None:
        """Within the allowance, a line is written when the call returns, so that a crash cannot lose it."""
        self.patch(log_writer, "_WAIT_SECONDS", PATIENCE_SECONDS)
        self.writer.start()
        for number in range(20):
            self.writer.add("info", number, 1)
            self.assertEqual(self.lines[-1:], [number])

    def test_blocked(self) -> None:
        """A blocked destination loses only the end of a flood, holds up no exit, and is told the number later."""
        self.block()
        with capturedLogs() as events:
            for number in range(100):
                self.writer.add("info", number, 100_000)
            self.writer.add("critical", "last", 100)
            self.writer.finish(0)
            self.assertEqual((self.lines, self.writer.dropped), ([], 58))
            self.is_read.set()
            self.writer.finish(PATIENCE_SECONDS)
        self.assertEqual(self.lines, ["first", *range(42), "last"])
        self.assertEqual(
            [*map(formatEvent, events)], ["58 lines of this log were dropped: its destination was too slow"]
        )

    def test_failure(self) -> None:
        """Lines that cannot be written are counted, and reported with the error after the next success."""
        self.patch(log_writer, "_WAIT_SECONDS", PATIENCE_SECONDS)
        self.writer.start()
        with capturedLogs() as events:
            self.writer.add("info", "unwritable", 1)
            self.assertEqual((self.writer.dropped, events), (1, []))
            self.writer.add("info", "next", 1)
        self.assertEqual([*map(formatEvent, events)], ["1 lines of this log were dropped: No space left on device"])

    def test_action(self) -> None:
        """A rotation waits in the writer's thread for the present write, and precedes the next one."""
        self.block()
        self.writer.add("info", "second", 1)
        self.writer.call(lambda: self.lines.append("rotated"))
        self.is_read.set()
        self.writer.finish(PATIENCE_SECONDS)
        self.assertEqual(self.lines, ["first", "rotated", "second"])

    def test_before_the_start(self) -> None:
        """No thread exists before the start, since twistd may still fork; a failed start writes its lines anyway."""
        threads = set(threading.enumerate())
        self.writer.add("info", "early", 1)
        self.assertEqual((self.lines, set(threading.enumerate()) - threads), ([], set()))
        self.writer.finish()
        self.assertEqual(self.lines, ["early"])
