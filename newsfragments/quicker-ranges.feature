A range at an earlier revision takes a tenth of the CPU time if its keys have changed often. A large range of etcd's API takes less time, and delays other requests less.
