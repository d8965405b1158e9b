"""Which log lines are written, and where."""

import os
import signal
import sys
from pathlib import Path
from typing import Any

from twisted.logger import Logger, LogPublisher
from twisted.python.reflect import namedAny
from twisted.python.syslog import SyslogObserver
from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon import log_output
from raftkv.daemon.log_output import OBSERVER_NAME, LogDestination, LogFile, choose, make_observer
from raftkv.daemon.log_writer import LogWriter


class LogTests(SynchronousTestCase):
    """The process's log observer."""

    def setUp(self) -> None:
        self.writer = LogWriter()  # not started, so that its lines are written by ``finish``

    def logger(self, **settings: Any) -> Logger:
        return Logger("part", observer=make_observer(LogDestination(**settings), self.writer))

    def redirect_output(self) -> Path:
        path = Path(self.mktemp())
        self.patch(sys, "stdout", self.enterContext(path.open("w")))
        return path

    def lines_at(self, level: str) -> list[str]:
        """Return the messages that get through at a level, logged with each of the levels in turn."""
        path = self.mktemp()
        self.addCleanup(signal.signal, signal.SIGUSR1, signal.getsignal(signal.SIGUSR1))
        log = self.logger(level=level, path=path)
        for name in ("debug", "info", "warn", "error", "critical"):
            getattr(log, name)(f"{name} line")
        self.writer.finish()
        with open(path) as file:
            return [line.split()[-2] for line in file]

    def test_level(self) -> None:
        """The configured level and higher ones are written, and critical messages always."""
        self.assertEqual(self.lines_at("debug"), ["debug", "info", "warn", "error", "critical"])
        self.assertEqual(self.lines_at("warn"), ["warn", "error", "critical"])
        self.assertEqual(self.lines_at("error"), ["error", "critical"])

    def test_standard_output(self) -> None:
        """Without a file the lines go to standard output."""
        path = self.redirect_output()
        self.logger().info("hello")
        self.writer.finish()
        self.assertIn("hello", path.read_text())

    def test_syslog(self) -> None:
        """Only the writer calls syslog, which may block: for each line, with the text at the time of the event."""
        calls, items = [], ["a"]
        self.patch(SyslogObserver, "openlog", lambda *_: None)
        self.patch(SyslogObserver, "syslog", lambda _, *arguments: calls.append(arguments))
        log = self.logger(syslog_prefix="kv")
        log.info("{what}", what=items)
        log.warn("w")
        log.error("b\nc\0")
        items.clear()
        self.assertEqual(calls, [])
        self.writer.finish()
        self.assertEqual(calls, [(6, "[-] ['a']"), (4, "[-] w"), (3, "[-] b"), (3, "[-] \tc\\0")])

    def test_encrypted(self) -> None:
        """The log of an encrypted node hides the names of keys, whichever part logs them."""
        path = self.redirect_output()
        self.logger(is_encrypted=lambda: True).warn("{reason}", reason=KeyError(b"name"))
        self.writer.finish()
        self.assertRegex(path.read_text(), r"warn\] -\n")

    def written_with_journal(self, text: str, *, inode_offset: int = 0, as_json: bool = False) -> str:
        """Return the output for a warning, if systemd has connected standard output or another file to the journal."""
        path = self.redirect_output()
        self.patch(os, "environ", {"JOURNAL_STREAM": f"{path.stat().st_dev}:{path.stat().st_ino + inode_offset}"})
        self.logger(as_json=as_json).warn("{what}", what=text)
        self.writer.finish()
        return path.read_text()

    def test_journal(self) -> None:
        """Each line for the journal has the priority instead of the time; a user's text cannot choose another one."""
        self.assertEqual(self.written_with_journal("a\n<0>b\0<0>c"), "<4>[part#warn] a\n<4>\t<0>b\\0<0>c\n")
        self.assertRegex(self.written_with_journal("a", as_json=True), r'\A<4>{"time":.*"message":"a"}\n\Z')

    def test_redirected_from_journal(self) -> None:
        """A process that has only inherited the variable writes the usual lines."""
        self.assertRegex(self.written_with_journal("a", inode_offset=1), r"^\d{4}-\S+ \[part#warn\] a\n")

    def test_found_by_name(self) -> None:
        """twistd finds the observer by its name, and it is the one that was chosen."""
        path = self.redirect_output()
        self.patch(log_output, "process_writer", self.writer)
        self.addCleanup(choose, LogDestination())
        choose(LogDestination(level="error"))
        log = Logger(observer=LogPublisher(namedAny(OBSERVER_NAME)()))
        log.info("quiet")
        log.error("loud")
        self.writer.finish()
        self.assertIn("loud", path.read_text())
        self.assertNotIn("quiet", path.read_text())

    def test_renewed(self) -> None:
        """A new file is begun on request: by rotating, and under the old name if the file was moved or replaced."""
        path = os.path.abspath(self.mktemp())
        file = LogFile(path)
        self.addCleanup(file.close)
        file.write("first")
        file.renew()
        file.write("second")
        os.rename(path, f"{path}.moved")
        file.renew()
        file.write("third")
        os.rename(path, f"{path}.replaced")
        Path(path).touch()
        file.renew()
        file.write("fourth")
        found = [Path(f"{path}{end}").read_text() for end in (".1", ".moved", ".replaced", "")]
        self.assertEqual(found, ["first", "second", "third", "fourth"])

    def test_cut(self) -> None:
        """After logrotate has copied and truncated the file, lines are written from its start."""
        path = os.path.abspath(self.mktemp())
        file = LogFile(path)
        self.addCleanup(file.close)
        file.write("copied")
        os.truncate(path, 0)
        file.write("new")
        self.assertEqual(Path(path).read_text(), "new")

    def test_large(self) -> None:
        """A large file is rotated, and a limited number of files is kept."""
        self.patch(log_output, "_ROTATE_BYTES", 3)
        self.patch(log_output, "_KEPT_FILES", 2)
        path = os.path.abspath(self.mktemp())
        file = LogFile(path)
        self.addCleanup(file.close)
        for number in range(5):
            file.write(f"{number}\u00e9")
        self.assertEqual([Path(f"{path}{end}").read_text() for end in ("", ".1", ".2")], ["4é", "3é", "2é"])
        self.assertFalse(os.path.exists(f"{path}.3"))

    def test_device(self) -> None:
        """A device is written to, and never renamed."""
        file = LogFile("/dev/null")
        self.addCleanup(file.close)
        file.write("gone")
        file.renew()
        self.assertTrue(Path("/dev/null").is_char_device())

    def test_not_renewed(self) -> None:
        """If no new file can be made, the old one is used further."""
        folder = os.path.abspath(self.mktemp())
        os.mkdir(folder)
        file = LogFile(f"{folder}/log")
        self.addCleanup(file.close)
        os.rename(folder, f"{folder}.moved")
        file.renew()
        file.write("kept")
        self.assertEqual(Path(f"{folder}.moved/log").read_text(), "kept")

    def test_not_writable(self) -> None:
        """A log file that cannot be written ends the start with one line."""
        path = f"{self.mktemp()}/none/log"
        error = self.assertRaises(SystemExit, make_observer, LogDestination(path=path), self.writer)
        self.assertEqual(str(error), f"raftkv: log file {path}: cannot be written: No such file or directory")
