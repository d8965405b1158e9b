"""The bundle of this checkout, unpacked in a folder whose name has a space."""

import json
import re
import signal
import subprocess
import tarfile
import tempfile
from pathlib import Path

from packaging.utils import canonicalize_name

from raftkv import __version__
from tests import marks
from tests.functional.bundle_test_case import GLIBC_LIBRARY, LOAD_ALL, BundleTestCase
from tests.functional.processes import ROOT
from tests.support.bundles import bundle

TIER = marks.long


class RunningTests(BundleTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.root = self.unpack(bundle())

    def test_node(self) -> None:
        """twistd runs a node with RocksDB and a worker. Neither imports the user's packages, or follows the link."""
        for site in self.root.glob("lib/python*/site-packages"):
            (own := self.folder / ".local" / site.relative_to(self.root)).mkdir(parents=True)
            (own / "own.pth").write_text(f"import pathlib; pathlib.Path({str(self.folder)!r}, 'imported').touch()")
        (link := self.folder / "link").symlink_to(self.root)
        node = self.make_node(engine="rocksdb", httpWorkers=1)
        self.start(node, link / "bin/twistd")
        self.assertIn(f"{self.root}/lib/", self.libraries_of_worker(node))
        self.assertFalse((self.folder / "imported").exists())
        self.assertTrue(Path(f"/proc/{node.process.pid}/cmdline").read_text().startswith(f"{self.root}/bin/python\0"))
        self.assertEqual(node.stop(), 0)

    def test_cluster(self) -> None:
        """``raftkv cluster`` runs through a link to the command, and so does the command that it suggests."""
        (link := self.folder / "raftkv").symlink_to(self.root / "bin/raftkv")
        for name in ("node1", "node2", "node3"):
            self.make_node(name)
        log = self.folder / "cluster.out"
        with log.open("w") as file:
            command = [*self.bare(), link, "cluster", *(node.path for node in self.nodes)]
            cluster = subprocess.Popen(command, cwd=self.folder, stdout=file, stderr=file)
        self.addCleanup(cluster.wait, 90)
        self.addCleanup(cluster.terminate)
        self.wait_until(lambda: "Ctrl-C to stop" in log.read_text() or cluster.poll() is not None, "the cluster")
        self.assertIn(f"{link} set", log.read_text())
        self.output(*self.bare(), link, "set", "-a", self.nodes[0].url, "a b", "$c")
        self.assertEqual(self.nodes[2].get("a%20b"), "$c")
        cluster.send_signal(signal.SIGTERM)
        self.assertEqual(cluster.wait(90), 0, log.read_text())

    def test_variables_of_the_caller(self) -> None:
        """A command under a lock gets them all. Those for Python reach neither a node, its worker, nor the command."""
        (self.folder / "vendor/raftkv").mkdir(parents=True)
        (self.folder / "vendor/raftkv/__init__.py").write_text("raise SystemExit('the wrong package')")
        variables = ("spring.profiles.active=prod", "root=/srv", f"PYTHONPATH={self.folder}/vendor", "PYTHONHOME=/none")
        node = self.make_node(engine="rocksdb", httpWorkers=1)
        self.start(node, *variables, self.root / "bin/twistd")
        self.libraries_of_worker(node)
        raftkv = (*self.bare(*variables), self.root / "bin/raftkv")
        given = self.output(*raftkv, "lock", "-a", node.url, "nightly", "--", "env").splitlines()
        self.assertLessEqual(set(variables), set(given))
        self.output(*raftkv, "bench", "-a", node.url, "--requests=10")

    def test_program_in_the_status(self) -> None:
        """``status`` and ``doctor`` show it once clients need a login."""
        node = self.make_node()
        self.start(node, self.root / "bin/twistd")
        self.assertNotIn("program", node.status()["machine"])
        socket = next(self.folder.rglob("control.sock")).relative_to(self.folder)
        raftkv = (*self.bare(f"RAFTKV_ADDRESSES=unix:{socket}"), self.root / "bin/raftkv")
        self.output(*raftkv, "user", "add", "alice", "--role=admin", "--no-password")
        self.output(*raftkv, "token", "add", "alice")
        self.output(*raftkv, "auth", "close", "--plaintext")
        shown = rf"{node.name}: bundle {bundle().id}, Python 3\.\d+\.\d+, OpenSSL \d\.\d"
        self.assertRegex(self.output(*raftkv, "status"), shown)
        self.assertRegex(self.output("sh", "-c", '"$@" || true', "sh", *raftkv, "doctor"), shown)

    def test_only_glibc(self) -> None:
        """Each compiled module loads, and takes nothing but glibc from the system; not even libstdc++."""
        libraries = self.output(*self.bare(), self.root / "bin/python", "-P", "-c", LOAD_ALL).splitlines()
        foreign = [each for each in libraries if not each.startswith(str(self.root))]
        self.assertEqual([each for each in foreign if not re.search(GLIBC_LIBRARY, each)], [])
        self.assertEqual(len([each for each in libraries if "libstdc++" in each or "libsqlite3" in each]), 2)

    def test_commands(self) -> None:
        """The launchers pass on the status and their own name, and the description has the true version and size."""
        raftkv = (*self.bare(), self.root / "bin/raftkv")
        used_kib = int(self.output("du", "-sk", "--apparent-size", self.root).split()[0])
        self.assertTrue(used_kib <= bundle().unpacked_kib < used_kib * 1.2, (used_kib, bundle()))
        self.assertEqual(bundle().version, __version__)
        self.assertEqual(self.output(*raftkv, "--version"), f"raftkv, version {__version__}\n")
        self.assertTrue(self.output(*raftkv, "get", "--help").startswith("Usage: raftkv get"))
        self.assertIn("raftkv", self.output(*self.bare(), self.root / "bin/twist", "--help"))
        self.assertEqual(subprocess.run([*raftkv, "nothing"], capture_output=True).returncode, 2)

    def test_places_of_openssl(self) -> None:
        """OpenSSL's configuration and CAs are at paths that only root can create, and lead to the system's CAs."""
        program = "import json, ssl; print(json.dumps(ssl.get_default_verify_paths()._asdict()))"
        paths = json.loads(self.output(*self.bare(), self.root / "bin/python", "-c", program))
        self.assertEqual(paths["openssl_capath"], "/opt/raftkv/ssl/certs")
        self.assertEqual(paths["openssl_cafile"], "/opt/raftkv/ssl/cert.pem")
        self.assertEqual((self.root / "ssl/certs").readlink(), Path("/etc/ssl/certs"))
        self.assertEqual((self.root / "ssl/cert.pem").readlink(), Path("/etc/pki/tls/cert.pem"))


class ContentTests(BundleTestCase):
    def test_content(self) -> None:
        """Each part is pinned and has its licence and source. No file has bytecode or a path of the build."""
        with tarfile.open(bundle().path) as archive:
            files = {each.name: archive.extractfile(each).read() for each in archive if each.isfile()}
        scratch = re.compile(re.escape(tempfile.gettempdir().encode()) + rb"/raftkv-(wheel-)?\w{8}/")
        self.assertEqual([name for name, data in files.items() if scratch.search(data)], [])
        self.assertEqual([name for name in files if name.endswith((".pyc", ".dist-info/WHEEL"))], [])

        private_key = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----\s+[\w+/]{40}")
        self.assertEqual([name for name, data in files.items() if private_key.search(data)], [])
        for name in (b"RocksDB", b"Snappy", b"LZ4"):
            self.assertIn(b"======== " + name, files["licenses/rocksdict-notices.txt"])

        notice = files["licenses/README.txt"].decode()
        pins = {line.split()[0] for line in (ROOT / "constraints.txt").read_text().splitlines()}
        wheels = {found.groups() for name in files if (found := re.match(r".*/(\w+)-(.*)\.dist-info/META", name))}
        self.assertLessEqual({"rocksdict", "lmdb", "raftkv"}, {name for name, _ in wheels})
        for name, version in wheels:
            self.assertIn(f"{canonicalize_name(name)}=={version}", {*pins, f"raftkv=={__version__}"})
            self.assertIn(canonicalize_name(f"\n{name} {version}\n"), canonicalize_name(notice))
            self.assertRegex("\n".join(files), rf"{name}-{version}\.dist-info/.*(?i:licen[cs]e|copying)")

        self.assertIn(b"Version 3, 29 June 2007", files["licenses/GPL-3.txt"])
        self.assertIn(b"GCC RUNTIME LIBRARY EXCEPTION", files["licenses/gcc/RUNTIME.LIBRARY.EXCEPTION"])
        self.assertEqual([name for name in files if re.match(r"(lib/lib|licenses/)readline", name)], [])
        packages = re.findall(
            r"(?m)^x86_64 .*/(?!readline)(.*)\.conda", (ROOT / "raftkv/cli/bundle/conda.txt").read_text()
        )
        for package in packages:
            own = {name: data for name, data in files.items() if name.startswith(f"licenses/{package}/")}
            recipes = b"".join(data for name, data in own.items() if name.endswith(("meta.yaml", "recipe.yaml")))
            self.assertRegex(recipes, rb"url:\s+(- )?https?://", package)
            if not package.startswith(("libgcc-", "libstdcxx-", "libsqlite-")):  # the notice names theirs
                self.assertIn(f"licenses/{package}/licenses/", " ".join(own))
