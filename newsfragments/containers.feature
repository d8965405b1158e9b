``deploy/`` has a container file, a Compose file for three nodes, and a StatefulSet for Kubernetes, all usable with TLS and logins.
