``raftkv import`` needs less than half the CPU time for a dump of etcdctl with values of a few kilobytes.
