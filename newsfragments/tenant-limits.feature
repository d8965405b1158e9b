A namespace can have ``max_scan_keys`` and ``write_bytes_per_second``, so that one tenant can neither stop the writes of the others nor
compact their history. Both are off unless set, and need feature level 7. The recipe for tenants sets them, and ``raftkv doctor`` warns
if the quotas together exceed the memory.
Before going back to 0.4.0, set both to 0, and run ``raftkv feature-level 6``.
