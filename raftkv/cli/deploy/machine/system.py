"""The paths, commands, sockets and time of a node's machine. The installer reaches the machine only through this."""

import http.client
import json
import os
import shutil
import socket
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

USER: Final = "raftkv"
DATA: Final = "/var/lib/raftkv"


class InstallError(Exception):
    """The machine cannot be made equal to its folder. The message is for the operator."""


def content(path: Path) -> bytes | None:
    """Return the content of a file; ``None`` if it does not exist."""
    return path.read_bytes() if path.exists() else None


class System:
    """A machine whose files are below ``root``."""

    now = staticmethod(time.monotonic)
    sleep = staticmethod(time.sleep)

    def __init__(self, root: Path) -> None:
        self._root = root

    def path(self, absolute: str) -> Path:
        """Return the place of a path of the machine."""
        return self._root / absolute.lstrip("/")

    def say(self, line: str) -> None:
        """Print progress. The work continues if the connection of ssh has ended."""
        with suppress(OSError):
            os.write(1, f"{line}\n".encode(errors="backslashreplace"))

    def run(self, *command: str | Path, **options: Any) -> str:
        """Run a command, and return its output."""
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False, **options)
        if done.returncode:
            reason = "\n".join((done.stderr or done.stdout).strip().splitlines()[-20:])
            with suppress(ValueError, LookupError, TypeError):  # the error of a command of raftkv with --json
                reason = json.loads(reason.splitlines()[-1])["error"]["message"]
            raise InstallError(f"{' '.join(map(str, command))} has failed: {reason}")
        return str(done.stdout)

    def call(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Return the node's response. It has the key ``error`` if the request fails, or the node does not answer."""
        try:
            with closing(http.client.HTTPConnection("localhost")) as connection:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(30)
                connection.sock.connect(str(self.path(DATA) / "control.sock"))
                connection.request(method, path, None if body is None else json.dumps(body))
                return dict(json.load(connection.getresponse()))
        except (OSError, http.client.HTTPException) as error:
            return {"error": {"code": "unreachable", "message": f"the node does not answer: {error}"}}

    def listens(self, host: str, port: int) -> bool:
        """Return whether another machine accepts a connection."""
        with suppress(OSError), socket.create_connection((host, port), timeout=5):
            return True
        return False

    def give_to_user(self, path: Path) -> None:
        """Make the node's user the owner of a file or folder."""
        shutil.chown(path, USER, USER)

    def put(self, path: Path, data: bytes | None, *, is_secret: bool = False) -> None:
        """Replace a file so that a running node reads either the old one or the whole new one; ``None`` removes it."""
        if data is None:
            path.unlink(missing_ok=True)
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_name(f"{path.name}.partial")
        partial.unlink(missing_ok=True)
        with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if is_secret else 0o644), "wb") as file:
            if is_secret:
                self.give_to_user(partial)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
