"""A whole cluster in one process, on virtual time: real nodes with simulated disks, clocks and network.

.. code-block:: python

    cluster = SimulatedCluster(settings=ClusterSettings(), network_settings=NetworkSettings(), seed=1)
    cluster.start_all()
    cluster.clock.run_while(lambda: cluster.leader() is None, limit_seconds=10)
    cluster.crash(cluster.leader(), power_loss=True)

The same seed always gives the same run. A :class:`ClusterObserver` sees everything that the nodes do.
"""

from tests.simulator.cluster.observer import ClusterObserver
from tests.simulator.cluster.settings import ClusterSettings
from tests.simulator.cluster.simulated_cluster import Composition, SimulatedCluster
from tests.simulator.cluster.simulated_node import Life, SimulatedNode

__all__ = ["ClusterObserver", "ClusterSettings", "Composition", "Life", "SimulatedCluster", "SimulatedNode"]
