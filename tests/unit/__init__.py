"""Tests without real nodes: one package for each of the source, and those that span several."""
