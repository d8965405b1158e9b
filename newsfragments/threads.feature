The blocking Python client needs about half as much processor time for each call, and one thread for all its leases and locks. ``timeout`` also covers the resolution of host names.
