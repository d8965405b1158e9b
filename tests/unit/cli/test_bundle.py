"""A bundle's file, and builds that are refused. ``tests/functional/test_bundle.py`` runs a real bundle."""

import asyncio
import gzip
import hashlib
import io
import json
import os
import re
import tarfile
import threading
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.bundle import ARCHITECTURES, Bundle, build_bundle, building, read_bundle
from raftkv.cli.bundle.bundle_file import pack
from raftkv.cli.failures import Failure
from tests import marks
from tests.functional.processes import ROOT, require_package


class BundleTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()

    def wheel(self, pins: str = "") -> Path:
        """Return a wheel that has only a ``conda.txt``."""
        path = self.folder / "raftkv-1.0-py3-none-any.whl"
        with zipfile.ZipFile(path, "w") as archive:
            archive.writestr("raftkv/cli/bundle/conda.txt", pins)
        return path

    def refused(self, *arguments: object) -> Result:
        """Run ``raftkv bundle``, which must fail without a traceback, and write nothing."""
        result = CliRunner().invoke(main, ["bundle", "--output", str(self.folder / "out"), *map(str, arguments)])
        self.assertIsInstance(result.exception, SystemExit)
        self.assertFalse((self.folder / "out").exists())
        return result


class FileTests(BundleTestCase):
    def tree(self, name: str = "root") -> Path:
        root = self.folder / name
        (root / "bin").mkdir(parents=True)
        (root / "bin/program").write_text("program")
        (root / "data").write_text("data")
        (root / "link").symlink_to("data")
        return root

    def pack(self, root: Path) -> Bundle:
        return pack(root, "1.0", "aarch64", self.folder / f"{root.name}-packed")

    def test_layout(self) -> None:
        """The description comes first, all belongs to root, and only programs can be run."""
        packed = self.pack(self.tree())
        with tarfile.open(packed.path) as archive:
            members = [(each.name, each.mode, each.uid, each.linkname) for each in archive]
            text = archive.extractfile("bundle.txt").read().decode()
        self.assertEqual(
            members,
            [
                *(("bundle.txt", 0o644, 0, ""), ("SHA256SUMS", 0o644, 0, "")),
                *(("bin", 0o755, 0, ""), ("bin/program", 0o755, 0, "")),
                *(("data", 0o644, 0, ""), ("link", 0o755, 0, "data")),
            ],
        )
        fields = "version=1.0\narchitecture=aarch64\nglibc=2.28\nunpacked_kib=20\nhashes=SHA256SUMS\n"
        self.assertEqual(text, f"id={packed.id}\n{fields}")
        self.assertEqual(os.listdir(packed.path.parent), [f"raftkv-1.0-aarch64-{packed.id}.tar.gz"])

    def test_same_content(self) -> None:
        """The folder, and the times and modes of its files, do not change a byte."""
        first, second = self.tree("first"), self.tree("second")
        os.utime(second / "data", (1, 1))
        (second / "data").chmod(0o700)
        self.assertEqual(self.pack(first).path.read_bytes(), self.pack(second).path.read_bytes())

    def test_other_content(self) -> None:
        """Another byte, name or link gives another id, and another time, which invalidates Python's bytecode."""
        roots = [self.tree(name) for name in ("same", "byte", "name", "link")]
        (roots[1] / "data").write_text("date")
        (roots[2] / "data").rename(roots[2] / "date")
        (roots[3] / "link").unlink()
        (roots[3] / "link").symlink_to("bin")
        bundles = [self.pack(each) for each in roots]
        self.assertEqual(len({each.id for each in bundles}), 4)
        times = set()
        for each in bundles:
            with tarfile.open(each.path) as archive:
                times.add(archive.getmember("bin/program").mtime)
        self.assertEqual(len(times), 4)

    def test_no_bundle(self) -> None:
        """Other files are refused, and so is a description that could be harmful in a path or a command."""
        data = self.pack(self.tree()).path.read_bytes()
        plain = gzip.decompress(data)
        changed = (plain.replace(b"version=1.0", b"version=../"), plain.replace(b"bundle.txt", b"bundle.ini"), b"text")
        for content in (b"", b"text", data[:30], data[:10] + b"\xff" * 99, plain, *map(gzip.compress, changed)):
            (self.folder / "file").write_bytes(content)
            error = self.assertRaises(Failure, read_bundle, self.folder / "file")
            self.assertIn(f"{self.folder}/file is damaged or no bundle", error.message)


class RefusalTests(BundleTestCase):
    def test_without_the_extra(self) -> None:
        """A build names the extra that is missing."""
        (self.folder / "raftkv").mkdir()
        (self.folder / "raftkv/__init__.py").touch()
        self.patch(building, "find_spec", lambda name: name != "rattler")
        for source in (self.wheel(), self.folder):
            self.assertIn("'./raftkv[deploy]'", self.refused(source).stderr)

    def test_other_folder(self) -> None:
        """A folder that is no clone is refused before pip runs its code."""
        self.assertIn("expected a clone of raftkv", self.refused(self.folder).stderr)

    def test_no_wheel(self) -> None:
        """Another project's wheel, and a wheel that is cut or damaged, are refused."""
        wheel = self.wheel("some pins")
        data = wheel.read_bytes()
        self.assertIn("expected an intact wheel", self.refused(wheel.rename(wheel.with_name("a-1-b.whl"))).stderr)
        for content in (data[:-30], data.replace(b"some pins", b"same pins")):
            wheel.write_bytes(content)
            self.assertIn("expected an intact wheel", self.refused(wheel).stderr)

    def test_other_architecture(self) -> None:
        """The error lists the architectures that have bundles."""
        error = self.assertRaises(Failure, build_bundle, self.wheel(), "riscv64", self.folder)
        self.assertEqual(error.message, "there is no bundle for riscv64; expected x86_64 or aarch64")

    def test_pins(self) -> None:
        """Both architectures have the same packages, each with version, build and hash, and without an address."""
        _, *lines = (ROOT / "raftkv/cli/bundle/conda.txt").read_text().splitlines()
        names: dict[str, set[str]] = {each: set() for each in ARCHITECTURES}
        for line in lines:
            pin = re.fullmatch(r"(\w+) [\w-]+/([\w-]+)-[\w.]+-\w+\.(conda|tar\.bz2) [0-9a-f]{64}", line)
            self.assertTrue(pin, line)
            names[pin[1]].add(pin[2])
        self.assertEqual(names["x86_64"], names["aarch64"])
        self.assertLessEqual({"python", "openssl", "libstdcxx", "libgcc"}, names["x86_64"])


@marks.long
class MirrorTests(BundleTestCase):
    """A mirror with one package, which is not Python."""

    FILE = "linux-64/sample-1.0-0.tar.bz2"

    def setUp(self) -> None:
        require_package("rattler")
        super().setUp()
        with tarfile.open(fileobj=(package := io.BytesIO()), mode="w:bz2") as archive:
            index = json.dumps({"name": "sample", "version": "1.0", "build": "0", "build_number": 0}).encode()
            member = tarfile.TarInfo("info/index.json")
            member.size = len(index)
            archive.addfile(member, io.BytesIO(index))
        self.sha256 = hashlib.sha256(package.getvalue()).hexdigest()
        self.requests = requests = []
        ended = threading.Event()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                requests.append((self.path, self.headers["Authorization"]))
                if "/silent/" in self.path:
                    ended.wait(600)
                    return
                self.send_response(200 if "/present/" in self.path else 404)
                self.send_header("Content-Length", str(len(package.getvalue())))
                self.end_headers()
                self.wfile.write(package.getvalue())

            def log_message(self, *arguments: object) -> None:
                pass

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        self.addCleanup(ended.set)
        self.address = f"127.0.0.1:{server.server_port}"
        self.source = self.wheel(f"x86_64 {self.FILE} {'0' * 64}\n")
        others = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        self.enterContext(mock.patch.dict(os.environ, others, clear=True))

    def test_wrong_hash(self) -> None:
        """The wheel's pins are fetched from the mirror, and a package with another hash is refused."""
        error = self.refused(self.source, "--conda-mirror", f"http://{self.address}/present").stderr
        self.assertEqual(set(self.requests), {(f"/present/{self.FILE}", None)})
        self.assertIn("sample-1.0-0.tar.bz2", error)
        self.assertIn(self.sha256, error)

    def test_credentials(self) -> None:
        """The mirror gets the password and the token of its address, and the error shows neither."""
        os.environ["RAFTKV_CONDA_MIRROR"] = f"http://me:secret1@{self.address}/t/secret2/absent"
        error = self.refused(self.source).stderr
        self.assertEqual(set(self.requests), {(f"/t/secret2/absent/{self.FILE}", "Basic bWU6c2VjcmV0MQ==")})
        self.assertIn("404", error)
        self.assertNotIn("secret", error)

    def test_netrc(self) -> None:
        """The mirror gets its login from that file, and the advice is about the mirror that is named."""
        (self.folder / "netrc").write_text("machine 127.0.0.1 login me password secret1\n")
        os.environ["NETRC"] = str(self.folder / "netrc")
        error = self.refused(self.source, "--conda-mirror", f"http://{self.address}/absent").stderr
        self.assertEqual(set(self.requests), {(f"/absent/{self.FILE}", "Basic bWU6c2VjcmV0MQ==")})
        self.assertIn("check the mirror's address", error)

    def test_silent_mirror(self) -> None:
        """The build ends."""
        self.enterContext(mock.patch("raftkv.cli.bundle.python_runtime._SILENCE_SECONDS", 0.2))
        error = self.refused(self.source, "--conda-mirror", f"http://{self.address}/silent").stderr
        self.assertIn("no data has arrived", error)

    def test_slow_download(self) -> None:
        """It may take longer than the limit for silence."""
        from raftkv.cli.bundle import python_runtime

        self.patch(python_runtime, "_SILENCE_SECONDS", 0)

        async def download() -> None:
            for size in range(30):
                (self.folder / "package").write_bytes(bytes(size))
                await asyncio.sleep(0)

        asyncio.run(python_runtime._while_growing(download(), self.folder))
        self.assertEqual((self.folder / "package").stat().st_size, 29)

    def test_proxy(self) -> None:
        """Downloads go through the proxy of the environment."""
        os.environ["http_proxy"] = f"http://{self.address}"
        self.refused(self.source, "--conda-mirror", f"http://{self.address}/absent")
        self.assertEqual(set(self.requests), {(f"http://{self.address}/absent/{self.FILE}", None)})
