"""Tests of HTTP workers, without processes."""
