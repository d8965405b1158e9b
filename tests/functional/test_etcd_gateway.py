"""etcd's JSON gateway on real nodes: beside a real etcd, and under the clients that use it."""

from __future__ import annotations

from random import Random

from tests.etcd.etcd_model import BY_NAME, EtcdModel, RandomRequests, comparable
from tests.functional.processes import FunctionalTestCase


class GatewayTests(FunctionalTestCase):
    """One node."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)

    def test_like_etcd(self) -> None:
        """B104: raftkv, a real etcd and the model of the simulated tests give the same JSON for random requests."""
        etcd, model = self.start_etcd(), EtcdModel()
        requests = RandomRequests(Random(1), model)
        for _ in range(400):
            name, request = requests.draw()
            path, document = BY_NAME[name].gateway_paths[0], BY_NAME[name].request.to_json(request)
            ours, theirs = (each.request("POST", path, document) for each in (self.node, etcd))
            expected = model.apply(name, request)
            self.assertEqual(comparable(theirs.json), expected, f"etcd: {name} {request}")
            self.assertEqual(comparable(ours.json), expected, f"raftkv: {name} {request}")
            self.assertEqual((ours.status, ours.json.get("code")), (theirs.status, theirs.json.get("code")))
