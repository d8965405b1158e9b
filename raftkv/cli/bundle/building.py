"""Builds a wheel from a clone, and the content of a bundle from a wheel.

The result depends only on the wheel and its pins, ``conda.txt`` and ``constraints.txt``: not on this machine's paths,
Python or architecture.
"""

import os
import re
import shutil
import subprocess
import sys
import zipfile
import zlib
from contextlib import suppress
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import click

from raftkv.cli.bundle.bundle_file import ARCHITECTURES, GLIBC, Bundle, pack
from raftkv.cli.failures import Failure
from raftkv.cli.printing import cleanup_at_sigterm, progress_bar

_HERE: Final = Path(__file__).parent
_WHEEL_NAME: Final = re.compile(r"raftkv-([\w.+!]+)-[\w.-]+\.whl", re.ASCII)
_PROGRAMS: Final = {
    "raftkv": "from raftkv.cli import main; main()",
    "twistd": "from twisted.scripts.twistd import run; run()",
    "twist": "from twisted.application.twist._twist import Twist; Twist.main()",
}
# dash would drop variables such as "a.b" of a command under "raftkv lock". With -p, bash runs no $BASH_ENV. With -E,
# Python ignores the PYTHONPATH and PYTHONHOME that are meant for that command.
_LAUNCHER: Final = """\
#!/bin/bash -p
raftkv_root=$(readlink -f "$0") && raftkv_root=${{raftkv_root%/bin/*}}
if [ ! -e /opt/raftkv/ssl ]; then # OpenSSL looks for the CAs there
    [ ! -e "$raftkv_root/ssl/certs" ] || export SSL_CERT_DIR="${{SSL_CERT_DIR-$raftkv_root/ssl/certs}}"
    [ ! -e "$raftkv_root/ssl/cert.pem" ] || export SSL_CERT_FILE="${{SSL_CERT_FILE-$raftkv_root/ssl/cert.pem}}"
fi
exec "$raftkv_root/bin/python" -EP -c 'import sys; del sys.argv[0]; {}' "$0" "$@"
"""
#: Files that a node does not use, or that have paths or versions of the build.
_REMOVED: Final = """
    CACHEDIR.TAG conda-meta etc include share ssl/misc bin/[!p]* bin/pydoc* bin/*-config bin/python3.1
    lib/cmake lib/pkgconfig lib/*.a lib/lib*.so lib/libatomic* lib/libitm* lib/libquadmath* lib/libpython*
    lib/libreadline* lib/libhistory* lib/**/__pycache__ lib/*/config-3* lib/*/ensurepip lib/*/idlelib lib/*/tkinter
    lib/*/turtledemo lib/*/lib-dynload/_curses* lib/*/lib-dynload/_tkinter* lib/*/lib-dynload/_uuid*
    lib/*/lib-dynload/readline* lib/*/site-packages/bin lib/*/site-packages/conda-site.pth
    lib/**/*.dist-info/RECORD lib/**/*.dist-info/WHEEL lib/**/*.dist-info/direct_url.json
    lib/*/site-packages/**/test lib/*/site-packages/**/tests lib/*/site-packages/**/_test lib/*/test
    lib/*/lib-dynload/_*test* lib/*/lib-dynload/xx* lib/*/site-packages/zstandard/*cffi*
"""
_NOTICE: Final = """\
Each folder with a version belongs to a package of conda-forge. It has the licence, and in "recipe" the address of the
source, the patches and the scripts of the build. libgcc and libstdcxx are under GPL-3.txt, with the runtime exception
in "gcc". SQLite is in the public domain.

The packages below come unchanged from wheels. Each has its licences in {site}/NAME-VERSION.dist-info.
Its source has the same name and version on the Python Package Index; that of raftkv is in this bundle. Some have other
libraries compiled in. rocksdict-notices.txt has the notices of RocksDB, Snappy and LZ4. Those of others, such as
OpenSSL in cryptography, come with the package's source.

"""

mirror_option: Final = click.option(
    "--conda-mirror",
    "mirror",
    envvar="RAFTKV_CONDA_MIRROR",
    show_envvar=True,
    metavar="URL",
    help="Fetch Python from this copy of the channel conda-forge.",
)


def build_wheel(source: Path, folder: Path) -> Path:
    """Build the wheel of a clone in ``folder``, and return its path. A wheel is only checked, and returned."""
    if not source.is_dir():
        _version_of(source)
        return source
    if not (source / "raftkv/__init__.py").exists():
        raise Failure(f"{source} has no raftkv/__init__.py; expected a clone of raftkv, or its wheel", "failed")
    _require_extra()
    with cleanup_at_sigterm(), TemporaryDirectory(prefix="raftkv-") as scratch:
        source = source.absolute()
        pins = ["--build-constraint", path.as_uri()] if (path := source / "constraints.txt").exists() else []
        _pip(f"building the wheel of {source}", "wheel", "--no-deps", "--wheel-dir", scratch, *pins, source)
        (wheel,) = Path(scratch).iterdir()
        folder.mkdir(parents=True, exist_ok=True)
        return wheel.copy_into(folder)


def build_bundle(wheel: Path, architecture: str, folder: Path, *, mirror: str | None = None) -> Bundle:
    """Write a wheel's bundle as ``raftkv-VERSION-ARCHITECTURE-ID.tar.gz`` in ``folder``.

    :param mirror: the address of a copy of conda-forge. pip takes its index from its own configuration.
    """
    version = _version_of(wheel)
    if architecture not in ARCHITECTURES:
        raise Failure(f"there is no bundle for {architecture}; expected {' or '.join(ARCHITECTURES)}", "failed")
    _require_extra()
    from raftkv.cli.bundle.python_runtime import install_python

    # After a download has failed, others may still write.
    with cleanup_at_sigterm(), TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True) as scratch:
        root, constraints = Path(scratch, "root"), Path(scratch, "constraints.txt")
        click.echo(f"fetching Python for {architecture}", err=True)
        install_python(root, Path(scratch, "downloads"), _pins(wheel, "conda.txt"), architecture, mirror)
        (site,) = root.glob("lib/python3.??/site-packages")
        constraints.write_text(_pins(wheel, constraints.name))
        # pip does not derive the older tags from the newest one.
        tags = ["2014", *(f"_2_{minor}" for minor in range(int(GLIBC.removeprefix("2.")), 4, -1))]
        _pip(
            f"fetching the dependencies of raftkv {version}",
            *("install", "--target", site, "--constraint", constraints.as_uri(), "--no-user", "--no-compile"),
            *("--only-binary=:all:", "--python-version", site.parent.name.removeprefix("python")),
            *(f"--platform=manylinux{tag}_{architecture}" for tag in tags),
            f"raftkv[lmdb,rocksdb] @ {wheel.absolute().as_uri()}",
        )
        _finish(root, site)
        click.echo(f"packing the bundle for {architecture}", err=True)
        return pack(root, version, architecture, folder)


def _finish(root: Path, site: Path) -> None:
    for path in [path for pattern in _REMOVED.split() for path in root.glob(pattern)]:
        if path.is_dir(follow_symlinks=False):
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    (root / "pyvenv.cfg").write_text("include-system-site-packages = false\n")  # which also excludes the user's
    for name, code in _PROGRAMS.items():
        (root / "bin" / name).write_text(_LAUNCHER.format(code))
    (_HERE / "rocksdict-notices.txt").copy_into(root / "licenses")
    packages = sorted(f"{each.name} {each.version}\n" for each in distributions(path=[str(site)]))
    (root / "licenses/README.txt").write_text("".join([_NOTICE.format(site=site.relative_to(root)), *packages]))


def _version_of(wheel: Path) -> str:
    if name := _WHEEL_NAME.fullmatch(wheel.name):
        with suppress(zipfile.BadZipFile, zlib.error, EOFError), zipfile.ZipFile(wheel) as archive:
            if archive.testzip() is None:
                return name[1]
    raise Failure(f"expected an intact wheel with a name such as raftkv-1.0-py3-none-any.whl, got {wheel}", "failed")


def _pins(wheel: Path, name: str) -> str:
    """Return a list of pins from a wheel. That of 0.12.0 has none, and gets ours."""
    with zipfile.ZipFile(wheel) as archive:
        path = zipfile.Path(archive, f"raftkv/cli/bundle/{name}")
        return (path if path.exists() else _HERE / name).read_text()


def _require_extra() -> None:
    if missing := [name for name in ("rattler", "pip") if not find_spec(name)]:
        message = f"building a bundle needs the extra 'deploy', but the module {missing[0]} is missing"
        raise Failure(message, "failed", advice="install raftkv again, as './raftkv[deploy]' for a clone in ./raftkv")


def _pip(what: str, *arguments: str | Path) -> None:
    click.echo(what, err=True)
    with progress_bar("pip"):
        done = subprocess.run(
            [sys.executable, "-P", "-m", "pip", "--quiet", "--no-input", "--disable-pip-version-check", *arguments],
            env=os.environ | {"SOURCE_DATE_EPOCH": "1000000000"},  # the time of the files in a wheel
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
        )
    if done.returncode:
        raise Failure(f"{what} has failed:\n{done.stderr.strip()}", "failed")
