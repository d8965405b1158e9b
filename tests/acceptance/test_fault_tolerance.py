"""Whether a simulated cluster of five can lose a node; it can lose one more after most faults."""

from tests.seeds import test_fault_tolerance


class FiveNodesTests(test_fault_tolerance.EveryFaultTests):
    nodes = 5
