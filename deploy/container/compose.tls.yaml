# Adds TLS to compose.yaml. docs/containers.md says how to create the certificates.
services:
  node1:
    environment: {TLS_MODE: required}
    volumes: ["./certs/node1:/etc/raftkv/tls:ro,z"]
  node2:
    environment: {TLS_MODE: required}
    volumes: ["./certs/node2:/etc/raftkv/tls:ro,z"]
  node3:
    environment: {TLS_MODE: required}
    volumes: ["./certs/node3:/etc/raftkv/tls:ro,z"]
