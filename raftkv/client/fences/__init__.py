"""The fence of a write: the token of a lock that the cluster checks before it applies the write."""
