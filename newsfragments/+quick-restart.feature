A restart with a large state takes less CPU time, because it checks its snapshot with a faster checksum. Older releases read the new snapshots.
