"""A command that ends with status 0 has delivered all of its output, also if the system takes only parts of a write."""

import fcntl
import json
import os
import re
import resource
import select
import shlex
import signal
import subprocess
import sys
from itertools import product
from unittest import SkipTest

from raftkv.client.sync import KVClient
from tests.functional.commands import CommandTestCase
from tests.functional.processes import PATIENCE_SECONDS, RAFTKV, environment

#: Each way in which commands print data: values, lines, tables, JSON, exports and backups.
COMMANDS = (
    "get big",
    "get big --json",
    "get a/ --prefix",
    "ls a/",
    "history big",
    "watch big --from-revision 1 --limit 1",
    "txn --then 'get big'",
    "apply settings.json settings/ --dry-run",
    "export",
    "snapshot save -",
    "snapshot status backup",
    "member list",
    "config show n1.yaml",
    "completion bash",
)
UNBUFFERED = ("1", "")
_DISK_BYTES = 1 << 30


class DeliveredOutputTests(CommandTestCase):
    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        self.start_node()
        self.client = self.enterContext(KVClient(self.nodes[0].url))
        self.client.set("big", "".join(map(str, range(40_000))))
        for number in range(20):
            self.client.set(f"a/{number:0300}", str(number) * 5000)

    def start(self, line: str, unbuffered: str, stdout: object, **more) -> subprocess.Popen[bytes]:
        variables = environment({**self.variables, "PYTHONUNBUFFERED": unbuffered})
        command = [*RAFTKV, *shlex.split(line)]
        process = subprocess.Popen(
            command, cwd=self.folder, env=variables, stdout=stdout, **{"stderr": subprocess.PIPE, **more}
        )
        self.enterContext(process)
        self.addCleanup(process.kill)
        return process

    def to_full_disk(self, line: str, unbuffered: str, free_bytes: int) -> tuple[int, bytes]:
        """Return the status and the errors. A limit of the file's size cuts a write just as a full disk does."""
        with open(self.folder / "output", "wb") as file:
            file.seek(_DISK_BYTES - free_bytes)
            limits = (_DISK_BYTES, _DISK_BYTES)
            process = self.start(
                line, unbuffered, file, preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, limits)
            )
        os.remove(file.name)
        errors = process.communicate(timeout=PATIENCE_SECONDS)[1]
        return process.returncode, errors

    def to_pipe(self, line: str, unbuffered: str, *, is_blocking: bool) -> tuple[int, bytes]:
        """Return the status and the output. The command is suspended and continued before its small pipe is read."""
        reading, writing = os.pipe()
        with open(reading, "rb") as reader:
            with open(writing, "wb"):
                fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, 4096)
                os.set_blocking(writing, is_blocking)
                process = self.start(line, unbuffered, writing)
                self.assertTrue(select.select([reader], [], [], PATIENCE_SECONDS)[0], line)
                os.kill(process.pid, signal.SIGSTOP)
                os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
                os.kill(process.pid, signal.SIGCONT)
                self.assertEqual(os.get_blocking(writing), is_blocking, "other processes share this flag")
            output = reader.read()
        return process.wait(), output

    def test_all_or_an_error(self) -> None:
        """A full disk gives one error. A non-blocking pipe, and that of a suspended command, get every byte."""
        if sys.platform != "linux":
            raise SkipTest("only Linux can shrink a pipe")
        (self.folder / "settings.json").write_text(json.dumps({f"name{number}": number for number in range(100)}))
        self.call(f"snapshot save {self.folder / 'backup'}")
        wrong = []
        for line in COMMANDS:
            whole = self.start(line, "", subprocess.PIPE).communicate(timeout=PATIENCE_SECONDS)[0]
            self.assertTrue(whole, line)
            for unbuffered in UNBUFFERED:
                status, errors = self.to_full_disk(line, unbuffered, len(whole) - 1)
                if status != 1 or not re.fullmatch(rb".*standard output.*File too large.*\n", errors):
                    wrong.append(f"{line}, {unbuffered=}, full disk: status {status}, {errors[-100:]!r}")
            for unbuffered, is_blocking in product(UNBUFFERED, (False, True)):
                status, output = self.to_pipe(line, unbuffered, is_blocking=is_blocking)
                if line == "snapshot save -":  # each backup has another time and checksum
                    self.call("snapshot status -", data=output, status=0 if len(output) == len(whole) else 1)
                    output = whole[: len(output)]
                if (status, output) != (0, whole):
                    wrong.append(f"{line}, {unbuffered=}, {is_blocking=}: status {status}, {len(output)} bytes")
        self.assertFalse(wrong, "\n".join(wrong))

    def test_outcome(self) -> None:
        """If the result of a write cannot be printed, the error does not claim that the write was not applied."""
        status, errors = self.to_full_disk("incr n --json", "1", 0)
        self.assertEqual(status, 1)
        self.assertEqual(json.loads(errors)["error"]["outcome"], "unknown")
        self.assertEqual(self.client.get("n"), "1")

    def test_closed_output(self) -> None:
        """With a closed output, a command fails if it has something to print, and only then."""
        for line in ("ls a/", "get big", "export", "lock a -- true"):
            process = self.start(line, "", None, preexec_fn=lambda: os.close(1))
            errors = process.communicate(timeout=PATIENCE_SECONDS)[1]
            if line in COMMANDS:
                self.assertEqual(process.returncode, 1, line)
                self.assertRegex(errors, rb"\AError: .*standard output.*\n\Z")
            else:
                self.assertEqual(process.returncode, 0, line)

    def test_node_with_closed_output(self) -> None:
        """A node runs without its log."""
        node = self.make_node("n2")
        process = self.start(f"run {node.path}", "", None, preexec_fn=lambda: os.close(1))
        with KVClient(node.url, timeout=PATIENCE_SECONDS) as client:
            client.set("a", "1")
        process.terminate()
        self.assertEqual(process.communicate(timeout=PATIENCE_SECONDS)[1], b"")
        self.assertEqual(process.returncode, 0)

    def test_head(self) -> None:
        """If the reader leaves early, the command ends with status 1 and without a message."""
        for line, unbuffered in product(("get big", "get a/ --prefix", "export"), UNBUFFERED):
            process = self.start(line, unbuffered, subprocess.PIPE)
            process.stdout.read(1)
            process.stdout.close()
            self.assertEqual(process.stderr.read(), b"", line)
            self.assertEqual(process.wait(), 1, line)

    def test_watch(self) -> None:
        """A watch prints each change at once."""
        revision = self.client.set("small", "1").revision
        for unbuffered in UNBUFFERED:
            process = self.start(f"watch small --from-revision {revision}", unbuffered, subprocess.PIPE)
            self.assertTrue(select.select([process.stdout], [], [], PATIENCE_SECONDS)[0])
            self.assertEqual(process.stdout.readline(), b"%d\tput\tsmall\t1\n" % revision)

    def test_child(self) -> None:
        """A child writes to the same output and errors, and inherits the variable."""
        line = "lock a -- sh -c 'echo out$PYTHONUNBUFFERED; echo error >&2'"
        for unbuffered in UNBUFFERED:
            printed = self.start(line, unbuffered, subprocess.PIPE).communicate(timeout=PATIENCE_SECONDS)
            self.assertEqual(printed, (f"out{unbuffered}\n".encode(), b"error\n"))
