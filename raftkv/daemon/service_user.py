"""The user that a node runs as after the start (``--uid``, ``--gid`` of twistd).

twistd creates the service as the user who started it, usually root, and changes the user later. To create files with
the right owner, the effective user is changed earlier. It is changed back for operations that only the first user may
do: to listen on a port below 1024, or to create a file in ``/run``.
"""

import grp
import os
import pwd
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from twisted.application.service import Service

from raftkv.errors import ConfigurationError
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.own_files import LOG_FILES, STATE_FILES, TABLES, own_names


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceUser:
    """User and group of the node; ``None`` for those that started it."""

    uid: int | None = None
    gid: int | None = None

    @classmethod
    def from_options(cls, twistd: Mapping[str, Any]) -> ServiceUser:
        """Return the user from twistd's options.

        :raises ConfigurationError: there is no such user.
        """
        uid, gid = twistd.get("uid"), twistd.get("gid")
        if uid is not None and gid is None:
            try:
                gid = pwd.getpwuid(uid).pw_gid
            except KeyError:
                raise ConfigurationError(f"--uid: there is no user {uid}; expected one, or --gid as well") from None
        return cls(uid=uid, gid=gid)

    @contextmanager
    def effective(self) -> Iterator[None]:
        """Change the effective user and group within a ``with`` block.

        :raises ConfigurationError: the process is not allowed to.
        """
        uid, gid, groups = os.geteuid(), os.getegid(), os.getgroups()
        wanted_uid = uid if self.uid is None else self.uid
        wanted_gid = gid if self.gid is None else self.gid
        if (wanted_uid, wanted_gid) == (uid, gid):
            yield
            return
        try:
            if wanted_uid != uid:
                os.setgroups(_groups(wanted_uid, wanted_gid))
            os.setegid(wanted_gid)
            os.seteuid(wanted_uid)
        except OSError as error:
            names = _names(wanted_uid, wanted_gid)
            raise ConfigurationError(f"--uid, --gid: cannot run as {names}: {error.strerror}") from None
        try:
            yield
        finally:
            os.seteuid(uid)
            os.setegid(gid)
            if wanted_uid != uid:
                os.setgroups(groups)


@contextmanager
def starting_user() -> Iterator[None]:
    """Change back to the user who started the process, within :meth:`ServiceUser.effective`."""
    uid, gid = os.geteuid(), os.getegid()
    os.seteuid(os.getuid())
    os.setegid(os.getgid())
    try:
        yield
    finally:
        os.setegid(gid)
        os.seteuid(uid)


def open_for_service(path: str, flags: int, mode: int = 0o644) -> int:
    """Open or create a file that the node needs while it runs.

    If the node may not write to the directory, such as ``/run``, the user who started the process creates the file, and
    gives it to the node's user. This is not done in directories that the node may write to, because a symbolic link
    there could lead to any file.
    """
    flags |= os.O_CREAT | os.O_CLOEXEC
    try:
        return os.open(path, flags, mode)
    except PermissionError:
        uid, gid = os.geteuid(), os.getegid()
        if uid == os.getuid() or _may_use(os.path.dirname(path) or ".", os.W_OK):
            raise
    with starting_user():
        descriptor = os.open(path, flags | os.O_NOFOLLOW, mode)
        os.fchown(descriptor, uid, gid)
    return descriptor


def make_data_directory(path: str) -> None:
    """Create the data directory for the node's user, if only the user who started the process may do so.

    :raises ConfigurationError: it cannot be created, or the node's user cannot access it.
    """
    uid, gid = os.geteuid(), os.getegid()
    if uid == os.getuid():
        return
    with starting_user():
        missing = []
        folder = Path(path)
        while not folder.exists():
            missing.append(folder)
            folder = folder.parent
    for above in reversed([*folder.parents] if not missing else [folder, *folder.parents]):
        if not _may_use(str(above), os.X_OK):
            raise ConfigurationError(
                f"data directory {path} cannot be used: the node runs as {_names(uid, gid)}, "
                f"who may not enter {above}; to allow it: chmod o+x {above}"
            )
    if not missing or _may_use(str(folder), os.W_OK):
        return
    with starting_user():
        try:
            for folder in reversed(missing):
                folder.mkdir(mode=0o700)
                os.chown(folder, uid, gid, follow_symlinks=False)
                descriptor = os.open(folder.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
                try:
                    os.fsync(descriptor)
                finally:
                    os.close(descriptor)
        except OSError as error:
            raise ConfigurationError(f"data directory {path} cannot be created: {error.strerror}") from error


def refuse_foreign_files(folder: str, names: Iterable[str]) -> None:
    """Refuse a data directory with files of another user that the node cannot access.

    :param names: files and directories that are checked if they exist.
    :raises ConfigurationError: with the first such file, and the command that changes its owner.
    """
    for path in _below(folder, names):
        try:
            owner = os.stat(path).st_uid
        except OSError:
            continue  # missing, or in a directory that is not accessible either
        if owner != os.geteuid() and not _may_use(path, os.R_OK | os.W_OK):
            user = _names(os.geteuid(), os.getegid())
            raise ConfigurationError(
                f"data directory {folder} cannot be used: {path} belongs to {_names(owner)}, "
                f"but the node runs as {user}; to give it the files: chown -R {user} {folder}"
            )


class FileOwner(Service):
    """Checks the files in the data directory again after the change of the user.

    A ``.tac`` file can set a user that is unknown earlier.

    :param folder: see :func:`refuse_foreign_files`, like the next one.
    """

    name = "files"

    def __init__(self, folder: str, names: Iterable[str]) -> None:
        self._folder = folder
        self._names = names

    def startService(self) -> None:
        """Check the files.

        :raises SystemExit: the node cannot access them.
        """
        super().startService()
        try:
            refuse_foreign_files(self._folder, self._names)
        except ConfigurationError as error:
            raise SystemExit(f"raftkv: {error}") from None


def _below(folder: str, names: Iterable[str]) -> Iterator[str]:
    yield folder
    for name in names:
        path = os.path.join(folder, name)
        yield path
        if os.path.isdir(path) and _may_use(path, os.R_OK):
            for own in own_names(LocalDisk(folder), name, *LOG_FILES, *STATE_FILES, TABLES):
                yield os.path.join(path, own)


def _may_use(path: str, mode: int) -> bool:
    return os.access(path, mode, effective_ids=os.access in os.supports_effective_ids)


def _groups(uid: int, gid: int) -> list[int]:
    try:
        return os.getgrouplist(pwd.getpwuid(uid).pw_name, gid)
    except KeyError:
        return [gid]


def _names(uid: int, gid: int | None = None) -> str:
    """Return ``user`` or ``user:group``, as for chown."""
    try:
        user = pwd.getpwuid(uid).pw_name
    except KeyError:
        user = str(uid)
    if gid is None:
        return user
    try:
        return f"{user}:{grp.getgrgid(gid).gr_name}"
    except KeyError:
        return f"{user}:{gid}"
