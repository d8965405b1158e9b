`KVClient.from_env(lock=True)` under `raftkv lock` makes writes depend on that lock, as the command does; the keyword `lock` of `KVClient` does so for any lock.
