A lock, semaphore, campaign, lease, registration, cache, watch or export that is discarded without ever being started gives a ``RuntimeWarning``. Such a call sends nothing.
