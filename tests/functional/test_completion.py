"""``raftkv completion`` in real shells: a command line is typed into a terminal, with tabs."""

import fcntl
import os
import pty
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import termios
import time
from pathlib import Path

from twisted.trial.unittest import SkipTest

from raftkv.client.sync import KVClient
from tests.functional.processes import RAFTKV, FunctionalTestCase, environment
from tests.support.httpproxy import chunking_proxy

#: How each shell is started without the user's settings, and what a user adds to these.
SHELLS = {
    "bash": (["bash", "--norc", "--noprofile", "-i"], 'eval "$(raftkv completion bash)"'),
    "zsh": (["zsh", "-f", "-i"], 'autoload -U compinit && compinit -u && eval "$(raftkv completion zsh)"'),
    "fish": (["fish", "--no-config", "-i"], "raftkv completion fish | source"),
}
#: The command with a time limit for completion that no stall of the machine reaches.
PATIENT = [
    sys.executable,
    "-c",
    "from raftkv.cli import completion_command, main; completion_command._SECONDS = 30.0; main(prog_name='raftkv')",
]
ODD_KEYS = ("env=prod/x", "ann@example", "a,b", "x:y z", "bin1", "bin\udcff", "line1", "line\n2", "only\n")
#: The words after a tab and a percent sign, by what was typed; ``><`` separates two words.
WORDS = {
    "app/": "app/%",
    "app/cache/": "app/cache/0%",
    "app/u": "app/users/ann><%",
    "env=": "env=prod/x><%",
    "ann@e": "ann@example><%",
    "a,": "a,b><%",
    "x:y\\ ": "x:y z><%",
    "bi": "bin%",
    "lin": "line%",
    "onl": "onl%",
}


class CompletionTests(FunctionalTestCase):
    """Each shell with a real node."""

    def setUp(self) -> None:
        super().setUp()
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.client = self.enterContext(KVClient(node.url))
        self.client.put_many({key: f"value of {key}" for key in ("user:alice", "user:bob", "dir/with space")})
        command = self.folder / "bin" / "raftkv"
        command.parent.mkdir()
        command.write_text(f'#!/bin/sh\nexec {shlex.join(PATIENT)} "$@"\n')
        command.chmod(0o755)
        self.variables = environment(
            {
                "PATH": f"{command.parent}:{os.environ['PATH']}",
                "RAFTKV_ADDRESSES": node.url,
                "HOME": str(self.folder),
                "TERM": "dumb",
                "PS1": "ready> ",
            }
        )

    def type_into(self, shell: str, *lines: str) -> None:
        """Type lines into a shell, and wait for the value or text that each has to print."""
        command, setup = SHELLS[shell]
        if shutil.which(command[0]) is None:
            raise SkipTest(f"{shell} is not installed; make components installs it")
        terminal, other = pty.openpty()
        process = subprocess.Popen(
            command,
            cwd=self.folder,
            env=self.variables,
            stdin=other,
            stdout=other,
            stderr=other,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # fish needs a controlling terminal
        )
        os.close(other)
        self.addCleanup(os.close, terminal)
        self.addCleanup(process.wait)
        self.addCleanup(process.send_signal, signal.SIGKILL)
        # The expected text is not in the typed line, which the terminal repeats.
        self.answer(terminal, f"{setup}; echo set''up\n", "setup")
        for line, expected in zip(lines[::2], lines[1::2], strict=True):
            self.answer(terminal, f"{line}\n", expected)

    def answer(self, terminal: int, text: str, expected: str) -> None:
        """Type a text, and wait for another one."""
        os.write(terminal, text.encode())
        shown = b""
        give_up = time.monotonic() + 60
        while expected.encode() not in shown:
            if not select.select([terminal], [], [], max(0.0, give_up - time.monotonic()))[0]:
                self.fail(f"after {text!r}: no {expected!r} in {shown.decode(errors='replace')}")
            try:
                shown += os.read(terminal, 4096)
            except OSError:
                self.fail(f"the shell has ended: {shown.decode(errors='replace')}")

    def check(self, shell: str) -> None:
        """Complete a command, an option, keys with special characters, and a file."""
        (Path(self.folder) / "settings.yaml").write_text("raft: {nodeID: n, dataDir: d}")
        self.type_into(
            shell,
            *("raftkv ge\tuser:al\t", "value of user:alice"),
            *("raftkv get dir/\t", "value of dir/with space"),
            *("raftkv get --cons\tstal\tuser:b\t", "value of user:bob"),
            *("raftkv config check sett\t", "no errors"),
        )

    def check_words(self, shell: str) -> None:
        """Compare the word that a tab leaves with the expected one; ``%`` is typed next, to show an added space."""
        for numbers in (range(100), range(100, 150)):
            self.client.put_many({f"app/cache/{number:04}": "" for number in numbers})
        self.client.put_many(dict.fromkeys(["app/config/db", "app/users/ann", *ODD_KEYS], ""))
        (self.folder / "bin" / "words").write_text('#!/bin/sh\nshift 2\nprintf "<%s>" "$@" end\n')
        (self.folder / "bin" / "words").chmod(0o755)
        option = (
            "--consistency=sta%" if shell == "fish" else "--consistency=stale><%"
        )  # click's script offers fish none
        words = {**WORDS, "--consistency=sta": option}
        # Ctrl-A goes to the beginning of the line.
        lines = [(f"raftkv get {typed}\t%\x01words ", f"<{word}><end>") for typed, word in words.items()]
        self.type_into(shell, *(text for pair in lines for text in pair))

    def offered(self, line: str, *, command: list[str] = PATIENT, **variables: str) -> list[str]:
        """Return what the command offers to a shell for the last word of a line."""
        request = {"_RAFTKV_COMPLETE": "bash_complete", "COMP_WORDS": f"{line}''", "COMP_CWORD": "-1"}
        done = subprocess.run(command, env=self.variables | request | variables, capture_output=True, timeout=60)
        self.assertEqual(done.stderr, b"")
        return done.stdout.decode().replace("plain,", "").split()

    def test_folders(self) -> None:
        """A large folder does not hide its neighbours."""
        for folder in ("cache", "cold", "users"):
            self.client.put_many({f"app/{folder}/{number}": "" for number in range(101)})
        self.assertEqual(self.offered("raftkv get app/"), ["app/cache/", "app/cold/", "app/users/"])

    def test_deep_folder(self) -> None:
        """Single folders of any depth take one connection, and at most five requests."""
        proxy = self.enterContext(chunking_proxy(self.variables["RAFTKV_ADDRESSES"]))
        folder = "shop" + "/" * 2000
        keys = [f"{folder}é{number:03}" for number in range(102)]
        self.client.put_many(dict.fromkeys(keys, ""))
        self.assertEqual(self.offered("raftkv get sh"), [*keys[:100], keys[-1]])
        self.assertEqual(self.offered("raftkv get sh", RAFTKV_ADDRESSES=proxy.url), [*keys[:100], keys[-1]])
        self.assertEqual(proxy.ports, proxy.ports[:1] * 5)

    def test_proxy_closes(self) -> None:
        """Keys are completed through a proxy that sends chunks, and takes one request on each connection."""
        proxy = self.enterContext(chunking_proxy(self.variables["RAFTKV_ADDRESSES"]))
        proxy.keeps_alive = False
        self.client.put_many({"shop/a/é": "", "shop/a/è/x": ""})
        self.assertEqual(self.offered("raftkv get sh", RAFTKV_ADDRESSES=proxy.url), ["shop/a/è/", "shop/a/é"])

    def test_no_imports(self) -> None:
        """Commands are completed without their modules, and options too."""
        script = (
            "import atexit, sys; from raftkv.cli import main; "
            "atexit.register(lambda: print(*(name for name in sys.modules if '_command' in name))); "
            "main(prog_name='raftkv')"
        )
        command = [sys.executable, "-c", script]
        self.assertEqual(self.offered("raftkv lo", command=command), ["lock", "login", "logout"])
        self.assertEqual(self.offered("raftkv --v", command=command), ["--version"])

    def test_silent_nodes(self) -> None:
        """Completion gives up during the first handshake with three nodes that do not answer."""
        servers = [self.enterContext(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        addresses = ",".join(f"https://127.0.0.1:{server.getsockname()[1]}" for server in servers)
        self.assertEqual(self.offered("raftkv get a", command=RAFTKV, RAFTKV_ADDRESSES=addresses), [])
        connections = 0
        while waiting := select.select(servers, [], [], 0)[0]:
            waiting[0].accept()[0].close()
            connections += 1
        self.assertLessEqual(connections, 1)

    def test_words_in_bash(self) -> None:
        """bash inserts only what all matching keys begin with."""
        self.check_words("bash")

    def test_words_in_zsh(self) -> None:
        """So does zsh."""
        self.check_words("zsh")

    def test_words_in_fish(self) -> None:
        """So does fish."""
        self.check_words("fish")

    def test_bash(self) -> None:
        """bash."""
        self.check("bash")

    def test_zsh(self) -> None:
        """zsh."""
        self.check("zsh")

    def test_fish(self) -> None:
        """fish."""
        self.check("fish")
