A node serves its HTTP API to its own user on ``control.sock`` in the data directory. ``httpHosts`` protects an open local cluster from DNS rebinding.
