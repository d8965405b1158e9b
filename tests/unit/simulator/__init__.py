"""Tests of the simulator, and of simulated clusters."""
