A program that calls a client for Twisted and never runs the reactor gets a warning at its exit, which names ``raftkv.client.sync`` and ``raftkv.client.aio``.
