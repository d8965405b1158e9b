"""Tests of the ``raftkv`` command without real nodes; ``tests/functional`` has those with nodes."""
