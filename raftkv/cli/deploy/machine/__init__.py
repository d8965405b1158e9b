"""The Python of ``install.sh``, which is copied into the folder of each host.

It runs as root before raftkv is installed, and beside the previous release. So it imports only the standard library
and this package. The exception is ``comparison``, which runs with the Python of an installed raftkv.
"""
