**Semaphores.** ``client.semaphore(name, limit)`` is a lock for several holders, which serves its waiters in order. It also works with nodes of 0.3.0.
