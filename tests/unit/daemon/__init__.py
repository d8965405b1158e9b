"""Tests of raftkv.daemon."""
