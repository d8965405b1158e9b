A restart is faster, and a growing store pauses for a shorter time while it takes snapshots.
