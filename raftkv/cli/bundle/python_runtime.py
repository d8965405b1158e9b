"""Installs the pinned conda packages of Python and its libraries, for any architecture. It runs none of their code."""

import asyncio
import json
import re
import shutil
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Literal

from rattler import BuildString, Channel, PackageRecord, RepoDataRecord, Subdir, install
from rattler.exceptions import InstallerError, InvalidChannelError
from rattler.networking import AuthenticationMiddleware, Client

from raftkv.cli.failures import Failure

CHANNEL: Final = "conda-forge"
SUBDIRS: Final[dict[str, Literal["linux-64", "linux-aarch64"]]] = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
# OpenSSL looks for its configuration and the CAs below this path, so only root may be able to create it. With /etc, it
# would read the system's configuration, which can be invalid for this OpenSSL.
_PREFIX: Final = "/opt/raftkv"
_SILENCE_SECONDS: Final = 60.0


def install_python(root: Path, downloads: Path, pins: str, architecture: str, mirror: str | None) -> None:
    """Install the packages of a ``conda.txt`` in ``root``, and their licences and recipes in its ``licenses``.

    :param downloads: a new folder. The user's cache is not checked again, and other programs can change its files.
    """
    rows = [line.split()[1:] for line in pins.splitlines() if line.startswith(f"{architecture} ")]
    try:
        address = Channel(mirror or CHANNEL).base_url.rstrip("/")
        records = [_record(address, file, sha256) for file, sha256 in rows]
        subdir = Subdir(SUBDIRS[architecture])
        client = Client([AuthenticationMiddleware()])  # which reads .netrc
        work = install(records, root, downloads, platform=subdir, client=client, alternative_target_prefix=_PREFIX)
        asyncio.run(_while_growing(work, root, downloads))
    except (InstallerError, InvalidChannelError, TimeoutError) as error:
        advice = f"if {CHANNEL} cannot be reached, name a mirror with --conda-mirror"
        if mirror:
            advice = "check the mirror's address, its certificate, and its login in the address or in .netrc"
        reason = re.sub(r"/t/[^/\s]+", "/t/TOKEN", str(error))  # a channel's address may have one
        raise Failure(f"cannot fetch Python: {reason}", "failed", advice=advice) from None
    for path in (root / "conda-meta").glob("*.json"):
        info = Path(json.loads(path.read_bytes())["extracted_package_dir"], "info")
        for name in ("licenses", "recipe"):
            if (info / name).exists():
                shutil.copytree(info / name, root / "licenses" / path.stem / name)
    (root / "share/licenses/gcc-libs").move(root / "licenses/gcc")
    # GCC's packages lack the text of their licence. readline is pinned only for that text, and stays out of the bundle.
    (readline,) = root.glob("licenses/readline-*")
    (readline / "licenses/COPYING").move(root / "licenses/GPL-3.txt")
    shutil.rmtree(readline)
    shutil.rmtree(root / "ssl/certs")
    (root / "ssl/certs").symlink_to("/etc/ssl/certs")  # Debian's CAs
    (root / "ssl/cert.pem").symlink_to("/etc/pki/tls/cert.pem")  # Red Hat's


async def _while_growing(work: Coroutine[Any, Any, None], *folders: Path) -> None:
    """Wait for some work while it writes to these folders. A limit for a whole download would exclude slow networks."""
    task, last = asyncio.create_task(work), -1
    while not (await asyncio.wait([task], timeout=_SILENCE_SECONDS))[0]:
        size = 0
        for path in (Path(parent, name) for each in folders for parent, _, names in each.walk() for name in names):
            with suppress(FileNotFoundError):  # it has just been renamed
                size += path.lstat().st_size
        if size == last:
            raise TimeoutError(f"no data has arrived for {_SILENCE_SECONDS:g} seconds")
        last = size
    await task


def _record(address: str, file: str, sha256: str) -> RepoDataRecord:
    subdir, file_name = file.split("/")
    name, version, build = file_name.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
    package = PackageRecord(name, version, BuildString(build), 0, subdir, sha256=bytes.fromhex(sha256))
    return RepoDataRecord(package, file_name, f"{address}/{file}", address)
