"""What takes more than one call: locks, elections, leases, watches, caches, settings, jobs and bulk writes.

A *program* is the part of such an object that all flavours share. It consists of coroutines that only await the calls
of a :class:`~raftkv.client.sending.call_runner.CallRunner` and the methods of its runtime. What all recipes of a
kind share in one client is in an object from :meth:`~raftkv.client.sending.call_runner.CallRunner.single`.
"""
