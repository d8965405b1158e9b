"""The process of an HTTP worker. Its arguments are the descriptors of its two sockets to the node."""

import signal
import sys

from raftkv.daemon.quick_imports import quick_imports

if __name__ == "__main__":
    # Supervisors signal all processes of a node, and the node still answers through its workers while it stops.
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(ignored, signal.SIG_IGN)

    with quick_imports():
        from raftkv.daemon.node_process import exclude_unused_libraries, install_reactor

        exclude_unused_libraries()
        install_reactor()

        from twisted.internet import reactor

        from raftkv.daemon.workers.worker_process import run_worker

    run_worker(reactor, *map(int, sys.argv[1:]))
