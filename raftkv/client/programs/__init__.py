"""The client code that waits for responses or timers, written once for all flavours.

It consists of coroutines that only await the methods of a :class:`raftkv.client.runtime.Runtime`.

``call_runner`` carries out calls and opens streams. The others use it: ``iteration`` (pages and their items),
``watch_program`` (a watch over any number of connections), ``lease_program`` (leases that are kept alive),
``lock_program`` (locks and elections), ``periodic_program`` (``every``), ``settings_program`` and ``grants`` (releases
a lock or lease that the caller did not receive). A *program* is the part of such an object that all flavours share.
"""
