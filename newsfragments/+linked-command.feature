On a machine of ``raftkv deploy``, ``sudo raftkv status`` and the other commands reach the node without an alias.
