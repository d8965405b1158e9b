``update(key, function)`` of all clients replaces a value atomically, with back-off, and keeps the key's lease.
