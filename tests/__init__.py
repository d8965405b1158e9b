"""Tests of raftkv."""

import atexit
import gc
import sys

if "twisted.trial._synctest" in sys.modules:  # not in the programs that tests start
    # With Python's thresholds, collections of the thousands of loaded tests take a quarter of the time.
    gc.set_threshold(50_000, 5, 20)
    atexit.register(gc.freeze)  # the last collections would take seconds
    # Before each test, trial empties the cache of warnings in all modules, which takes 3 ms. Its change of the filters
    # has the same effect.
    vars(sys.modules["twisted.trial._synctest"])["_setWarningRegistryToNone"] = lambda modules: None
