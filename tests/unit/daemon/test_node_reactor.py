"""The node's reactor: its additions to Twisted's, and that the rest is unchanged."""

import random
import socket
import sys
import threading
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from twisted.internet.error import ConnectionFdescWentAway
from twisted.internet.interfaces import IReadDescriptor
from twisted.internet.main import CONNECTION_DONE
from twisted.python.failure import Failure
from twisted.trial.unittest import SkipTest, SynchronousTestCase
from zope.interface import implementer

from raftkv.daemon.node_process import install_reactor
from raftkv.testing.clock import NodeClock, VirtualClock
from raftkv.transport import scheduler
from raftkv.transport.scheduler import Lane, Place


@implementer(IReadDescriptor)
class Reader:
    """One end of a pair of sockets, and what becomes of it."""

    def __init__(self, reactor: Any, read: Callable[[Reader], Any]) -> None:
        self.near, self.far = socket.socketpair()
        self.read = read
        self.reads = 0
        self.lost: list[Failure] = []
        self._reactor = reactor
        reactor.addReader(self)

    def fileno(self) -> int:
        return self.near.fileno()

    def logPrefix(self) -> str:
        return "reader"

    def doRead(self) -> Any:
        self.reads += 1
        return self.read(self)

    def connectionLost(self, reason: Failure) -> None:
        self.lost.append(reason)
        self.close()

    def close(self) -> None:
        self._reactor.removeReader(self)
        self.near.close()
        self.far.close()


def defer_calls(reactor: Any, name: str, called: list[str]) -> None:
    """Note a call, and request further ones whose kinds depend only on its name."""
    called.append(name)
    kinds = {"a": reactor.call_after_events, "s": reactor.call_soon, "t": partial(reactor.callLater, 0)}
    for kind in random.Random(name).sample(sorted(kinds), 3 if len(name) < 5 else 0):
        kinds[kind](partial(defer_calls, reactor, name + kind, called))


class NodeReactorTests(SynchronousTestCase):
    """A reactor that is driven by hand, an iteration at a time."""

    def setUp(self) -> None:
        try:
            from raftkv.daemon.node_reactor import NodeReactor
        except ImportError:
            raise SkipTest("there is no epoll here") from None
        self.reactor = NodeReactor()
        self.addCleanup(self.close)
        self.events: list[Any] = []

    def close(self) -> None:
        for each in self.reactor.removeAll():
            if isinstance(each, Reader):
                each.close()
        self.reactor._poller.close()

    def iterate(self) -> None:
        """Do what Twisted's main loop does once, without waiting for anything."""
        self.reactor.runUntilCurrent()
        self.reactor.timeout()
        self.reactor.doIteration(0)

    def reader(self, read: Callable[[Reader], Any] = lambda reader: reader.near.recv(100) and None) -> Reader:
        """Return a reader that has something to read."""
        made = Reader(self.reactor, read)
        made.far.send(b"x")
        return made

    def test_soon(self) -> None:
        """Functions passed to call_soon are called in order in the next iteration, without waiting for events."""
        self.assertNotEqual(self.reactor.timeout(), 0.0)
        for number in range(3):
            self.reactor.call_soon(lambda number=number: self.events.append(number))
        self.assertEqual((self.events, self.reactor.timeout()), ([], 0.0))
        self.iterate()
        self.assertEqual(self.events, [0, 1, 2])

    def test_sooner(self) -> None:
        """Calls that such a call schedules run after the pending events."""
        self.reactor.call_soon(lambda: self.reactor.call_soon(lambda: self.events.append("again")))
        self.reader(lambda reader: self.events.append("read") or (reader.near.recv(100) and None))
        self.iterate()
        self.assertEqual(self.events, ["read"])
        self.iterate()
        self.assertEqual(self.events, ["read", "again"])

    def crowd(self, count):
        """Return readers with the place of a client, of which a turn serves four."""
        self.patch(scheduler, "TURN_STEPS", 4)
        self.patch(scheduler, "UNTIMED_STEPS", 1)
        self.patch(scheduler, "TURN_SECONDS", 3600)
        readers = [self.reader() for _ in range(count)]
        for each in readers:
            each.place = Place()
        return readers

    def test_crowd(self) -> None:
        """Clients take turns, but a member is read in each, and a client that renews leases in the next."""
        clients, member, holder = self.crowd(20), self.reader(), self.reader()
        member.place, holder.place = Place(None), Place(Lane.RENEWALS)
        served = []
        for number in range(1, 7):
            self.iterate()
            served.append(sum(each.reads for each in clients))
            self.assertEqual((member.reads, holder.reads), (number, min(number - 1, 1)))
            member.far.send(b"x")
        self.assertEqual(served, [5, 8, 12, 16, 20, 20])

    def test_events_of_a_poll(self) -> None:
        """One iteration takes a limited number of events, and a member does not wait until those are served."""
        self.patch(sys.modules[type(self.reactor).__module__], "MAX_EVENTS", 10)
        clients, member = self.crowd(25), self.reader()
        self.iterate()
        self.assertEqual(sum(each.reads or each.place.is_waiting for each in clients), 10)
        self.iterate()
        self.iterate()
        self.assertEqual((member.reads, clients[-1].reads), (1, 0))

    def test_changes_while_waiting(self) -> None:
        """A waiting reader is not read once it is paused, gets all its input before its end, and is polled again."""
        *_, paused, closed, other = self.crowd(20)
        closed.read = lambda reader: self.events.append(reader.near.recv(1)) if reader.reads < 3 else CONNECTION_DONE
        self.iterate()
        self.assertTrue(paused.place.is_waiting)
        paused.doWrite = lambda: None
        self.reactor.addWriter(paused)
        self.reactor.removeReader(paused)
        closed.far.send(b"y")
        closed.far.close()
        for _ in range(10):
            self.iterate()
        self.assertEqual((paused.reads, self.events, len(closed.lost), other.reads), (0, [b"x", b"y"], 1, 1))
        self.reactor.removeWriter(paused)
        self.reactor.addReader(paused)
        other.far.send(b"x")
        self.iterate()
        self.assertEqual((paused.reads, paused.place.is_waiting, other.reads), (1, False, 2))

    def test_hang_up_while_waiting(self) -> None:
        """Polls do not keep reporting a closed connection that waits, and it still ends in its turn."""
        *_, closed = self.crowd(40)
        closed.read = lambda _: CONNECTION_DONE
        closed.far.close()
        self.iterate()
        self.iterate()
        self.assertEqual((self.reactor._poller.poll(0), closed.lost), ([], []))
        for _ in range(10):
            self.iterate()
        self.assertEqual(len(closed.lost), 1)

    def test_remainder(self) -> None:
        """A step reads on, unless the request is complete, input is missing, the reader is paused, or time is up."""
        now = 0.0

        def read(reader):
            nonlocal now
            byte = reader.near.recv(1, socket.MSG_DONTWAIT)
            reader.place.expects_remainder = byte != b"."
            now += byte == b"s"
            if byte == b"p":
                self.reactor.removeReader(reader)

        self.reactor.seconds = lambda: now
        for rest in (b"x.x", b"xx", b"xpx", b"xsx"):
            *_, reader = self.crowd(8)
            reader.read = read
            reader.far.send(rest)
            while not reader.reads:
                self.iterate()
            self.assertEqual(reader.reads, 3, rest)
            reader.close()

    def chain(self, length, *, wants_turn):
        """Add readers, each of which gets its data while the previous one is read, and at once has more."""

        def read(reader):
            number = readers.index(reader)
            self.events.append(number)
            if wants_turn:
                self.reactor.call_soon(lambda: self.events.append("turn"))
            for each in readers[number + 1 : number + 2]:
                each.far.send(b"x")

        readers = [Reader(self.reactor, read) for _ in range(length)]
        readers[0].far.send(b"x")

    def test_further_events_share_a_turn(self) -> None:
        """Events that arrive meanwhile precede the functions of call_soon, but only one for each descriptor."""
        self.chain(3, wants_turn=True)
        self.iterate()
        self.reactor.runUntilCurrent()
        self.assertEqual(self.events, [0, 1, 2, "turn", "turn", "turn"])

    def test_further_events_are_limited(self) -> None:
        """Ever new events do not keep those functions waiting."""
        self.chain(20, wants_turn=True)
        self.iterate()
        self.assertEqual(self.events, [*range(9)])

    def test_no_further_events_without_a_turn(self) -> None:
        """Without such a function, an iteration polls once."""
        self.chain(3, wants_turn=False)
        self.iterate()
        self.assertEqual(self.events, [0])

    def test_order_of_the_simulator(self) -> None:
        """A simulated process runs the calls that follow two events in the same order, however they are nested."""
        self.reactor.seconds = partial(next, count())  # Twisted does not order timers that are due at the same time
        world, simulated = VirtualClock(), []
        clock = NodeClock(world, name="n1")
        for name in "12":
            self.reader(lambda reader, name=name: reader.near.recv(1) and defer_calls(self.reactor, name, self.events))
            world.callLater(1, clock.run, partial(defer_calls, clock, name, simulated))
        world.advance(1)
        for _ in range(6):
            self.iterate()
        self.assertEqual((len(simulated), simulated), (242, self.events))

    def test_after_events_without_events(self) -> None:
        """A function that is passed to call_after_events outside of a handler ends the wait for events."""
        self.reactor.call_after_events(lambda: self.events.append("called"))
        self.reactor.doPoll(3600.0)
        self.assertEqual(self.events, ["called"])

    def test_soon_and_wrong(self) -> None:
        """A call that fails is logged, and the others are made."""
        self.reactor.call_soon(lambda: 1 // 0)
        self.reactor.call_soon(lambda: self.events.append("next"))
        self.iterate()
        self.assertEqual(self.events, ["next"])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_threads_end_each_wait(self) -> None:
        """A call from a thread ends the wait for events, whether it comes before the wait or during it."""
        limit = self.reactor.callLater(60, lambda: None)
        for number in range(40):
            thread = threading.Timer(number % 2 / 1000, self.reactor.callFromThread, (self.events.append, number))
            timeout = self.reactor.timeout()
            thread.start()
            while number not in self.events:
                self.reactor.doIteration(timeout)
                self.reactor.runUntilCurrent()
            thread.join()
            self.assertTrue(limit.active())

    def test_timers_and_threads(self) -> None:
        """Timers that are due are called, those that are not wait, and so is what threads hand over."""
        self.reactor.callLater(0, self.events.append, "due")
        self.reactor.callLater(1000, self.events.append, "not due")
        self.reactor.callFromThread(self.events.append, "thread")
        self.iterate()
        self.iterate()
        self.assertEqual(sorted(self.events), ["due", "thread"])

    def test_timer_of_an_event(self) -> None:
        """A timer without delay runs in the next iteration, even if functions keep adding others with call_soon."""
        self.reader(
            lambda reader: self.reactor.callLater(0, self.events.append, "timer") and reader.near.recv(100) and None
        )
        self.reactor.call_soon(self.soon_for_ever)
        self.iterate()
        self.assertEqual(self.events, [])
        self.iterate()
        self.assertEqual(self.events, ["timer"])

    def soon_for_ever(self) -> None:
        self.reactor.call_soon(self.soon_for_ever)

    def test_timer_that_falls_due(self) -> None:
        """A timer that was not due when it was set is called once it is, though nothing else happens."""
        now = self.reactor.seconds()
        self.patch(self.reactor, "seconds", lambda: now)
        self.reactor.callLater(1, self.events.append, "timer")
        self.iterate()
        now += 0.9
        self.iterate()
        self.assertEqual(self.events, [])
        now += 0.1
        self.iterate()
        self.assertEqual(self.events, ["timer"])

    def test_stop(self) -> None:
        """A reactor that is stopped fires its event at once, though it has nothing else to do."""
        self.reactor.addSystemEventTrigger("during", "shutdown", self.events.append, "shutdown")
        self.reactor.startRunning(installSignalHandlers=False)
        self.iterate()
        self.reactor.stop()
        self.reactor.call_soon(lambda: self.events.append("soon"))
        self.iterate()
        self.assertEqual(self.events, ["soon", "shutdown"])
        self.assertFalse(self.reactor.running)

    def test_without_a_descriptor(self) -> None:
        """A reader without a descriptor is not asked to read, but gets connectionLost."""
        reader = self.reader()
        self.patch(reader, "fileno", lambda: -1)
        self.iterate()
        self.assertEqual(reader.reads, 0)
        self.assertEqual([reason.type for reason in reader.lost], [ConnectionFdescWentAway])

    def test_read(self) -> None:
        """A reader with data is asked to read, and stays connected."""
        reader = self.reader()
        self.iterate()
        self.iterate()
        self.assertEqual((reader.reads, reader.lost), (1, []))

    def test_end(self) -> None:
        """A descriptor that returns a reason is disconnected with that reason."""
        reader = self.reader(lambda _: CONNECTION_DONE)
        self.iterate()
        self.assertEqual([reason.type for reason in reader.lost], [type(CONNECTION_DONE)])

    def test_failure(self) -> None:
        """A descriptor that raises an error is logged and disconnected; the others are not affected."""
        first, second = self.reader(lambda _: 1 // 0), self.reader()
        self.iterate()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual([type(reason.value) for reason in first.lost], [ZeroDivisionError])
        self.assertEqual((second.reads, second.lost), (1, []))

    def test_failing_end(self) -> None:
        """An error in connectionLost is logged, and other readers get their events."""
        first, second = self.reader(lambda _: CONNECTION_DONE), self.reader()
        self.patch(first, "connectionLost", lambda reason: 1 // 0)
        self.iterate()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual((second.reads, second.lost), (1, []))
        first.close()

    def test_closed_meanwhile(self) -> None:
        """A descriptor is not read if the handler of an earlier event of the same poll has closed it."""
        readers: list[Reader] = []

        def close_the_others(reader: Reader) -> None:
            for other in readers:
                if other is not reader:
                    other.close()

        readers += [self.reader(close_the_others), self.reader(close_the_others)]
        self.iterate()
        self.assertEqual(sum(reader.reads for reader in readers), 1)

    def test_hang_up(self) -> None:
        """An end of the other side is noticed as Twisted does."""
        reader = self.reader()
        self.iterate()
        reader.far.close()
        reader.read = lambda _: CONNECTION_DONE
        self.iterate()
        self.assertEqual(len(reader.lost), 1)


class InstallTests(SynchronousTestCase):
    """Which reactor a process gets."""

    def test_other_private_names(self) -> None:
        """If Twisted has renamed a private name that the reactor uses, Twisted's own reactor is used."""
        try:
            from raftkv.daemon import node_reactor as reactor
        except ImportError:
            raise SkipTest("there is no epoll here") from None
        self.assertIsInstance(reactor.make_reactor(), reactor.NodeReactor)
        self.patch(reactor, "_PRIVATE_NAMES", (*reactor._PRIVATE_NAMES, "_renamed"))
        self.assertNotIsInstance(reactor.make_reactor(), reactor.NodeReactor)

    def test_chosen_already(self) -> None:
        """An installed reactor is kept."""
        from twisted.internet import reactor

        install_reactor()
        self.assertIs(sys.modules["twisted.internet.reactor"], reactor)
