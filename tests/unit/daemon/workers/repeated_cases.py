"""Repeats the test cases of other modules with HTTP workers."""

import json
from importlib import import_module
from typing import Any
from unittest import TestCase, TestSuite

from twisted.trial.runner import TestLoader

from raftkv.config import Limits
from raftkv.transport.connection_facts import ConnectionFacts
from tests.functional.processes import FunctionalTestCase, Node
from tests.support.served_cluster import REMOTE, ServedClusterTestCase
from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker, WorkerServer
from tests.unit.web.api_test_case import ApiServer, ApiTestCase, Response, parse_responses, request


class ComparedWithWorker:
    """Puts a worker in front of one of the two servers of an :class:`ApiTestCase`; both must send the same bytes."""

    @staticmethod
    def make_servers(limits: Limits, access_log: bool = False) -> list[ApiServer]:
        return [
            WorkerServer(limits=limits, access_log=access_log),
            ApiServer(uses_direct_path=True, limits=limits, access_log=access_log),
        ]


class KeysThroughWorker:
    """Sends the requests for single keys of a :class:`ServedClusterTestCase` through a worker."""

    def ask(
        self: Any, line: str, *headers: str, body: Any = None, peer: ConnectionFacts = REMOTE, node: Any = None
    ) -> Response:
        if peer.is_control or not any(path in line for path in ("/v1/kv/", "/get?", "/set", "/delete", "/increment")):
            return self.finish(self.begin(line, *headers, body=body, peer=peer, node=node))
        node = node or self.node
        node.api.access_log = False
        client = MemoryWorker(node.site, node.clock).accept(ClientSocket(peer=peer))
        method, target = line.split(" ")
        client.send(request(method, target, *headers, body=json.dumps(body).encode() if type(body) is dict else body))
        self.wait(client.value)
        client.hang_up()
        return parse_responses(client.value(), [method.encode()])[0]


class WithWorkerProcesses:
    """Gives two workers to each node of a :class:`FunctionalTestCase`."""

    def make_node(self, *arguments: Any, **settings: Any) -> Node:
        return super().make_node(*arguments, **{"httpWorkers": 2, **settings})

    def wait_ready(self: Any, *nodes: Node, **options: Any) -> None:
        """Also wait for the workers: on a slow machine, the node would begin to serve without them."""
        super().wait_ready(*nodes, **options)
        self.wait_until(
            lambda: all(b"raftkv_http_workers 2" in node.control("GET", "/metrics").body for node in nodes), "workers"
        )


_CHANGES = {
    ApiTestCase: ComparedWithWorker,
    ServedClusterTestCase: KeysThroughWorker,
    FunctionalTestCase: WithWorkerProcesses,
}


def repeat(namespace: dict[str, Any], module: str, *left_out: str) -> None:
    """Add the cases of a module to the globals of another.

    :param left_out: names of tests that depend on the node's own socket; ``tests.unit.daemon.workers.test_tunnels``
        covers that.
    """
    topic = module.rpartition(".test_")[2].title().replace("_", "")
    for name, case in vars(import_module(module)).items():
        for base, change in _CHANGES.items():
            if isinstance(case, type) and issubclass(case, base) and case.__module__ == module:
                members = {
                    "__module__": namespace["__name__"],
                    **{test: None for test in left_out if hasattr(case, test)},
                }
                namespace[topic + name] = type(topic + name, (change, case), members)


def suite_of(namespace: dict[str, Any]) -> TestSuite:
    """Return the tests of a module without those that :func:`repeat` has left out; trial would inherit them."""
    loader = TestLoader()
    cases = [each for each in namespace.values() if isinstance(each, type) and issubclass(each, TestCase)]
    return TestSuite(
        case(name)
        for case in cases
        if case.__module__ == namespace["__name__"]
        for name in (f"test{rest}" for rest in loader.getTestCaseNames(case))
        if getattr(case, name) is not None
    )
