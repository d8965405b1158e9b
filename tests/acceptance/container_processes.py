"""Runs the content of the container image as plain processes, without a container engine.

Each process has the image's user, variables and command, its own network namespace, and its own ``/etc/hosts``. Folders
stand in for the image's paths, and this machine for the base image.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from unittest import SkipTest

from tests.functional.canaries import PASSWORD
from tests.functional.processes import ROOT, FunctionalTestCase

HOST = "host"  #: the namespace with the bridge; it has no route to this machine's network
DOCKERFILE = (ROOT / "deploy" / "container" / "Dockerfile").read_text().replace("\\\n", "")
SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def instructions(name: str) -> list[str]:
    """Return the arguments of the container file's instructions of one kind."""
    return re.findall(rf"^{name} (.*)", DOCKERFILE, re.MULTILINE)


_USER, _GROUP = instructions("USER")[0].split(":")
IDENTITY = ("setpriv", f"--reuid={_USER}", f"--regid={_GROUP}", "--clear-groups", "--no-new-privs")
VARIABLES = [line.replace("$PATH", SYSTEM_PATH) for line in instructions("ENV")]
HEALTH_CHECK = json.loads(instructions("HEALTHCHECK")[0].partition("CMD")[2])


class ContainerTestCase(FunctionalTestCase):
    """A test with an image and a network.

    :ivar addresses: the current IP address of each container.
    :ivar stale_names: pairs of containers. The ``/etc/hosts`` of the first has the previous address of the second, as a
        cache of DNS on its machine would.
    :cvar domain: follows the names of containers in ``/etc/hosts``.
    """

    timeout = 1200
    domain = ""

    def setUp(self) -> None:
        if os.geteuid() != 0 or shutil.which("ip") is None:
            raise SkipTest("only root can make network namespaces, with iproute2")
        super().setUp()
        self.root = Path(tempfile.mkdtemp(prefix="raftkv"))  # short enough for sockets, and open to the image's user
        self.addCleanup(shutil.rmtree, self.root)
        self.root.chmod(0o755)
        self.addresses: dict[str, str] = {}
        self._previous_addresses: dict[str, str] = {}
        self.stale_names: set[tuple[str, str]] = set()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._numbers = iter(range(2, 255))
        self.build()
        self._add_namespace(HOST)
        self._ip(HOST, "link add hub up type bridge", "address add 198.18.0.1/24 dev hub")

    def build(self) -> None:
        """Run the first stage of the container file."""
        context = (ROOT / ".dockerignore").read_text().splitlines()
        for *sources, target in (line.split() for line in instructions("COPY") if "--from" not in line):
            for source in sources:
                self.assertIn(f"!{source}", context)
                self.copy("image", ROOT / source, target + source * target.endswith("/"))
        command = self.moved("image", instructions("RUN")[0])
        python = Path(sys.base_prefix).resolve()  # the image's user cannot follow a link in a private home folder
        variables = {**os.environ, "PATH": f"{python}/bin:{SYSTEM_PATH}", "PYTHONPATH": ""}
        done = subprocess.run(["sh", "-c", command], env=variables, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def _add_namespace(self, name: str) -> None:
        subprocess.run(["ip", "netns", "add", self.root.name + name], check=True)
        self.addCleanup(subprocess.run, ["ip", "netns", "delete", self.root.name + name], check=True)
        self._ip(name, "link set lo up")

    def _ip(self, name: str, *commands: str) -> None:
        for command in commands:
            subprocess.run(["ip", "-n", self.root.name + name, *command.split()], check=True)

    def moved(self, name: str, text: str) -> str:
        """Return a text with the paths of a container replaced by their folders."""
        text = re.sub(r"/(opt|usr/src)/raftkv", rf"{self.root}/image\g<0>", text)
        return re.sub(r"/(etc|var/lib)/raftkv", rf"{self.root}/{name}\g<0>", text)

    def copy(self, name: str, source: Path, target: str) -> None:
        """Put a file or folder into a container, with its owner and mode."""
        path = Path(self.moved(name, target))
        path.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run(["cp", "-aT", source, path], check=True)
        if path.suffix == ".yaml" and name != "image":
            path.write_text(self.moved(name, source.read_text()))

    def hosts_file(self, name: str) -> Path:
        """Bring the ``/etc/hosts`` of a container up to date, and return its path."""
        stale = {other: self._previous_addresses[other] for each, other in self.stale_names if each == name}
        lines = (f"{address} {other}{self.domain}\n" for other, address in (self.addresses | stale).items())
        path, text = self.root / f"hosts-{name}", "127.0.0.1 localhost\n" + "".join(lines)
        if not path.exists() or path.read_text() != text:
            path.write_text(text)
        return path

    def publish_names(self) -> None:
        """Bring the ``/etc/hosts`` of all containers up to date."""
        for name in self.addresses:
            self.hosts_file(name)

    def inside(self, name: str, *command: str) -> list[str]:
        """Return the command line that runs a command in a container. ``HOST`` knows no names of containers."""
        hosts = ("sh", "-c", f'mount --bind {self.hosts_file(name)} /etc/hosts && cd / && exec "$@"', "sh")
        words = [self.moved(name, word) for word in ("env", "-i", *VARIABLES, *command)]
        return ["ip", "netns", "exec", self.root.name + name, *(() if name == HOST else hosts + IDENTITY), *words]

    def start(self, name: str, variables: Mapping[str, str], command: Sequence[str] = ()) -> None:
        """Start or replace a container, with a new address; by default with the command of the image."""
        if name in self.processes:
            self.stop(name)
            self._previous_addresses[name] = self.addresses[name]
        else:
            self._add_namespace(name)
            self._ip(HOST, f"link add {name} up master hub type veth peer name eth0 netns {self.root.name}{name}")
        address = self.addresses[name] = f"198.18.0.{next(self._numbers)}"
        self._ip(name, "address flush dev eth0", f"address add {address}/24 dev eth0", "link set eth0 up")
        self.publish_names()
        self.create_volume(name)
        command = command or [word for kind in ("ENTRYPOINT", "CMD") for word in json.loads(instructions(kind)[0])]
        with (self.folder / f"{name}.out").open("ab") as output:
            line = self.inside(name, *map("=".join, variables.items()), *command)
            process = self.processes[name] = subprocess.Popen(line, stdout=output, stderr=output)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

    def create_volume(self, name: str) -> None:
        """Create the folder for a container's data, unless it exists."""
        (volume,) = (line for line in instructions("RUN") if line.startswith("install -d"))
        subprocess.run(self.moved(name, volume).split(), check=True)

    def stop(self, name: str) -> None:
        """Stop a container if it runs."""
        if self.processes[name].returncode is None:
            self.processes[name].terminate()
            self.assertEqual(self.processes[name].wait(75), 0, self.logs())

    def execute(self, name: str, *command: str, data: str = "") -> str:
        """Run a command in a container, and return its output; it must succeed."""
        line = self.inside(name, *command)
        done = subprocess.run(line, input=data, cwd=self.folder, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, f"{command}\n{done.stdout}{done.stderr}{self.logs()}")
        return done.stdout

    def attempt(self, name: str, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in a container, and return its result."""
        return subprocess.run(self.inside(name, *command), capture_output=True, text=True, check=False)

    def probe(self, name: str, *command: str) -> None:
        """Wait until a command succeeds in a container."""
        paced = ("sh", "-c", 'sleep 0.5; exec "$@"', "sh", *command)
        self.wait_until(lambda: not self.attempt(name, *paced).returncode, str(command), 90)

    def wait_healthy(self) -> None:
        """Wait until all containers pass the health check of the image."""
        for name in self.processes:
            self.probe(name, *HEALTH_CHECK)

    def assert_closed(self, host: str, container: str, user: str) -> None:
        """Check that a container has a certificate for a name, and serves the key ``k`` only after a login."""
        curl = ("curl", "-sS", "--cacert", "certs/ca.crt", "--connect-to", f"::{self.addresses[container]}:")
        url = f"https://{host}:8080/get?key=k"
        self.assertIn("unauthenticated", self.execute(HOST, *curl, url))
        self.assertIn('"value":"v"', self.execute(HOST, *curl, "-u", f"{user}:{PASSWORD}", url))

    def logs(self, lines: int = 10) -> str:
        files = sorted(self.folder.glob("*.out"))
        return "\n".join(line for path in files for line in (path.name, *path.read_text().splitlines()[-lines:]))
