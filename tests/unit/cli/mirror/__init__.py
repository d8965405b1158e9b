"""Tests of ``raftkv.cli.mirror``."""
