"""Simulates the traffic of Kubernetes on etcd's API, and checks the guarantees of that API under faults."""
