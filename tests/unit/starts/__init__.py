"""Starts of simulated nodes with any data directories and settings, as operators combine them by mistake."""
