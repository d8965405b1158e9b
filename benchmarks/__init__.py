"""A comparison with etcd, and benchmarks of single parts.

``python -m benchmarks`` (or ``make bench``) compares raftkv with etcd. ``workloads`` defines what
is measured, ``peers`` starts the systems, ``load`` generates requests, ``runs`` measures one workload on one system,
and ``results``, ``report`` and ``chart`` evaluate and show the results.

All other modules are benchmarks of single parts with their own command, such as ``python -m benchmarks.crowds``.
``README.md`` in this folder has the method and the results.
"""
