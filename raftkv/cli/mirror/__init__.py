"""Copies keys from one cluster with etcd's v3 API to another one, for ``raftkv mirror``. All calls block."""
