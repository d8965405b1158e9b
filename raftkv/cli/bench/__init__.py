"""Load generators for ``raftkv bench`` and for the comparison in ``benchmarks/``.

- ``load``: the description of a load, as it is passed to a generator.
- ``socket_load``: generators on plain sockets, with ``codecs`` for RPC and HTTP; ``client_load`` uses ``NativeClient``.
- ``generator_process``: runs a generator in its own process (``python -m raftkv.cli.bench``).
- ``measurements``: latencies, percentiles, histograms and errors.
- ``load_target``: the cluster under load, its leader, and the deletion of the generated keys.
"""
