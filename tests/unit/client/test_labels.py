"""The labels of locks and elections, in all flavours."""

import os
import socket

from raftkv.client.aio import KVClient
from raftkv.errors import TooLarge
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours


class LabelTests(FlavouredTestCase):
    def label_of(self, client: KVClient, **options: str) -> str | None:
        """Return the label that a lock and a leadership get."""
        lock = self.run_call(client.lock("l", **options).acquire)
        leadership = self.run_call(client.election("e").campaign("v", **options).campaign)
        label: str | None = self.run_call(lambda: client.lock_info("l")).label
        self.assertEqual(self.run_call(client.election("e").info).leader.label, label)
        self.run_call(lock.release)
        self.run_call(leadership.resign)
        return label

    def test_choices(self) -> None:
        """The label is that of the call, else that of the client, else host and process id; an empty one is none."""
        self.assertEqual(self.label_of(self.client), f"{socket.gethostname()}:{os.getpid()}")
        self.assertEqual(self.label_of(self.client, label="\u00e4, b\r\n;default"), "\u00e4, b\r\n;default")
        self.assertIsNone(self.label_of(self.client, label=""))
        self.assertIsNone(self.label_of(self.make(label="")))
        self.assertEqual(self.label_of(self.make(label="client"), label="call"), "call")
        self.fails(TooLarge, self.client.lock("l", label="x" * 257).acquire)

    def test_lead(self) -> None:
        """``lead`` takes a label, too."""
        election = self.make(label="client").election("e")
        for options, label in (({}, "client"), ({"label": "call"}, "call")):
            info = self.run_call(lambda options=options: election.lead(lambda _: election.info(), "v", **options))
            self.assertEqual(info.leader.label, label)

    def test_strange_host(self) -> None:
        """No name of the host fails a lock."""
        for host, start in (("\udcff a", "? a:"), ("x" * 255, "None")):
            self.patch(socket, "gethostname", lambda host=host: host)
            self.assertTrue(str(self.label_of(self.client)).startswith(start))


in_all_flavours(globals(), LabelTests)
