"""Bundles as operators build them, and on systems that differ from this one."""

import json
import os
import re
import shutil
import sys
import zipfile
from pathlib import Path
from unittest import SkipTest

from raftkv.cli.bundle import build_bundle
from tests.acceptance.interpreters import VERSIONS, pythons
from tests.functional.bundle_test_case import GLIBC_LIBRARY, LOAD_ALL, BundleTestCase
from tests.functional.processes import PATIENCE_SECONDS, ROOT
from tests.support.bundles import bundle, copy_source, wheel

WITHOUT_PINS = "2439b61"  # 0.12.0
TWISTD = ("-P", "-c", "from twisted.scripts.twistd import run; run()")
EMULATED_SECONDS = 10 * PATIENCE_SECONDS  # Python is that much slower under qemu


def old_glibc(platform: str) -> Path:
    """Return a folder whose ``lib64`` has only glibc 2.28."""
    for found in ROOT.glob(f".components/glibc-2.28-{platform}/*/sysroot"):
        return found.resolve()
    raise SkipTest("glibc 2.28 is not installed; run make acceptance")


class BuildTests(BundleTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.work = self.folder / "data"  # deleted after the test
        self.clone = copy_source(self.work / "my clones/raftkv")

    def assert_builds_the_same(self, raftkv: Path) -> None:
        """Check that a command builds the known bundle, with other folders and another umask, and leaves nothing."""
        (scratch := self.work / "other tmp").mkdir()
        wrapper = ("env", "-u", "PYTHONPATH", f"TMPDIR={scratch}", "sh", "-c", 'umask 077; exec "$@"', "sh")
        command = (raftkv, "bundle", self.clone, "--output", self.work, "--json")
        built = json.loads(self.output(*wrapper, *command, limit_seconds=600))
        self.assertEqual(built["id"], bundle().id)
        self.assertEqual(Path(built["path"]).stat().st_mode & 0o777, 0o644)
        self.assertEqual(os.listdir(scratch), [])

    def test_pipx(self) -> None:
        """After the manual's installation with pipx, a clone gives the same id as in another folder."""
        places = [f"PIPX_{name}={self.work / name}" for name in ("HOME", "BIN_DIR", "MAN_DIR")]
        command = (sys.executable, "-m", "pipx", "install", "--python", sys.executable, "./raftkv[deploy]")
        self.output("env", "-u", "PYTHONPATH", "-C", self.clone.parent, *places, *command, limit_seconds=600)
        self.assert_builds_the_same(self.work / "BIN_DIR/raftkv")

    def test_newest_python(self) -> None:
        """The newest Python builds the same bundle, in an environment that began without pip."""
        if not (python := pythons().get(VERSIONS[-1])):
            raise SkipTest("the newest Python is not installed")
        self.output(python, "-E", "-m", "venv", "--without-pip", environment := self.work / "venv")
        pip = (sys.executable, "-m", "pip", "--python", environment / "bin/python")
        self.output("env", "-u", "PYTHONPATH", *pip, "install", f"{self.clone}[deploy]", limit_seconds=800)
        self.assert_builds_the_same(environment / "bin/raftkv")

    def test_constraints_of_the_wheel(self) -> None:
        """A dependency has the version that the wheel pins, and not the builder's."""
        changed = self.work / wheel().name
        with zipfile.ZipFile(wheel()) as source, zipfile.ZipFile(changed, "w") as archive:
            for name in source.namelist():
                data = source.read(name)
                archive.writestr(name, re.sub(rb"\nidna==.*", b"\nidna==3.10", data) if ".txt" in name else data)
        root = self.unpack(build_bundle(changed, "x86_64", self.work))
        self.assertIn("\nidna 3.10\n", (root / "licenses/README.txt").read_text())

    def test_wheel_without_pins(self) -> None:
        """The wheel of 0.12.0 gets our pins, and its bundle runs a node."""
        root = self.unpack(bundle(WITHOUT_PINS))
        self.assertEqual(self.output(*self.bare(), root / "bin/raftkv", "--version"), "raftkv, version 0.12.0\n")
        pinned = re.search(r"\ntwisted==(.*)", (ROOT / "constraints.txt").read_text())[1]
        self.assertIn(f"\ntwisted {pinned}\n", (root / "licenses/README.txt").read_text().lower())
        self.start(self.make_node(engine="lmdb"), root / "bin/twistd")

    def test_upgrade(self) -> None:
        """The tool of ``make upgrade`` finds the same packages for both architectures as are pinned."""
        self.output("env", "-C", ROOT, sys.executable, "-m", "tests.tools.bundle_pins", self.work / "conda.txt")
        found, pinned = (
            re.findall(r"(?m)^(\w+) .*/(.*)-.*-", (folder / "conda.txt").read_text())
            for folder in (self.work, ROOT / "raftkv/cli/bundle")
        )
        self.assertEqual(found, pinned, "run make upgrade")


class OtherSystemTests(BundleTestCase):
    def isolated(self, *lines: str) -> tuple[str, ...]:
        """Return a wrapper that runs a script with mounts of its own. ``$0`` is the test's folder."""
        if os.geteuid():
            raise SkipTest("mounts need root")
        return (shutil.which("unshare"), "--mount", "sh", "-ec", "\n".join(lines), str(self.folder))

    def test_arm64(self) -> None:
        """Under emulation, with glibc 2.28, each compiled module loads, both engines write, and a node serves."""
        if not (qemu := shutil.which("qemu-aarch64")):
            raise SkipTest("qemu-user is not installed; run make acceptance")
        root = self.unpack(bundle(architecture="aarch64"))
        python = (qemu, "-L", old_glibc("linux-aarch64"), root / "bin/python")
        libraries = self.output(*self.bare(), *python, "-c", LOAD_ALL, limit_seconds=EMULATED_SECONDS).splitlines()
        self.assertEqual(
            [each for each in libraries if str(root) not in each and not re.search(GLIBC_LIBRARY, each)], []
        )
        program = (
            "import lmdb, platform, rocksdict; rocks = rocksdict.Rdict('rocks'); rocks['a'] = 1\n"
            "with lmdb.open('lmdb').begin(write=True) as writes:\n"
            "    print(platform.machine(), rocks['a'], writes.put(b'a', b''))"
        )
        said = self.output(*self.bare(), *python, "-c", program, limit_seconds=EMULATED_SECONDS)
        self.assertEqual(said, "aarch64 1 True\n")
        self.start(self.make_node(), *python, *TWISTD, limit_seconds=EMULATED_SECONDS)

    def test_oldest_glibc(self) -> None:
        """A node with RocksDB and a worker runs in a root that has nothing but glibc 2.28."""
        python = self.unpack(bundle()) / "bin/python"
        wrapper = self.isolated(
            'mkdir -p root; mount -t tmpfs none root; mkdir -p root/lib64 root/dev root/proc root/tmp "root$0"',
            f"mount --bind '{old_glibc('linux-64')}/lib64' root/lib64",
            'mount --rbind /dev root/dev; mount --rbind /proc root/proc; mount --bind "$0" "root$0"',
            'exec unshare --root=root --wd="$0" "$@"',
        )
        self.assertIn("/libc-2.28.so\n", self.output(*self.bare(), *wrapper, python, "-P", "-c", LOAD_ALL))
        node = self.make_node(engine="rocksdb", httpWorkers=1)
        self.start(node, *wrapper, python, *TWISTD)
        self.assertIn("/libc-2.28.so\n", self.libraries_of_worker(node))
        self.assertEqual(node.stop(), 0)

    def test_system_cas(self) -> None:
        """The command trusts the CAs of Debian's place and of Red Hat's, in ``/opt/raftkv`` and elsewhere."""
        root = self.unpack(bundle())
        node = self.make_node(tls=True)
        node.start()
        self.wait_ready(node)
        debian = "mkdir -p /etc/ssl/certs; cp certs/ca.crt /etc/ssl/certs; openssl rehash /etc/ssl/certs"
        red_hat = "mkdir -p /etc/pki/tls; cp certs/ca.crt /etc/pki/tls/cert.pem"
        for trust in (debian, red_hat, ""):
            for place in (f"ln -s '{root}' /opt/raftkv", ""):
                mounts = "mount -t tmpfs none /etc; mount -t tmpfs none /opt"
                wrapper = self.isolated(mounts, trust, place, '"$@" 2>&1 || true')
                said = self.output(*self.bare(), *wrapper, root / "bin/raftkv", "set", "-a", node.url, "a", "b")
                self.assertIn("revision" if trust else "certificate", said, (trust, place))
