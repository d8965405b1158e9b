``etcdctl snapshot save`` saves a backup that ``raftkv snapshot restore`` restores. etcd's own tools cannot read it.
