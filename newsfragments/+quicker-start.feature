Nodes and the ``raftkv`` command start faster, and the container image includes the bytecode of the standard library.
