``client.semaphore(name, limit)`` is a lock for several holders, which serves its waiters in order. It needs no upgrade of the nodes.
