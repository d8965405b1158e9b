"""Commands, files and messages on a node's machine."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

USER: Final = "raftkv"


class InstallError(Exception):
    """The machine cannot be made equal to its folder. The message is for the operator."""


def say(line: str) -> None:
    """Print progress. The work continues if the connection of ssh has ended."""
    with suppress(OSError):
        os.write(1, f"{line}\n".encode(errors="backslashreplace"))


def run(*command: str | Path, **options: Any) -> str:
    """Run a command, and return its output."""
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False, **options)
    if done.returncode:
        reason = "\n".join((done.stderr or done.stdout).strip().splitlines()[-20:])
        raise InstallError(f"{' '.join(map(str, command))} has failed: {reason}")
    return str(done.stdout)


def content(path: Path) -> bytes | None:
    """Return the content of a file; ``None`` if it does not exist."""
    return path.read_bytes() if path.exists() else None


def put(path: Path, data: bytes | None, *, is_secret: bool = False) -> None:
    """Replace a file so that a running node reads either the old one or the whole new one; ``None`` removes it."""
    if data is None:
        path.unlink(missing_ok=True)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.partial")
    partial.unlink(missing_ok=True)
    with open(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if is_secret else 0o644), "wb") as file:
        if is_secret:
            shutil.chown(partial, USER, USER)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)
