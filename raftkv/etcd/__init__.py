"""etcd's v3 API: its messages, their meaning for raftkv's store, and gRPC. The JSON gateway is in :mod:`raftkv.web`."""
