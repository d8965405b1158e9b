"""Tests of :mod:`raftkv.common`."""
