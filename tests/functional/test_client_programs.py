"""Clients in programs with forks, pools, signals and several event loops; see ``clientprograms``."""

import http.client
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tests import marks
from tests.functional.processes import FunctionalTestCase, environment, free_port, require_package


class ClientProgramTests(FunctionalTestCase):
    """Each program uses its own node."""

    python = sys.executable

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)

    def run_program(self, name: str, *options: str) -> list[Any]:
        """Run a program, and return what it printed."""
        done = subprocess.run(
            [self.python, *options, "-m", "tests.functional.clientprograms", name],
            env=environment(
                {
                    "RAFTKV_URL": self.node.url,
                    "RAFTKV_RPC": f"127.0.0.1:{self.node.rpc_port}",
                    "PYTHONWARNINGS": "ignore::DeprecationWarning",
                }
            ),
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        self.assertEqual((done.stderr, done.returncode), ("", 0))
        return [json.loads(line) for line in done.stdout.splitlines()]

    def counted(self) -> tuple[Any, Any]:
        """Return the two counts: by increments, and under a lock."""
        return self.node.get("calls"), self.node.get("locked")

    def test_inheriting_threads(self) -> None:
        """If a pool's thread keeps a former leader's fence, as on free-threaded Python, the error has both remedies."""
        (error,) = self.run_program("lasting pool", "-X", "thread_inherit_context=1")
        self.assertRegex(error, "not held any more.* lock=False .* -X thread_inherit_context=0")
        self.assertEqual(self.run_program("lasting pool", "-X", "thread_inherit_context=0"), [""])

    def test_forked_pool(self) -> None:
        """In a forked pool, every call is counted, and one process at a time holds the lock."""
        self.assertEqual(self.run_program("fork"), [list(range(1, 41))])
        self.assertEqual(self.counted(), ("40", "40"))

    def test_default_pool(self) -> None:
        """The same with Python's default start method."""
        self.assertEqual(self.run_program("default"), [list(range(1, 41))])
        self.assertEqual(self.counted(), ("40", "40"))

    @marks.more_commands
    def test_spawned_pool(self) -> None:
        """The same in a pool whose processes are spawned."""
        self.assertEqual(self.run_program("spawn"), [list(range(1, 41))])
        self.assertEqual(self.counted(), ("40", "40"))

    def test_fork_without_hooks(self) -> None:
        """The same in the children of a server that forks an idle client without Python's hooks."""
        self.assertEqual(self.run_program("without hooks"), [[[0, 0, 0], "15", "15"]])

    def test_copies_of_an_image(self) -> None:
        """The writes of all copies of one memory image are applied, with each kind of client."""
        self.assertEqual(self.run_program("copies"), [[0, 0, 0]])
        self.assertEqual(self.counted(), ("12", "3"))

    def test_reactors(self) -> None:
        """Twisted clients work in each child that starts the reactor, and raise a clear error otherwise."""
        self.assertEqual(self.run_program("reactors"), [[0, 0, 0, 0, "80"]])

    def test_signals(self) -> None:
        """An exception from a signal handler ends the present call, and does not affect other calls."""
        expected = {"interrupted": True, "threads": True, "next call": 1, "held": None}
        self.assertEqual(self.run_program("interrupted"), [expected])

    def test_loops(self) -> None:
        """Several event loops can use a client in turn; in a forked child, a new loop is required."""
        self.assertEqual(self.run_program("loops"), [[1, 2, 3, 4, 5, 0, "7"]])

    def test_end(self) -> None:
        """A client works in a thread after the main thread has ended, in ``atexit``, and in ``__del__`` at shutdown."""
        self.assertEqual(self.run_program("ending"), ["begun", 5])
        self.assertEqual(self.node.get("calls"), "6")

    def test_gunicorn(self) -> None:
        """gunicorn's workers share a client that was created before the fork, and count every request."""
        require_package("gunicorn")
        port = free_port()
        command = [self.python, "-m", "gunicorn", "--preload", "--workers=3", f"--bind=127.0.0.1:{port}"]
        serving = subprocess.Popen(
            [*command, "tests.functional.clientprograms:application"],
            env=environment({"RAFTKV_URL": self.node.url}),
            cwd=self.folder,
            stdout=(self.folder / "gunicorn.out").open("wb"),
            stderr=subprocess.STDOUT,
        )
        self.addCleanup(serving.wait, 30)
        self.addCleanup(serving.terminate)

        def request(_: object = None) -> list[int]:
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
            connection.request("GET", "/")
            answer = [int(part) for part in connection.getresponse().read().split()]
            connection.close()
            return answer

        def is_up() -> bool:
            try:
                return bool(request())
            except OSError:
                return False

        self.wait_until(is_up, "gunicorn")
        with ThreadPoolExecutor(6) as users:
            answers = list(users.map(request, range(60)))
        self.assertEqual(sorted(count for count, _ in answers), list(range(2, 62)))
        self.assertGreater(len({worker for _, worker in answers}), 1)
        self.assertEqual(self.counted(), ("61", "61"))
