"""Opens TCP connections by one rule, for the clients, the command, the mirror and the nodes.

:mod:`~raftkv.common.dialing.host_names` has the rule. The other modules apply it with sockets, asyncio and Twisted.
:mod:`~raftkv.common.dialing.blocking_http` sends a request on such a socket.
"""
