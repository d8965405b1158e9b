# A single node, with the most important settings.
#     raftkv run conf/single.yaml

# Address of the RPC server. ":8081" would listen on all interfaces. Other machines then need TLS and a login;
# see docs/security.md.
rpcAddr: "127.0.0.1:8081"

# Address of the HTTP server.
httpAddr: "127.0.0.1:8080"

raft:
  # Name of the node, which cannot be changed later.
  nodeID: single

  # Address for traffic from other nodes.
  bindAddr: "127.0.0.1:8082"

  # Directory for all data; a relative path starts at the working directory.
  dataDir: data/single

  # debug, info, warn or error.
  logLevel: info

  # Seconds between two checks whether a snapshot is due.
  snapshotInterval: 30

  # Size of the changes since the last snapshot that makes one due. Remove this setting if the state may exceed
  # 100 MB: without it, the threshold begins at 64MiB and grows with the state.
  snapshotThreshold: 64MiB

  # Number of snapshots to keep.
  maxSnapshots: 5
