"""Tests of the sources of addresses."""
