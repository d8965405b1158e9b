"""Fixtures that the tests of several packages share. Both serve the real ports of :mod:`raftkv.client_ports`.

``fake_node``       one node without Raft, whose answers a test can hold back or replace
``served_cluster``  a simulated cluster of real nodes
"""
