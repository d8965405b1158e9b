``limits.etcdWatchProgress`` sets the interval of the progress notifications of etcd's watches.
