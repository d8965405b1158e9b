``raftkv.testing`` has ``LocalCluster``, with faults to inject, and ``MemoryStore``, whose time can be advanced, for the tests of your programs. Both are also pytest fixtures.
