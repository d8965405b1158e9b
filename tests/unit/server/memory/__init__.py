"""Tests of :mod:`raftkv.server.memory`."""
