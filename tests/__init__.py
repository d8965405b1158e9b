"""Tests of raftkv."""

import atexit
import gc
import sys

if "twisted.trial" in sys.modules:  # not in the programs that tests start
    # With Python's thresholds, collections of the thousands of loaded tests take a quarter of the time.
    gc.set_threshold(50_000, 5, 20)
    atexit.register(gc.freeze)  # the last collections would take seconds
