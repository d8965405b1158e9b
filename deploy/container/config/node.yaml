# The configuration of all nodes of compose.yaml.
httpAddr: ":8080"
rpcAddr: ":8081"
tls:
  mode: ${TLS_MODE}
  dir: /etc/raftkv/tls
auth.anonymous: true # remove this when the cluster is closed, or before you publish a port beyond 127.0.0.1
raft:
  nodeID: ${HOSTNAME}
  bindAddr: ":8082"
  advertisedAddr: ${HOSTNAME}:8082
  dataDir: /var/lib/raftkv/data
  peers:
    node1: node1:8082
    node2: node2:8082
    node3: node3:8082
