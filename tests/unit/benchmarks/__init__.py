"""Tests of the benchmarks: their calculations, protocols and fairness. They measure no times."""
