Programs written for etcd v3, such as Patroni and OpenStack's tooz, work without changes: every node serves etcd's API on its HTTP port. ``etcdApi: false`` switches it off.
