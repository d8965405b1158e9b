"""A replicated, linearizable key-value store on Raft, in Python on Twisted."""

import os

__version__ = "0.13.0"


def _check_distributions(folder: str) -> None:
    """Refuse different versions of ``raftkv`` and ``raftkv-client``, which overwrite each other's files.

    The names of their folders have the versions; ``importlib.metadata`` would take longer than a command.
    """
    names = [name.removesuffix(".dist-info") for name in os.listdir(folder) if name.endswith(".dist-info")]
    whole, client = ([name.removeprefix(start) for name in names if name.startswith(start)] for start in _DISTRIBUTIONS)
    if whole and client and set(whole).isdisjoint(client):
        raise ImportError(
            f"raftkv {whole[0]} and raftkv-client {client[0]} are installed in {folder}, and share their files; "
            "uninstall both, and then install only one: raftkv includes the clients"
        )


_DISTRIBUTIONS = ("raftkv-", "raftkv_client-")
_folder = os.path.dirname(os.path.dirname(__file__))
if os.path.isdir(_folder) and os.access(_folder, os.R_OK):  # it may be a ZIP file
    _check_distributions(_folder)
