"""The program of a cluster's folder: its wheel, its bundles, and the ids that count as this program.

There can be several ids for one architecture. A machine of 0.12.0 has the id of the wheel, and another version of the
command may build another bundle from it. Such machines restart only if the operator gives a program.
"""

import hashlib
import shutil
import subprocess
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from raftkv.cli.bundle import Bundle, build_bundle, build_wheel, read_bundle
from raftkv.cli.deploy.folder_record import Record
from raftkv.cli.failures import Failure
from raftkv.common.private_files import private_file

WHEELS: Final = "wheels"
BUNDLES: Final = "bundles"


class FolderProgram:
    """The program that the machines should run. The folder changes only in :meth:`keep`.

    :ivar ids: with the architecture of each; empty if the machines keep what they have.
    :ivar version: of raftkv in it; empty if it is not known.
    """

    def __init__(self, folder: Path, record: Record) -> None:
        self._folder = folder
        self._record = record
        self.ids = dict(record.program_ids)
        self.version = record.version
        self._wheel = next((folder / WHEELS / record.wheel_id).glob("*.whl"), None) if record.wheel_id else None
        self._bundles = {
            its: path for each, its in self.ids.items() for path in folder.glob(f"{BUNDLES}/*{each}.tar.gz")
        }
        self._unsaved: list[Bundle] = []

    def bundle(self, architecture: str) -> Path | None:
        """Return the bundle for some machines, unless it is missing."""
        return self._bundles.get(architecture)

    def name(self, architecture: str) -> str:
        """Return the version and the id that such machines get."""
        ids = [each for each, its in self.ids.items() if its == architecture] or list(self.ids)
        return f"{self.version} ({ids[-1]})" if ids else "the installed program"

    def replace(self, paths: Sequence[Path], architectures: Collection[str], builder: Builder) -> None:
        """Take a clone, a wheel, or bundles in place of the folder's program."""
        wheel = builder.wheel(paths[0]) if is_source(paths[0]) else None
        bundles = [builder.bundle(wheel, each) for each in sorted(architectures)] if wheel else given_bundles(paths)
        ids = {each.id: each.architecture for each in bundles}
        if lacking := sorted(set(architectures).difference(ids.values())):
            raise Failure(
                f"no bundle is for {lacking[0]}", "failed", advice="give one for each architecture of the hosts"
            )
        if ids.keys() <= self.ids.keys():  # the same program, so its wheel and its other bundles stay
            self.ids = {each: its for each, its in self.ids.items() if each in ids or its not in ("", *ids.values())}
            self._wheel = self._wheel or wheel
        else:
            self.ids, self._bundles, self._wheel = {}, {}, wheel
        for each in bundles:
            self._add(each)

    def build(self, architecture: str, builder: Builder) -> None:
        """Build a missing bundle from the folder's wheel."""
        if not self._wheel:
            raise Failure(
                f"a machine needs a bundle for {architecture}, and {self._folder} has neither that nor a wheel",
                "failed",
                advice="give a clone, a wheel or a bundle of raftkv, as in: raftkv deploy ./raftkv",
            )
        self._add(builder.bundle(self._wheel, architecture))

    def keep(self) -> None:
        """Copy the program into the folder and its record. Earlier ones stay for the way back."""
        record = self._record
        if self.ids.keys().isdisjoint(record.program_ids):
            record.wheel_id = ""
        record.program_ids, record.version = dict(self.ids), self.version
        if self._wheel:
            record.wheel_id = hashlib.sha256(self._wheel.read_bytes()).hexdigest()[:16]
            self._wheel = _copy(self._wheel, self._folder / WHEELS / record.wheel_id / self._wheel.name)
        for each in self._unsaved:
            name = f"raftkv-{each.version}-{each.architecture}-{each.id}.tar.gz"  # a given one may have any
            self._bundles[each.architecture] = _copy(each.path, self._folder / BUNDLES / name)
        self._unsaved = []

    def _add(self, bundle: Bundle) -> None:
        self.ids[bundle.id] = bundle.architecture
        self._bundles[bundle.architecture] = bundle.path
        self._unsaved.append(bundle)
        self.version = bundle.version


class Builder:
    """Builds in a temporary folder.

    :param mirror: of conda-forge.
    :ivar warnings: about the source.
    """

    def __init__(self, scratch: Path, mirror: str | None) -> None:
        self._scratch = scratch
        self._mirror = mirror
        self.warnings: list[str] = []

    def wheel(self, source: Path) -> Path:
        """Return the wheel of a clone, or a given one."""
        if (source / ".git").exists() and shutil.which("git"):
            command = ["git", "--no-optional-locks", "status", "--porcelain"]  # otherwise it writes the index
            if subprocess.run(command, cwd=source, capture_output=True, check=False).stdout:
                self.warnings.append(f"{source} has uncommitted changes, which the machines get too")
        return build_wheel(source, self._scratch)

    def bundle(self, wheel: Path, architecture: str) -> Bundle:
        """Return the bundle of a wheel."""
        return build_bundle(wheel, architecture, self._scratch, mirror=self._mirror)


def is_source(path: Path) -> bool:
    """Return whether a path is meant as a clone or a wheel, and not as a bundle."""
    return path.is_dir() or path.suffix == ".whl"


def given_bundles(paths: Sequence[Path]) -> list[Bundle]:
    """Return the bundles of one program."""
    bundles = [read_bundle(each) for each in paths]
    if len({each.version for each in bundles}) > 1 or len({each.architecture for each in bundles}) < len(bundles):
        raise Failure("expected bundles of one version, and one for each architecture", "failed")
    return bundles


def _copy(source: Path, target: Path) -> Path:
    if not (target.exists() and target.samefile(source)):  # an existing one may be damaged
        target.parent.mkdir(parents=True, exist_ok=True)
        with source.open("rb") as old, private_file(target) as new:
            shutil.copyfileobj(old, new)
            Path(new.name).chmod(0o644)
    return target
