"""The simulator: whole clusters run under faults on virtual time, and everything that they do is checked.

``python -m tests.simulator --seeds 1000`` simulates many clusters. Each is drawn from a seed, and the same seed
always gives the same run, so that a failure can be repeated and reduced.

**The cluster:** ``cluster`` runs real nodes on the disk and the clocks of :mod:`raftkv.testing`. ``network`` and
``transport`` carry their messages and requests, with delays, losses and partitions.

**A run:** ``simulation`` runs one seed. ``random_settings`` draws the cluster and its clients. ``workload``,
``client_operations`` and ``client_requests`` are the clients, ``watchers`` those that watch keys. ``liveness`` and
``final_scenarios`` require progress after the faults. ``features`` adds accounts, backups, ports and more.
``discovery_simulation``, ``rollout_simulation`` and ``kubernetes`` are runs of their own.

**Faults:** ``faults`` for processes and the network, ``disk_faults``, ``disk_losses``, ``churn`` of the members,
``corruption`` of states; ``fault_schedule`` is their common base.

**Checks:** ``checked_cluster`` connects them to a :class:`~tests.simulator.cluster.SimulatedCluster`. ``checkers`` has
the safety rules of Raft. ``log_replay`` applies the log to the ``reference_store``. ``final_checks`` compares the
``history`` of the clients with it: ``linearizability``, ``consistency_checks``, ``lease_checks``.

**Results:** ``outcome`` of one seed, ``tally`` of many, ``shrinking`` of a run that fails.
"""
