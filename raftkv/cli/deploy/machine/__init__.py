"""The Python of ``install.sh``, which is copied into the folder of each host.

It runs as root with the Python of any program on the machine, also of the previous release. So it imports only the
standard library and this package. The exception is ``comparison``, which runs with an installed raftkv.
"""
