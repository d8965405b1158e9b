"""Nodes for tests in an environment that has only ``raftkv-client``: processes of the ``raftkv`` command."""

import json
import shutil
import subprocess
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from raftkv.testing.temporary_cluster import PATIENCE_SECONDS, TemporaryCluster

_SHOWN_LOG_CHARACTERS = 2000


class ProcessNode:
    """A node of a :class:`ProcessCluster`. It keeps its ports and its data when it is killed and started again.

    :ivar address: its address for ``KVClient``.
    """

    def __init__(self, program: str, settings: dict[str, Any]) -> None:
        self.address = f"http://{settings['httpAddr']}"
        config = Path(f"{settings['raft']['dataDir']}.yaml")
        config.write_text(json.dumps(settings, ensure_ascii=False), encoding="utf-8")
        self._command = [program, "run", str(config)]
        self._log = config.with_suffix(".log")
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_running(self) -> bool:
        """False after :meth:`kill`."""
        return self._process is not None

    def start(self) -> None:
        """Start the node, unless it is running."""
        if self._process is None:
            with self._log.open("ab") as log:
                self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        """End the process with SIGKILL, and wait for that."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()

    def _end_faults(self) -> None:
        self.start()

    def status(self) -> dict[str, Any]:
        """Return the response to ``GET /v1/status``; empty if the node does not answer."""
        return dict(json.loads(self._get("/v1/status") or "{}"))

    @property
    def is_ready(self) -> bool:
        """Whether it knows a leader and has caught up."""
        return self._get("/health/ready") is not None

    def _get(self, path: str) -> bytes | None:
        if self._process is None:
            return None
        if (status := self._process.poll()) is not None:
            log = self._log.read_text(encoding="utf-8", errors="replace")[-_SHOWN_LOG_CHARACTERS:]
            raise RuntimeError(f"{' '.join(self._command)} has ended with status {status}:\n{log}")
        with closing(HTTPConnection(self.address.removeprefix("http://"), timeout=PATIENCE_SECONDS)) as connection:
            try:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.read() if response.status == HTTPStatus.OK else None
            except OSError, HTTPException:  # it does not listen yet
                return None


class ProcessCluster(TemporaryCluster[ProcessNode]):
    """A cluster that runs during a ``with`` block, or from :meth:`start` to :meth:`stop`.

    :param nodes: the number of nodes.
    :raises FileNotFoundError: the command ``raftkv`` is not on the path.
    """

    def __init__(self, nodes: int = 1) -> None:
        super().__init__(nodes)
        program = shutil.which("raftkv")
        if program is None:
            raise FileNotFoundError(
                "the command raftkv is not on the path; install it outside this environment, "
                "with 'pipx install .' or 'uv tool install .' in a clone of raftkv"
            )
        self._program = program

    def _make_node(self, settings: dict[str, Any]) -> ProcessNode:
        return ProcessNode(self._program, settings)
