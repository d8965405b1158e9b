"""HTTP workers (``httpWorkers``): processes that take sockets, TLS and requests for single keys off the node's core.

- In the node: ``worker_pool`` runs the processes, ``tunnels`` connects their clients to the HTTP server, and
  ``key_batches`` reads and writes for them.
- In a worker: ``worker_process`` receives sockets, ``client_relay`` serves them, and ``key_requests`` runs the routes.
- ``worker_link`` has the messages between the two.
"""
