While a client such as Kubernetes compacts regularly through etcd's API, the leader keeps history up to ``history.ceilingBytes`` (1 GiB of memory), unless ``history.*`` is configured.
