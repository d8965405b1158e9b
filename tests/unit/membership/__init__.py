"""Tests of members and their addresses."""
