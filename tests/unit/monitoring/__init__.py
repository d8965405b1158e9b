"""Tests of :mod:`raftkv.monitoring`."""
