``raftkv snapshot to-etcd`` converts a backup into a snapshot that ``etcdutl snapshot restore`` accepts, with equal keys, revisions, versions and leases.
