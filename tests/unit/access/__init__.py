"""Tests of credentials and authorization."""
