``raftkv snapshot restore`` and ``status`` read etcd's snapshot files, and keep revisions, versions, leases, roles and users.
