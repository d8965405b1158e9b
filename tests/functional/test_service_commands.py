"""``raftkv service`` and ``register_service``."""

import json
import signal

from raftkv.client import BadRequest, KVClient, sync
from tests.functional.commands import CommandTestCase

SERVER = "trap 'echo usr1' USR1; trap 'exit 7' TERM; echo started; while :; do sleep 0.05; done 2>/dev/null"


class ServiceTests(CommandTestCase):
    """Real nodes."""

    def test_run(self) -> None:
        """A registration survives its leader, returns after its lease has ended, and ends with the program."""
        nodes = self.make_cluster()
        leader = self.leader(nodes)
        self.variables = {"RAFTKV_ADDRESSES": ",".join(node.url for node in nodes if node is not leader)}
        options = ("-a", leader.url, "--address", "[::1]:80", "--id", "a", "--meta", "k=v=w", "--ttl", "4")
        process = self.spawn("service", "run", "web", *options, "--", "sh", "-c", SERVER)
        self.assertEqual(process.stdout.readline(), "started\n")
        with sync.KVClient(self.variables["RAFTKV_ADDRESSES"]) as client:
            lease = client.get_record("services/web/a").lease
            leader.kill()
            self.assertEqual(client.revoke_lease(lease).deleted, 1)
        instances = self.wait_until(lambda: self.documents("service list web"), "a new registration")
        self.assertEqual(instances, [{"service": "web", "id": "a", "address": "::1", "port": 80, "meta": {"k": "v=w"}}])
        process.send_signal(signal.SIGUSR1)
        self.assertEqual(process.stdout.readline(), "usr1\n")
        process.terminate()
        self.assertEqual((process.wait(30), self.documents("service list")), (7, []))

    async def test_python(self) -> None:
        """Each block has its own instance; invalid arguments are refused at once."""
        self.start_node()
        async with KVClient(self.nodes[0].url) as client:
            async with client.register_service("web", address="a:1"), client.register_service("web", address="a:1"):
                values = [json.loads(record.value) async for record in client.range(prefix="services/web/")]
            self.assertEqual(values, [{"address": "a", "port": 1, "meta": {}}] * 2)
            self.assertEqual(await client.count(prefix="services/"), 0)
            for wrong in (
                {"name": "a/b"},
                {"id": ""},
                {"address": "a"},
                {"address": "0.0.0.0:1"},
                {"meta": {"k": b""}},
            ):
                self.assertRaises(BadRequest, client.register_service, **{"name": "web", "address": "a:1", **wrong})
