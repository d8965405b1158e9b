"""The replacement of the fork server uses private attributes of Python, so these tests run with each version."""

import os
import subprocess
import sys
from textwrap import dedent

from twisted.trial.unittest import SynchronousTestCase

_PRELUDE = """
import gc, multiprocessing, os
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import connection
from raftkv.testing.fork_server import retire_fork_server

multiprocessing.set_start_method("forkserver")  # the default, except on macOS

def in_child(function, *arguments):
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()
"""


class RetirementTests(SynchronousTestCase):
    """Each test is a program of its own, since the server belongs to the process."""

    def output(self, program):
        command = [sys.executable, "-Werror", "-c", _PRELUDE + dedent(program)]
        variables = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)
        self.assertEqual(done.stderr, "")
        return done.stdout.split()

    def test_present_variables(self):
        """A child gets the present variables after the call, and not before it."""
        program = """
            os.environ["COLOUR"] = "red"
            print(in_child(os.getenv, "COLOUR"))
            os.environ["COLOUR"] = "blue"
            print(in_child(os.getenv, "COLOUR"))
            retire_fork_server()
            retire_fork_server()
            print(in_child(os.getenv, "COLOUR"))
        """
        self.assertEqual(self.output(program), ["red", "red", "blue"])

    def test_older_pool(self):
        """An older pool keeps its worker, and reports its exit."""
        program = """
            with ProcessPoolExecutor(1) as pool:
                worker = pool.submit(os.getpid).result()
                [process] = multiprocessing.active_children()
                retire_fork_server()
                print(pool.submit(os.getpid).result() == worker)
            print(process.exitcode)
        """
        self.assertEqual(self.output(program), ["True", "0"])

    def test_starting_child(self):
        """A child that is being started, as by a pool's thread, survives the start of the next server."""
        program = """
            answer = connection.answer_challenge

            def interrupted(*arguments):
                connection.answer_challenge = answer
                retire_fork_server()
                print(in_child(abs, -1))
                answer(*arguments)

            connection.answer_challenge = interrupted
            print(in_child(abs, -2))
        """
        self.assertEqual(self.output(program), ["1", "2"])

    def test_preloaded_modules(self):
        """The next server imports the modules that the program has chosen."""
        program = """
            multiprocessing.set_forkserver_preload(["colorsys"])
            in_child(abs, 0)
            retire_fork_server()
            print(in_child(eval, "'colorsys' in __import__('sys').modules"))
        """
        self.assertEqual(self.output(program), ["True"])

    def test_end(self):
        """A retired server ends, and the next retirement reaps it."""
        program = """
            from raftkv.testing import fork_server

            server = in_child(os.getppid)
            gc.collect()
            retire_fork_server()
            if server in fork_server._RETIRED:
                os.waitid(os.P_PID, server, os.WEXITED | os.WNOWAIT)
            in_child(abs, 0)
            retire_fork_server()
            try:
                os.kill(server, 0)
            except ProcessLookupError:
                print("gone")
        """
        self.assertEqual(self.output(program), ["gone"])
