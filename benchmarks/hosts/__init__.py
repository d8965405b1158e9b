"""Real servers on hosts of their own, for ``python -m benchmarks.network`` and for the acceptance tests.

``namespaces`` has the hosts and the faults of their network, and ``host_clusters`` starts raftkv or etcd on them. A
scenario is a function that takes such a cluster and returns figures; ``node_scenarios`` and ``client_scenarios`` have
them, and ``isolated_run`` runs one. All this needs Linux, root, iproute2 and nftables.
"""
