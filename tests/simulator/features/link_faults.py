"""Simulates the links between machines: they are slow, and their connections die without being closed.

The members use their real protocols over :mod:`tests.simulator.streams`, so they have to detect that themselves. They
cannot ask the kernel whether a host responds, as on systems other than Linux.
"""

import random
from collections.abc import Container
from dataclasses import replace
from typing import Final

from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.fault_schedule import WeightedFaultSchedule
from tests.simulator.features.address_changes import use_real_transport
from tests.simulator.features.feature import Feature, Run

_OUTAGE_SECONDS: Final = 6.5  #: just longer than five retransmissions take, so that the next follows 6 seconds later
#: By the kind of a silence, the seconds within which every node has to serve again.
_RECOVERY_SECONDS: Final = {"firewall": 7.0, "outage": 3.0}


class LinkFaults(WeightedFaultSchedule):
    """Changes the links of the nodes, including those to their clients."""

    NUMBERED_FROM = 14000
    CALLED = "link"

    def __init__(self, cluster: CheckedCluster, *, random: random.Random, without: Container[int] = ()) -> None:
        weights = {"congestion": 4.0, "silence_node": 2.0, "silence_one": 3.0, "silence_all": 0.5}
        super().__init__(
            cluster, random=random, pause_seconds=random.choice((3.0, 8.0)), weights=weights, without=without
        )
        self._rate = random.choice((30e3, 1e6, float("inf")))

    def start(self) -> None:
        """Give the links their normal rate, and begin to inject faults."""
        self._cluster.network.rates = dict.fromkeys(self._cluster.names, self._rate)
        self._next()

    def end(self) -> None:
        """Remove the rates, and give the clients new connections; the nodes have to replace theirs."""
        super().end()
        self._cluster.network.rates = {}
        self._cluster.network.pooled.clear()

    def congestion(self) -> None:
        """The links of a node are so slow that a large entry may take longer than an election timeout."""
        name, rates = self._draw_node(), self._cluster.network.rates
        rates[name] = self._random.choice((1000, 3000, 10_000))
        self._cluster.clock.callLater(self._random.uniform(1.0, 6.0), rates.update, {name: self._rate})

    def silence_node(self) -> None:
        """The firewall of one node forgets its connections."""
        self._cluster.network.silence(self._draw_node())

    def silence_one(self) -> None:
        """A single connection between two nodes dies, while their others work."""
        if ends := list(self._cluster.streams.ends):
            self._random.choice(ends).silence()

    def silence_all(self) -> None:
        """A firewall between all hosts forgets their connections."""
        self._cluster.network.silence(*self._cluster.names)

    def _draw_node(self) -> str:
        return self._random.choice((self._cluster.leader(), None)) or self._random.choice(self._cluster.names)


class Links(Feature):
    """Slow down links and silence connections; members connect with the real protocols of the Raft port.

    :ivar last_silence: the kind of silence from which the healthy cluster has to recover in time; empty for none.
    """

    SHARE = 0.35

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        rng = random.Random(f"raftkv links {simulation.seed}")
        self.last_silence = rng.choice((*_RECOVERY_SECONDS, ""))
        self.cluster.streams.buffer_bytes = rng.choice((0, 500, 4000))
        self._faults = LinkFaults(self.cluster, random=rng, without=simulation.without)
        self.schedules.append(self._faults)

    def prepare(self) -> None:
        if "moves" not in self.simulation.features:
            use_real_transport(self.simulation)

    def start(self) -> None:
        self._faults.start()

    def end(self) -> None:
        self._faults.end()

    def challenge(self) -> None:
        cluster, network, live, kind = self.cluster, self.cluster.network, self.simulation.liveness, self.last_silence
        if not kind:
            return
        network.settings = replace(network.settings, loss=0.0)  # no deadline holds for every series of losses
        cluster.trace.note(f"last silence: {kind}")
        if kind == "firewall":
            network.silence(*cluster.names)
            network.pooled.clear()
        else:
            network.partition(*([name] for name in cluster.names))
            cluster.clock.advance(_OUTAGE_SECONDS)
            network.heal()
        began, term = cluster.clock.seconds(), live.latest_term()
        cluster.clock.advance(3 * cluster.settings.election_timeout_seconds if kind == "firewall" else 0)
        live.require(live.is_in_sync, f"after the {kind}, all nodes have the same leader and the same log")
        seconds, split_votes = cluster.clock.seconds() - began, max(0, live.latest_term() - term - 1)
        if seconds > _RECOVERY_SECONDS[kind] + split_votes * 2 * cluster.settings.election_timeout_seconds:
            raise Violation("liveness", f"the recovery from the {kind} took {seconds:.1f} seconds")
        cluster.clock.run_until(began + _RECOVERY_SECONDS[kind])  # the run then sends requests to every node
        self.counts[f"recoveries_from_{kind}"] += 1
