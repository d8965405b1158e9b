"""The thread of the blocking client ends before a fork and after ``close()``, and no call suffers from that."""

import _thread
import itertools
import subprocess
import sys
import threading
from concurrent.futures import Future, wait
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

import raftkv
from raftkv.client import ClientClosed
from raftkv.client.sending.runtime import Flag
from raftkv.client.sync import KVClient, worker
from tests.functional.processes import require_package
from tests.unit.client.fakecluster import GUARD_SECONDS, FakeCluster
from tests.unit.client.forking import Child

PATCHED_AFTER_A_CALL = """
import os, sys
import gevent.monkey
from raftkv.client.sync import KVClient, worker

worker.SECONDS_TO_END = 3600
client = KVClient(sys.argv[1])
client.set("k", "v")
gevent.monkey.patch_all()
for kind in ("native", "green"):
    other = gevent.spawn(int)
    if os.fork() == 0:
        os._exit(0)
    print(kind, other.ready(), client.get("k"))
"""


def in_thread(function):
    """Return a future of a call. An executor would wait for the end of a fork before it accepts one."""
    future = Future()

    def run():
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class WorkerTestCase(SynchronousTestCase):
    def setUp(self):
        self.cluster = FakeCluster(1)
        self.addCleanup(self.cluster.close)
        self.client = KVClient(*self.cluster.addresses)
        self.addCleanup(self.client.close)
        self.client.set("k", "v")
        self.runtime = self.client._runner.runtime
        self.worker = self.runtime._worker

    def assert_thread_ends(self):
        self.cluster.wait_for(lambda: not self.worker._running.locked())


class ForkTests(WorkerTestCase):
    """Another thread acts before each line that a fork executes in the worker's module."""

    def forks(self, act):
        """Fork once for each line; yield a future of the child."""
        self.patch(worker, "_workers", {self.worker})
        for number in itertools.count(1):
            lines = set()

            def trace(frame, event, argument, lines=lines, number=number):
                # Within post(), other callers rely on this thread to wake the worker, so it must not wait for them.
                if frame.f_code.co_filename != worker.__file__ or frame.f_code.co_name in ("post", "__del__"):
                    return None
                if event == "line" and frame.f_lineno not in lines:
                    lines.add(frame.f_lineno)
                    if len(lines) == number:
                        act()
                return trace

            def fork(trace=trace):
                sys.settrace(trace)
                try:
                    return Child(lambda: None)
                finally:
                    sys.settrace(None)

            self.call_twice()
            forked = in_thread(fork)
            yield forked
            forked.result().result()
            if len(lines) < number:
                return

    def call_twice(self):
        """The first call may be the last one of its thread. The second then leaves an idle thread."""
        for _ in range(2):
            self.client.get("k")

    def assert_no_wait(self, forked):
        self.assertTrue(wait([forked], GUARD_SECONDS).done, "the fork waits for a thread that does not end")

    def test_call_ends(self):
        """A call that begins during a fork gets its result."""
        hanging = []
        for forked in self.forks(lambda: hanging.extend(wait([in_thread(self.call_twice)], GUARD_SECONDS).not_done)):
            forked.result()
            self.assertEqual(hanging, [])

    def test_new_thread(self):
        """A fork does not wait for a thread that a call has started meanwhile."""
        self.patch(worker, "SECONDS_TO_END", 2 * GUARD_SECONDS)
        for forked in self.forks(lambda: in_thread(self.call_twice).result(GUARD_SECONDS)):
            self.assert_no_wait(forked)

    def test_long_call(self):
        """A fork does not wait for a call that has begun meanwhile."""
        self.patch(worker, "SECONDS_TO_END", 2 * GUARD_SECONDS)
        calls = {}

        def begin():
            begun, end = threading.Event(), Flag()

            async def call():
                begun.set()
                return await self.runtime.wait(end, 2 * GUARD_SECONDS)

            calls[end] = in_thread(lambda: self.runtime.run(call))
            begun.wait(GUARD_SECONDS)

        for forked in self.forks(begin):
            self.assert_no_wait(forked)
            while calls:
                end, call = calls.popitem()
                self.worker.post(end.set)
                self.assertTrue(call.result(GUARD_SECONDS))

    def test_gevent(self):
        """Under gevent, a fork ends a native thread without running other green threads, and later calls work."""
        require_package("gevent")
        command = [sys.executable, "-c", PATCHED_AFTER_A_CALL, self.cluster.addresses[0]]
        root = Path(raftkv.__file__).parents[1]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False, cwd=root)
        self.assertEqual(done.stdout, "native False v\ngreen False v\n", done.stderr)


class CloseTests(WorkerTestCase):
    def test_call_after_close(self):
        """A call of a closed client leaves no thread."""
        self.client.close()
        self.assert_thread_ends()
        self.assertRaises(ClientClosed, self.client.get, "k")
        self.assert_thread_ends()

    def test_slow_caller(self):
        """No thread remains if the worker has closed the client before the caller checks that the worker runs."""
        start, run, ended = self.worker.start, self.worker._run, threading.Event()
        late = self.patch(self.worker, "start", lambda: self.assert_thread_ends() or start())
        self.patch(self.worker, "_run", lambda: run() or ended.set())
        self.client.close()
        late.restore()
        self.assertTrue(ended.wait(GUARD_SECONDS))

    def test_open_client(self):
        """An open client keeps one thread for its calls, also after a fork."""

        async def thread():
            return _thread.get_native_id()

        Child(lambda: None).result()
        self.assert_thread_ends()
        self.assertEqual(len({self.runtime.run(thread) for _ in range(20)}), 1)
