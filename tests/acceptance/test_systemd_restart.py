"""What real nodes report to systemd at a start and a restart. ``make systemd`` tests the unit itself."""

import shutil
import time
from datetime import UTC, datetime

from raftkv.transport.certificate_authority import CertificateFolder
from tests.functional.processes import FunctionalTestCase, free_port, is_ready
from tests.unit.daemon.notify_socket import Receiver

ONLY_NODES = True


class RestartTests(FunctionalTestCase):
    timeout = 900

    def test_wrong_certificate(self) -> None:
        """A first start succeeds without the other nodes. A restart does not while they refuse the certificate."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        defaults = {"electionTimeout": 1, "heartbeatInterval": 0.1}
        node, *others = (self.make_node(name, peers=peers, tls=True, **defaults) for name in peers)
        systemd = Receiver(f"\0raftkv-test-{node.http_port}")
        self.addCleanup(systemd.close)
        node.wrapper = ("env", f"NOTIFY_SOCKET=@raftkv-test-{node.http_port}", f"RUNTIME_DIRECTORY={self.folder}")
        node.start()
        self.wait_until(lambda: "READY=1" in systemd.receive(), "the end of the first start")
        self.assertFalse(is_ready(node))
        for other in others:
            other.start()
        self.wait_until((self.folder / "served").read_text, "the node to serve")
        self.wait_ready(*self.nodes)
        node.stop()

        foreign = CertificateFolder(self.folder / "foreign", now=datetime.now(UTC))
        foreign.create_authority()
        foreign.add_node("n1", [])
        node.configure(tls={"dir": "foreign/n1"})
        systemd.receive().clear()
        node.start()
        self.wait_until(systemd.receive, "a status")
        for _ in range(35):  # longer than the wait of a first start
            time.sleep(1)
            self.assertNotIn("READY=1", systemd.receive())
        self.assertIn("not ready", systemd.lines[-1])
        shutil.copytree(self.folder / "certs/n1", self.folder / "foreign/n1", dirs_exist_ok=True)
        self.wait_until(lambda: "READY=1" in systemd.receive(), "the end of the restart")
        self.wait_ready(node)
