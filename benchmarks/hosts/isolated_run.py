"""Runs a scenario in a process with its own network, mounts and process ids.

That process is the host of the clients, and has its own ``/etc/hosts``. However it ends, the kernel removes its servers
and their network. So scenarios can run side by side, and need no cleanup.
"""

import json
import os
import pickle
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from benchmarks.hosts.host_clusters import HOSTS_FILE, SYSTEMS, Figures, Setup

Scenario = Callable[[Any], Figures]  #: takes the cluster; some work only with raftkv's

_ROOT: Final = Path(__file__).resolve().parents[2]
_UNSHARE: Final = ("setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child")
_MOUNTS: Final = f"mkdir -p /run/netns; mount -t tmpfs tmpfs /run/netns; mount --bind {HOSTS_FILE} /etc/hosts"
_LIMIT_SECONDS: Final = 1800


def run(scenario: Scenario, setup: Setup, logs: Path | None = None) -> Figures:
    """Start a cluster, and return the figures of a scenario on it.

    :param logs: a folder in which to keep the output of the servers.
    :raises RuntimeError: the scenario has raised an exception, or a server has ended.
    """
    with tempfile.TemporaryDirectory(prefix="raftkv-network-", dir=".") as name:
        folder = Path(name).resolve()
        (folder / HOSTS_FILE).touch()
        logs = (logs or folder).resolve()
        logs.mkdir(parents=True, exist_ok=True)
        program = (sys.executable, "-c", f"from {__name__} import _child; _child()")
        done = subprocess.run(
            [*_UNSHARE, "sh", "-ec", f'{_MOUNTS}; exec "$@"', "sh", *program],
            input=pickle.dumps((scenario, setup, logs)),
            cwd=folder,
            env={**os.environ, "PYTHONPATH": str(_ROOT)},
            capture_output=True,
            timeout=_LIMIT_SECONDS,
            check=False,
        )
        (logs / "clients.log").write_bytes(done.stderr)
    if done.returncode:
        raise RuntimeError(done.stderr.decode(errors="replace")[-3000:].strip())
    figures: Figures = json.loads(done.stdout)
    return figures


def _child() -> None:
    """Run the scenario, and exit without waiting for threads whose requests may never end."""
    try:
        scenario, setup, logs = pickle.load(sys.stdin.buffer)
        cluster = SYSTEMS[setup.system](setup, logs)
        cluster.start()
        figures = scenario(cluster)
        cluster.check_running()
        print(json.dumps(figures), flush=True)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
