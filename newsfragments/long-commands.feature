Deleting a large range, ending a lease with many keys, and transactions on large ranges do not stop the nodes: heartbeats and replication continue, and the change is still one revision.
