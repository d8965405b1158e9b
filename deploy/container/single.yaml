# The configuration in the image: a cluster of one, to which start.sh adds the login and tls.mode.
# Mount another file at /etc/raftkv/node.yaml to replace all of that.
httpAddr: ":8080"
rpcAddr: ":8081"
raft:
  nodeID: node1
  dataDir: /var/lib/raftkv/data
