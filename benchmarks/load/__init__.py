"""Load generators for the comparison; ``generator`` runs one in a process.

- ``closed``: a fixed number of outstanding requests over sockets, in the protocol of each system; ``grpc`` has etcd's.
- ``paced``: writes at a fixed rate, to measure a failover.
- ``clients``: each system's asynchronous client for Python.
- ``wrk``: HTTP by ``wrk``; ``interfaces`` has the requests of each HTTP interface.
- ``pages``: all pages of an older revision.

Each has a function ``run``, which reports the end of its warm-up and returns its figures.
"""
