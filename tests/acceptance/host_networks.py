"""Gives a test the network namespaces of :mod:`benchmarks.hosts`."""

from twisted.trial.unittest import SkipTest, TestCase

from benchmarks.hosts.namespaces import Network, missing

#: The settings with which a node serves other machines without TLS and without a login.
WAIVERS = {"tls": {"mode": "plaintext"}, "auth": {"anonymous": True}}


def make_network(test: TestCase, *hosts: str) -> Network:
    """Return a network that is removed after the test, or skip the test."""
    if reason := missing():
        raise SkipTest(reason)
    network = Network()
    test.addCleanup(network.close)
    for host in hosts:
        network.add_host(host)
    return network
