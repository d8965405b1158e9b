**Encryption at rest works with RocksDB and LMDB.** The names of keys stay readable in the engine's files, which you accept with ``encryption.readableKeyNames: true``.
