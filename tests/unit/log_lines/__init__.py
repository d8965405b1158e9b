"""Tests of :mod:`raftkv.log_lines`."""
