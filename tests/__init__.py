"""Tests of raftkv."""

import gc

# With Python's thresholds, collections of the thousands of loaded tests take a quarter of the time.
gc.set_threshold(50_000, 5, 20)
