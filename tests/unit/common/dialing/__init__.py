"""Tests of :mod:`raftkv.common.dialing`."""
