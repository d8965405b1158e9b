"""A new client continues the session of a closed one, or draws an id at its first write."""

import gc
import os
import ssl
import subprocess
import sys
import time
from dataclasses import make_dataclass

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import NativeClient
from raftkv.client.host import process
from raftkv.client.routing import session
from raftkv.client.routing.client_credentials import ClientCredentials
from raftkv.errors import OutcomeUnknown
from tests import marks
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.native_cases import A, NativeTestCase


class SessionTests(FlavouredTestCase):
    def write(self, client):
        self.run_call(lambda: client.increment("n"))
        return self.cluster.seen[-1].number

    def block(self, **options):
        client = self.make(**options)
        number = self.write(client)
        self.run_call(client.close)
        return number

    def test_in_a_row(self):
        """Clients in a row share one id and its sequence, and each of their writes is applied."""
        numbers = [self.block() for _ in range(5)]
        self.assertEqual(numbers, [(numbers[0][0], str(each)) for each in range(1, 6)])
        self.assertEqual(self.run_call(lambda: self.client.get("n")), "5")

    def test_dropped(self):
        """A client that was not closed leaves its session to the next one when it is garbage collected."""
        first, _ = self.write(self.new_client())

        def is_left():
            gc.collect()
            return first in process.this_process().closed_sessions

        self.cluster.wait_for(is_left)
        self.assertEqual(self.block(), (first, "2"))

    def test_one_at_a_time(self):
        """Only one client gets a session, even if its last one was closed twice."""
        first, _ = self.write(self.client)
        self.run_call(self.client.close)
        second = self.make()
        self.run_call(self.client.close)
        self.assertEqual(self.write(second), (first, "2"))
        self.assertNotEqual(self.block()[0], first)

    def test_other_settings(self):
        """Other addresses, credentials, namespaces or entropy get another session."""
        first, _ = self.block()
        self.addCleanup(self.driver.run, self.driver.make(self.cluster.addresses[0]).close)
        for options in (
            {"token": "t"},
            {"user": "u", "password": "p"},
            {"namespace": "n"},
            {"tls": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)},
            {"entropy": lambda size: os.urandom(size)},
        ):
            self.make(**options)
        self.assertEqual(self.block(), (first, "2"), "none of them has taken it")

    @marks.long
    def test_unknown_outcome(self):
        """A session ends with its client if a write has timed out, or was pending at the close."""
        self.cluster.plan("hang")
        pending = self.driver.start(lambda: self.client.set("k", "v"))
        self.cluster.wait_for(lambda: self.cluster.seen)
        self.run_call(self.client.close)
        self.assertRaises(OutcomeUnknown, pending.result, 20)
        client = self.make(timeout=1)
        self.cluster.plan("hang")
        self.fails(OutcomeUnknown, lambda: client.set("k", "v"))
        self.run_call(client.close)
        self.block()
        self.assertEqual(len({seen.number[0] for seen in self.cluster.seen}), 3)

    def test_restored_process(self):
        """Copies of a process that are restored from an image do not continue the session in that image."""
        first, _ = self.block()
        self.patch(session, "wall_seconds", lambda: time.time() + 60)
        self.assertNotEqual(self.block()[0], first)

    def test_id_is_drawn_at_first_write(self):
        """Reads, a cache and settings draw no id that copies of the process would share. Later writes keep the id."""
        drawn = b"image"
        client = self.make(entropy=lambda _: drawn)
        self.run_call(lambda: client.get_many(["a", "b"]))
        self.enter(client.cache(""))
        self.enter(client.settings("", make_dataclass("Settings", [("n", int, 0)])))
        drawn = b"copy"
        self.write(client)
        drawn = b"later"
        self.write(client)
        numbers = [seen.number for seen in self.cluster.seen if seen.number[0]]
        self.assertEqual(numbers, [(b"copy".hex(), "1"), (b"copy".hex(), "2")])

    def test_fork(self):
        """A child gets neither the parent's closed sessions, nor those of inherited clients that it closes."""
        parents = {self.block()[0]}
        inherited = self.make()
        parents.add(self.block()[0])
        self.patch(process, "_process", process.Process())
        self.run_call(inherited.close)
        self.assertNotIn(self.block()[0], parents)


class CollectionTests(SynchronousTestCase):
    def test_cycle_and_function(self):
        """A session that is collected in a reference cycle is continued, also if a function returns the token."""

        def token():
            return "t"

        def make():
            owner = session.session_owner((), ClientCredentials(token=token), None)
            return session.ClientSession(entropy=os.urandom, owner=owner)

        cycle = [make()]
        cycle.append(cycle)
        cycle[0].give_back(cycle[0].take())
        first = cycle[0].client_id
        del cycle
        gc.collect()
        self.assertEqual(make().client_id, first)

    def test_exit(self):
        """A session that outlives the globals of modules prints no error when the interpreter exits."""
        program = (
            "import os; from raftkv.client.routing.session import ClientSession\n"
            "os.kept = ClientSession(entropy=os.urandom, owner='a'); os.kept.give_back(os.kept.take())"
        )
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=True)
        self.assertEqual(done.stderr, "")


class NativeTests(NativeTestCase):
    def test_id_is_drawn_at_first_write(self):
        """Clients that are equal until they have read get their own sessions, for single writes and for many."""
        drawn = b"image"
        options = {"reactor": self.clock, "connect": self.network.endpoint, "entropy": lambda _: drawn}
        copies = [NativeClient(A, **options) for _ in range(4)]
        self.clients += copies
        for client in copies:
            self.run_call(client.get("n"))
        for number, client in enumerate(copies):
            drawn = b"copy %d" % number
            self.run_call(client.set(f"{number}a", "") if number < 2 else client.put_many({f"{number}a": "", "b": ""}))
        self.assertEqual(self.run_call(self.client.count()), 5)


in_all_flavours(globals(), SessionTests)
