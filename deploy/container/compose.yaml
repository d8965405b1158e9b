# Three nodes on one machine. docs/containers.md has the commands.
name: raftkv

x-node: &node
  build: {context: ../.., dockerfile: deploy/container/Dockerfile}
  environment:
    TLS_MODE: plaintext
    TMPDIR: /var/lib/raftkv # for a backup on standard input; only the volume is writable
  restart: unless-stopped
  stop_grace_period: 75s # the node limits its stop to 60 seconds
  # mem_limit: 2g # each node's share; without it, each takes the whole machine for its own
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# The configuration is mounted as a folder: the mount of a file keeps the old content if an editor replaces the file.
# It waives the login, so the ports are published only on the loopback.
services:
  node1:
    <<: *node
    hostname: node1
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["node1:/var/lib/raftkv", "./config:/etc/raftkv:ro,z"]
  node2:
    <<: *node
    hostname: node2
    ports: ["127.0.0.1:8180:8080"]
    volumes: ["node2:/var/lib/raftkv", "./config:/etc/raftkv:ro,z"]
  node3:
    <<: *node
    hostname: node3
    ports: ["127.0.0.1:8280:8080"]
    volumes: ["node3:/var/lib/raftkv", "./config:/etc/raftkv:ro,z"]

volumes:
  node1:
  node2:
  node3:
