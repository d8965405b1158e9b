"""What one copy of a cluster's folder has had: its settings in git and at its runs, and its secrets.

It only reads git, and never changes its index. ``machine/comparison.py`` decides what the earlier settings allow.
"""

import io
import json
import shlex
import subprocess
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Final

from raftkv.cli.deploy.folder_settings import SETTINGS_FILE
from raftkv.cli.deploy.machine.installer import Change
from raftkv.cli.deploy.machine.system import content
from raftkv.errors import ConfigurationError

LOCAL_FILE: Final = "local.json"
_VERSIONS: Final = 30  # of the settings, from git and from the runs each
_COMMITS: Final = 1000  # most may be merges that have kept the settings


@dataclass(kw_only=True)
class _Local:
    """``local.json``, which git ignores.

    :ivar secrets: the hash that each file had at the last run with it.
    :ivar configs: by host, the texts of ``node.yaml`` at the runs with a time for each, the last run's last.
    """

    secrets: dict[str, str] = field(default_factory=dict)
    configs: dict[str, dict[str, int]] = field(default_factory=dict)


class FolderHistory:
    """The past of one copy.

    :param configs_of: returns each host's ``node.yaml`` for a ``settings.yaml``; none if that is invalid.
    :param now: in seconds since 1970, like all times here.
    :ivar secrets: the hash that each file had at the last run with it.
    :ivar git_problem: why git has no history of the settings; empty if it works.
    """

    def __init__(self, folder: Path, configs_of: Callable[[bytes | None], Mapping[str, str]], *, now: int) -> None:
        self._folder = folder
        self._now = now
        try:
            self._local = _Local(**json.loads(content(folder / LOCAL_FILE) or "{}"))
        except ValueError, TypeError:
            raise ConfigurationError(f"{folder / LOCAL_FILE} is damaged; delete it") from None
        self.git_problem = ""
        if self._git("ls-files", LOCAL_FILE):  # a pull may have brought the hashes of another copy
            self._local.secrets = {}
        self.secrets = self._local.secrets
        parse = cache(configs_of)
        self._edits = [(parse(old), parse(new), min(time, now)) for old, new, time in self._edits_in_git()]

    def changes(self, host: str) -> list[Change]:
        """Return what this copy can show of a host's settings."""
        runs = self._local.configs.get(host, {})
        found = [Change(old=old.get(host), new=new.get(host), time=time) for old, new, time in self._edits]
        found += [Change(old=text, new=None, time=time) for text, time in runs.items()]
        return [each for each in found if each["old"] != each["new"]]

    def add(self, host: str, config: str, *, time: int) -> None:
        """Note that this copy has had a ``node.yaml``."""
        runs = self._local.configs.setdefault(host, {})
        runs[config] = max(time, runs.pop(config, 0))
        for text in list(runs)[:-_VERSIONS]:
            del runs[text]

    def add_present(self, host: str, config: str) -> None:
        """Note the ``node.yaml`` of this run, with a time that no machine exceeds after it."""
        runs = self._local.configs.get(host, {})
        # The time of the run would outdate later commits, whose jobs may still be waiting.
        is_dated = self._edits or config == next(reversed(runs), None)
        times = [*runs.values(), *(time for _, _, time in self._edits)]
        self.add(host, config, time=max(times) if is_dated else self._now)

    def local_file(self) -> bytes:
        """Return the content of ``local.json``."""
        return json.dumps(asdict(self._local), indent=1).encode()

    def untracking_command(self, names: Collection[str]) -> str:
        """Return the command that untracks these paths in the folder; empty if git has none of them."""
        listed = self._git("ls-files", "-z", "--cached", "--ignored", "--exclude-standard").decode(errors="replace")
        paths = {"/".join(each.split("/")[:2]) for each in listed.split("\0")}
        found = sorted(paths.intersection(names))
        return shlex.join(["git", "-C", str(self._folder), "rm", "-rqf", "--cached", "--", *found]) if found else ""

    def _edits_in_git(self) -> list[tuple[bytes | None, bytes | None, int]]:
        """Return the old text, the new text and the time of an uncommitted edit, and of the newest commits."""
        path = (self._folder / SETTINGS_FILE).resolve()  # of a link, git has only the name of the target
        file = path.relative_to(self._folder.resolve(), walk_up=True).as_posix()
        options = ("--timestamp", "--full-history", "--ignore-missing", f"--max-count={_COMMITS}")
        commits = [line.split() for line in self._git("rev-list", *options, "HEAD", "--", file).splitlines()]
        if not commits:
            return []
        revisions = ["HEAD", *(f"{name.decode()}{parent}" for _, name in commits for parent in ("^", ""))]
        request = "".join(f"{each}:./{file}\n" for each in revisions)
        output = io.BytesIO(self._git("cat-file", "--batch=%(objectsize)", given=request.encode()))

        def next_text() -> bytes | None:
            size = output.readline().strip()  # or a name and "missing", as before the first commit of a shallow clone
            return output.read(int(size) + 1)[:-1] if size.isdigit() else None

        head = next_text()
        edits = [(next_text(), next_text(), int(time)) for time, _ in commits]
        if path.exists():
            edits.insert(0, (head, path.read_bytes(), max(int(path.stat().st_mtime), int(commits[0][0]))))
        return [(old, new, time) for old, new, time in edits if old != new][:_VERSIONS]

    def _git(self, *arguments: str, given: bytes = b"") -> bytes:
        """Return the output of git. A folder needs no git, so its failure is shown only with a refusal."""
        try:
            return subprocess.run(
                ["git", "-C", self._folder, *arguments], input=given, capture_output=True, check=True
            ).stdout
        except OSError as error:
            self.git_problem = f"git: {error.strerror}"
        except subprocess.CalledProcessError as error:
            self.git_problem = "git: " + error.stderr.decode(errors="replace").strip().partition("\n")[0]
        return b""
