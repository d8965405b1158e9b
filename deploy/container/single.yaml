# The configuration in the image: a cluster of one. Mount another file at /etc/raftkv/node.yaml to replace it.
httpAddr: ":8080"
rpcAddr: ":8081"
raft:
  nodeID: node1
  dataDir: /var/lib/raftkv/data
