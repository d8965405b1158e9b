"""Load generators for the comparison; ``generator`` runs one in a process.

- ``closed``: a fixed number of outstanding requests over sockets, in the protocol of each system; ``grpc`` has etcd's.
- ``paced``: writes at a fixed rate, to measure a failover.
- ``threads``: the blocking clients of raftkv and etcd.
- ``wrk``: HTTP by ``wrk``; ``interfaces`` has the requests of each HTTP interface.
- ``mix``: swaps, gets and keepalives at a fixed rate, with watches; ``channel`` is its connection.
- ``visitors``: clients that come and go.
- ``pages``: all keys, page by page; ``past_reads``: all keys at an old revision.
- ``lock_cycles``: one client takes a lock and releases it.

Each has a function ``run``, which reports the end of its warm-up and returns its figures.
``python_tasks`` is no generator, but the program that :mod:`benchmarks.python_programs` measures. Likewise,
``failing_calls`` has the clients of :mod:`benchmarks.failovers` and :mod:`benchmarks.slow_leaders`, and
``share_worker`` the workers of :mod:`benchmarks.partitions`.
"""
