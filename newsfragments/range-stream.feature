etcd 3.7's ``RangeStream`` reads a range of any size with little memory. ``etcdctl get --stream`` and Kubernetes 1.37 use it.
