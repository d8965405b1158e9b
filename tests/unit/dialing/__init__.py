"""Tests of :mod:`raftkv.dialing`."""
