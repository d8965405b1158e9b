"""Fixtures that the tests of several packages share. The first two serve the real ports.

``fake_node``         one node without Raft, whose answers a test can hold back or replace
``served_cluster``    a simulated cluster of real nodes
``property_tests``    the settings of Hypothesis
``supervised_nodes``  real nodes that are killed at their memory limit
"""
