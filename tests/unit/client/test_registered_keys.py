"""Changes of a registered key."""

import pickle
from typing import Any

from raftkv.client import Conflict, Put, Transaction, exists
from raftkv.kvstore import commands
from tests import marks
from tests.unit.client.flavour_drivers import in_all_flavours
from tests.unit.client.logged_case import LoggedTestCase

TIER = marks.long


class ChangeTests(LoggedTestCase):
    """By the registration, and by its client."""

    def register(self, client: Any = None, ttl: float = 60) -> Any:
        registration = self.run_call((client or self.client).register("m", "idle", ttl=ttl).start)
        self.addCleanup(self.run_call, registration.stop)
        return registration

    def writes(self) -> list[Any]:
        client = self.client
        never = Transaction(compare=[exists("none")], success=[Put("m", "never")])
        return [
            lambda text: client.set("m", text),
            lambda text: client.put_many({"m": text, "other": text}),
            lambda text: client.import_lines([f'{{"key": "m", "value": "{text}"}}']),
            lambda text: client.transaction(
                compare=never.compare, success=never.success, failure=[Transaction(success=[Put("m", text)])]
            ),
            lambda text: client.update("m", lambda _: text),
        ]

    def end_lease(self) -> None:
        self.cluster.apply(commands.revoke(self.run_call(lambda: self.client.get_record("m")).lease))

    def test_not_permanent(self) -> None:
        """After any write of its client, the key ends with the registration. Other keys and later writes stay."""
        for write in self.writes():
            registration = self.register()
            self.run_call(lambda write=write: write("busy"))
            self.assertEqual(self.stored("m"), "busy")
            self.run_call(registration.stop)
            self.assertIsNone(self.stored("m"))
        self.assertEqual(self.stored("other"), "busy")
        self.run_call(lambda: self.client.set("m", "later"))
        self.assertEqual(self.run_call(lambda: self.client.get_record("m")).lease, 0)

    def test_value_returns(self) -> None:
        """A key that has disappeared is set again with the latest value."""
        registration = self.register(ttl=1)
        for number, write in enumerate([registration.set, *self.writes()[::3], self.writes()[-1]]):
            self.run_call(lambda write=write, number=number: write(str(number)))
            self.end_lease()
            self.cluster.wait_for(lambda: self.stored("m") is not None)
            self.assertEqual(self.stored("m"), str(number))

    def test_lease_has_ended(self) -> None:
        """A write gets a new lease, even if no keepalive has noticed the end of the last."""
        registration = self.register()
        for write in [registration.set, *self.writes()]:
            self.end_lease()
            self.run_call(lambda write=write: write("busy"))
            self.assertEqual(self.stored("m"), "busy")
        self.run_call(registration.stop)
        self.assertIsNone(self.stored("m"))

    def test_own_expiry(self) -> None:
        """A write that names a time to live gets it."""
        registration = self.register()
        self.run_call(lambda: self.client.set("m", "leaving", ttl=90))
        self.run_call(registration.stop)
        self.assertEqual(self.stored("m"), "leaving")

    def test_newer_instance(self) -> None:
        """An old registration does not replace the value of a newer one."""
        old = self.register()
        self.assertIs(self.run_call(lambda: old.set("busy")), True)
        self.register(self.make())
        self.assertIs(self.run_call(lambda: old.set("draining")), False)
        self.run_call(old.stop)
        self.assertEqual(self.stored("m"), "idle")
        self.fails(Conflict, lambda: old.set("late"))

    def test_pickled(self) -> None:
        """A pickled client has no registrations."""
        self.register()
        self.assertEqual(pickle.loads(pickle.dumps(self.client._program._registered)), {})


in_all_flavours(globals(), ChangeTests)
