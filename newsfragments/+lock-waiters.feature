A lock names its first ten waiters: ``waiters`` over HTTP, in ``lock_info``, ``semaphore_info`` and ``raftkv lock --list``, and on the dashboard.
