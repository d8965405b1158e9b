etcd's API takes less CPU time for Kubernetes' compare-and-swap and reads, for keepalives, and for clients written in Go.
