``cache.wait_for_change(snapshot)`` waits until a key has changed since a snapshot.
