"""The environment of the processes in which raftkv runs its own modules. A user's command gets the whole one."""

import os
import sys


def own_environment() -> dict[str, str]:
    """Return this process's variables, without those for Python if it ignores them itself, as in a bundle.

    With ``-E``, a child would also ignore the ``PYTHONPATH`` in which its parent passes its own search path.
    """
    ignored = ("PYTHON",) if sys.flags.ignore_environment else ()
    return {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
