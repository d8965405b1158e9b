"""Clients that talk in bytes to the ports of a simulated node.

There is a module for the requests of each API. Its ``write`` takes a command, and its ``read`` a query. Both return a
:data:`~.node_connections.Request`, whose result has the form that the reference store uses, so that the same checks
apply to every port. :mod:`tests.simulator.features.port_clients` decides which operation uses which port.
"""
