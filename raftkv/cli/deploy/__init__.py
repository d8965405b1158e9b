"""The folder of ``raftkv init``, and the steps by which ``raftkv deploy`` makes the machines equal to it."""
