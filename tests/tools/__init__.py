"""Checks that are run by hand, each with its target in the Makefile."""
