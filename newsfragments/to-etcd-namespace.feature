``raftkv snapshot to-etcd --namespace NAME`` moves one namespace to an etcd of its own, with its leases and users.
