``raftkv export`` and ``import`` have ``--skip-leased``, which leaves out keys that have a lease.
