Leases, locks and elections cost less over HTTP: a keepalive takes less than half of the processor time that it took in 0.3.0.
