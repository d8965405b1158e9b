"""Tests of ``raftkv.mirror``."""
