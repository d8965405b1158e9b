"""Tests of the tools for stopped nodes, backups and archives."""
