"""etcd's v3 API: its messages and their meaning for the store. gRPC and the JSON gateway are in :mod:`raftkv.web`."""
