A cluster of one node syncs small writes in its main thread while its disk is fast, as followers do. If that disk hangs,
the node answers nothing until it continues, and leases can expire; ``raft.quickSync: 0`` prevents this.
