"""Runs nodes as child processes, and ends them after each test."""

import contextlib
import fnmatch
import http.client
import itertools
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yaml
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SkipTest, TestCase

from raftkv.config import SETTINGS
from raftkv.persistence.disk_reserve import RESERVE_FILE
from raftkv.transport.certificate_authority import CertificateFolder
from tests.functional.canaries import secrets_in_file
from tests.functional.forked_nodes import ForkedTwistd, can_fork

ROOT = Path(__file__).resolve().parent.parent.parent
TWISTD = [sys.executable, "-c", "import sys; from twisted.scripts.twistd import run; sys.argv[0] = 'twistd'; run()"]
RAFTKV = [sys.executable, "-m", "raftkv.cli"]
#: Settings for a test that needs one leader throughout: a stall of a busy machine starts no election. The first
#: election takes that much longer.
STEADY: Mapping[str, Any] = {"electionTimeout": 2.0, "heartbeatInterval": 0.1}
#: How long a test waits for something that must happen. On a crowded machine, a node takes half a minute to start.
PATIENCE_SECONDS = 90

_TOP_LEVEL = {setting.key.partition(".")[0] for setting in SETTINGS}

# Below the range that outgoing connections draw theirs from, so that no dialling node can take a chosen port first.
# Those from 21000 to 21999 are for tests that need certain ports.
_PORTS = range(22_000, 32_000)
_PORTS_AT_ONCE = 400  # of one process that runs tests


def etcd_program(name: str, version: str | None = None) -> str:
    """Return the path of ``etcd``, ``etcdctl`` or ``etcdutl``, or skip the test.

    :param version: ``"3.5"``, which ``make components`` unpacks; ``None`` for the one that the machine has installed.
    """
    program = shutil.which(ROOT / ".components" / f"etcd-{version}" / name if version else name)
    if program is None:
        raise SkipTest(f"{name}{f' {version}' if version else ''} is not installed; run make components")
    return str(program)


def require_package(name: str) -> None:
    """Skip the test if a package is missing that ``make test`` does not install."""
    if find_spec(name) is None:
        raise SkipTest(f"{name} is not installed; run make long")


def require_engine(name: str) -> None:
    """Skip the test if the package of a storage engine could not be installed."""
    if name in ("lmdb", "rocksdb"):
        require_package("rocksdict" if name == "rocksdb" else name)


def _claim_ports() -> Iterator[int]:
    """Yield free ports that no other test process uses.

    This process listens on the first port of a block, which reserves the others.
    """
    for first in random.SystemRandom().sample(_PORTS[::_PORTS_AT_ONCE], len(_PORTS) // _PORTS_AT_ONCE):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", first)):
            yield from itertools.cycle(range(first + 1, first + _PORTS_AT_ONCE))
    raise AssertionError(f"every block of {_PORTS} is claimed by another process; do so many run tests at once?")


_ports = _claim_ports()


def free_port() -> int:
    """Return a free loopback port."""
    while True:
        port = next(_ports)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def environment(extra: Mapping[str, str] | None = None, first_path: str | None = None) -> dict[str, str]:
    """Return the environment for a child process that imports the same modules as this one."""
    path = [first_path] if first_path else []
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    return {**inherited, "PYTHONPATH": os.pathsep.join([*path, str(ROOT)]), "PYTHONUNBUFFERED": "1", **(extra or {})}


def files_in(folder: Path, pattern: str = "*") -> list[Path]:
    """Return the files below a folder. Unlike ``rglob``, it does not fail if a process removes a folder meanwhile."""
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in fnmatch.filter(names, pattern)]


def sleep(seconds: float) -> Deferred[None]:
    """Run the reactor for a while."""
    from twisted.internet import reactor

    return deferLater(reactor, seconds)  # type: ignore[arg-type]


@dataclass(frozen=True)
class Response:
    """An HTTP response.

    :ivar json: the parsed body; ``None`` if it is not JSON.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        """The body as JSON."""
        try:
            return json.loads(self.body)
        except ValueError:
            return None


def _exchange(
    connection: http.client.HTTPConnection, method: str, path: str, body: Any, headers: Mapping[str, str]
) -> Response:
    with contextlib.closing(connection):
        connection.request(method, path, json.dumps(body).encode() if isinstance(body, dict) else body, headers)
        answer = connection.getresponse()
        return Response(answer.status, {k.lower(): v for k, v in answer.getheaders()}, answer.read())


class Node:
    """One node: its files, its ports, and its process if it runs.

    :ivar name: its node id.
    :ivar path: of its configuration.
    :ivar tls: the context of its requests; ``None`` for plain HTTP.
    :ivar headers: of all its requests, such as credentials.
    :ivar wrapper: a command that starts the process given by its last arguments.
    :ivar parent: the number of the process from which it may be forked; ``None`` if it needs a new interpreter.
    """

    def __init__(self, folder: Path, name: str, settings: Mapping[str, Any], http_port: int) -> None:
        self.name = name
        self.folder = folder
        self.http_port = http_port
        self.path = folder / f"{name}.yaml"
        self.data_dir = folder / "data" / name
        self.output = folder / f"{name}.out"
        self.settings = settings
        self.path.write_text(yaml.safe_dump(dict(settings)))
        self.process: subprocess.Popen[bytes] | ForkedTwistd | None = None
        self.parent: int | None = None
        self.tls: ssl.SSLContext | None = None
        self.headers: dict[str, str] = {}
        self.wrapper: tuple[str, ...] = ()
        self.options: tuple[str, ...] = ("-n",)  # of twistd
        self.command: tuple[str, ...] = ()  # in place of twistd with the options

    @property
    def url(self) -> str:
        """URL of its HTTP server."""
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.http_port}"

    @property
    def rpc_port(self) -> int:
        """Port of its RPC server."""
        return int(self.settings["rpcAddr"].rpartition(":")[2])

    @property
    def raft_port(self) -> int:
        """Port of its Raft traffic."""
        return int(self.settings["raft"]["bindAddr"].rpartition(":")[2])

    def configure(self, **settings: Any) -> None:
        """Replace top-level keys of the configuration file; ``None`` removes one."""
        self.settings = {key: value for key, value in {**self.settings, **settings}.items() if value is not None}
        self.path.write_text(yaml.safe_dump(self.settings))

    def start(self, *, first_path: str | None = None) -> None:
        """Start the process in the foreground."""
        require_engine(self.settings.get("raft", {}).get("engine", ""))
        arguments = (*self.options, "raftkv", "--config", self.path.name)
        is_plain = not (self.wrapper or self.command or first_path) and self.options == ("-n",)
        limits_memory = "maxMemoryBytes" in repr(self.settings)  # a fork has another resident size
        if self.parent is not None and is_plain and not limits_memory and can_fork():
            self.process = ForkedTwistd(
                arguments, parent=self.parent, folder=self.folder, output=self.output, variables=environment()
            )
            return
        self.process = subprocess.Popen(
            [*self.wrapper, *(self.command or (*TWISTD, *arguments))],
            cwd=self.folder,
            env=environment(first_path=first_path),
            stdin=subprocess.DEVNULL,
            stdout=self.output.open("ab"),
            stderr=subprocess.STDOUT,
            # A shell that runs the tests in the background has them, and whatever they start, ignore SIGINT.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    def signal(self, number: int) -> None:
        """Send a signal if the process runs."""
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(number)

    def kill(self) -> None:
        """Kill the process (SIGKILL), and wait for its end."""
        self.signal(signal.SIGKILL)
        self.wait()

    def stop(self) -> int:
        """Stop the process (SIGTERM), and return its exit status."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def wait(self, limit_seconds: float = PATIENCE_SECONDS) -> int:
        """Wait for the end of the process, and return its exit status."""
        if self.process is None:
            raise AssertionError(f"{self.name} was never started")
        return self.process.wait(limit_seconds)

    @property
    def is_running(self) -> bool:
        """Whether the process exists."""
        return self.process is not None and self.process.poll() is None

    def log(self) -> str:
        """Return all output of the process."""
        return self.output.read_text(errors="replace") if self.output.exists() else ""

    def request(
        self, method: str, path: str, body: Any = None, *, headers: Mapping[str, str] | None = None, limit: float = 8
    ) -> Response:
        """Make an HTTP request.

        :raises OSError: if there is no response in time.
        """
        connection = http.client.HTTPConnection("127.0.0.1", self.http_port, timeout=limit)
        if self.tls is not None:
            connection = http.client.HTTPSConnection("127.0.0.1", self.http_port, timeout=limit, context=self.tls)
        return _exchange(connection, method, path, body, {**self.headers, **(headers or {})})

    def control(self, method: str, path: str, body: Any = None) -> Response:
        """Make an HTTP request through the control socket."""
        connection = http.client.HTTPConnection("localhost")
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.settimeout(20)
            with contextlib.chdir(self.data_dir):  # the whole path is too long for a socket
                connection.sock.connect("control.sock")
            return _exchange(connection, method, path, body, {})

    def set(self, key: str, value: str) -> Response:
        """Set a key through this node."""
        return self.request("POST", "/set", {"key": key, "value": value})

    def get(self, key: str, consistency: str = "linearizable") -> Any:
        """Return the value of a key as this node returns it; ``None`` if the key does not exist."""
        answer = self.request("GET", f"/get?key={key}&consistency={consistency}")
        if answer.status not in (200, 404):
            raise AssertionError(f"{self.name} answers {answer.status} {answer.body!r}")
        return answer.json.get("value")

    def status(self, limit: float = 8) -> Any:
        """Return ``/v1/status``; ``None`` without a response."""
        try:
            return self.request("GET", "/v1/status", limit=limit).json
        except OSError, http.client.HTTPException:
            return None


class FunctionalTestCase(TestCase):
    """A test with processes. Each test has its own folder, and its processes are killed at the end.

    Logs and configurations are kept. Data directories are deleted, since one test can use half a gigabyte, unless
    ``RAFTKV_KEEP_DATA`` is set.
    """

    timeout = 300
    forks_nodes = True  #: false if the start or the memory of a node is the subject
    etcd_version: str | None = None  #: of the etcd and etcdctl that the test starts, see :func:`etcd_program`

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).resolve()
        self.folder.mkdir(parents=True)
        self.nodes: list[Node] = []
        self.certs = CertificateFolder(self.folder / "certs", now=datetime.now(UTC))
        self.addCleanup(self._kill_all)

    def make_node(
        self, name: str = "n1", *, peers: Mapping[str, str] | None = None, tls: bool = False, **more: Any
    ) -> Node:
        """Return a node with its own ports, which is not started.

        :param peers: ``raft.peers``; none for a single node.
        :param tls: whether it requires TLS, with a certificate from ``certs``.
        :param more: settings of the ``raft`` section, or whole top-level keys.
        """
        raft_port = peers[name] if peers else f"127.0.0.1:{free_port()}"
        http_port = free_port()
        raft: dict[str, Any] = {
            "nodeID": name,
            "bindAddr": raft_port,
            "dataDir": f"data/{name}",
            "logLevel": "debug",
            "electionTimeout": 0.5,
            "heartbeatInterval": 0.05,
        }
        settings: dict[str, Any] = {
            "rpcAddr": f"127.0.0.1:{free_port()}",
            "httpAddr": f"127.0.0.1:{http_port}",
            "raft": raft,
        }
        if peers:
            raft["peers"] = dict(peers)
        for key, value in more.items():
            (settings if key in _TOP_LEVEL else raft)[key] = value
        node = Node(self.folder, name, settings, http_port)
        node.parent = len(self.nodes) if self.forks_nodes else None
        self.nodes.append(node)
        if tls:
            self.use_tls(node)
        return node

    def use_tls(self, node: Node, **settings: str) -> None:
        """Give a node a certificate, and put it into its configuration file with more settings of ``tls``."""
        self.certs.create_authority()
        self.certs.add_node(node.name, [])
        node.configure(tls={"dir": f"certs/{node.name}", **settings})
        node.tls = ssl.create_default_context(cafile=self.certs.authority_path)

    def make_cluster(self, size: int = 3, **more: Any) -> list[Node]:
        """Start a cluster, and return its nodes when all are ready and one of them leads."""
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in range(1, size + 1)}
        nodes = [self.make_node(name, peers=peers, **more) for name in peers]
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        return nodes

    def start_etcd(self, *options: str) -> Node:
        """Start a real etcd."""
        program = etcd_program("etcd", self.etcd_version)
        etcd = self.make_node("etcd")
        etcd.command = (
            *(program, "--data-dir", str(etcd.data_dir), "--listen-peer-urls", f"http://127.0.0.1:{free_port()}"),
            *("--listen-client-urls", etcd.url, "--advertise-client-urls", etcd.url, *options),
        )
        etcd.start()
        self.wait_until(lambda: "ready to serve client requests" in etcd.log(), "etcd")
        return etcd

    def wait_ready(self, *nodes: Node, limit_seconds: float = PATIENCE_SECONDS) -> None:
        """Wait until nodes are ready; if there are several, also until none of them waits for its promotion.

        A founder that starts late joins as a learner. Until it votes, a cluster of three survives no failure.
        """
        for node in nodes:
            self.wait_until(lambda node=node: is_ready(node), f"{node.name} to be ready", limit_seconds)
        for node in nodes if len(nodes) > 1 else ():
            self.wait_until(lambda node=node: not _awaits_promotion(node), f"{node.name} to vote", limit_seconds)

    def wait_until(self, condition: Callable[[], Any], what: str, limit_seconds: float = PATIENCE_SECONDS) -> Any:
        """Wait until a condition returns a true value, and return that."""
        give_up = time.monotonic() + limit_seconds
        while True:
            result = condition()
            if result:
                return result
            if time.monotonic() > give_up:
                self.fail(f"waited {limit_seconds} s for {what}\n{self.logs()}")
            time.sleep(0.05)

    def wait_logged(self, node: Node, text: str) -> None:
        """Wait until the log of a running node has a text. A thread writes it, possibly after the response."""
        self.wait_until(lambda: text in node.log(), f"{text!r} in the log of {node.name}")

    def leader(self, nodes: Sequence[Node]) -> Node:
        """Wait for a leader, and return the one of the latest term."""

        def find() -> Node | None:
            statuses = [(node, node.status(limit=1)) for node in nodes if node.is_running]  # some may be paused
            leading = [(status["term"], node) for node, status in statuses if status and status["role"] == "leader"]
            return max(leading, key=lambda found: found[0])[1] if leading else None

        found: Node = self.wait_until(find, "a leader")
        return found

    def logs(self, lines: int = 30) -> str:
        """Return the last lines of all nodes, for the message of a failure."""
        parts = (f"--- {node.name}\n" + "\n".join(node.log().splitlines()[-lines:]) for node in self.nodes)
        return "\n".join(parts)

    def run_twistd(
        self, *arguments: str, limit_seconds: float = PATIENCE_SECONDS, first_path: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run twistd until it ends; as a daemon, until its parent process ends."""
        return subprocess.run(
            [*TWISTD, *arguments],
            cwd=self.folder,
            env=environment(first_path=first_path),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=limit_seconds,
            check=False,
        )

    def assert_refused(self, done: subprocess.CompletedProcess[str], *parts: str) -> None:
        """Check that a start fails with a non-zero status and one line that contains all these parts."""
        self.assertNotEqual(done.returncode, 0, done)
        lines = [line for line in done.stderr.splitlines() if line.strip()]
        self.assertEqual(len(lines), 1, f"one line, not {done.stderr!r} {done.stdout!r}")
        self.assertTrue(lines[0].startswith("raftkv: "), lines)
        for part in parts:
            self.assertIn(part, lines[0])
        self.assertNotIn("Traceback", done.stdout + done.stderr)

    def _kill_all(self) -> None:
        for node in self.nodes:
            node.signal(signal.SIGKILL)
        for node in self.nodes:
            if node.process is not None:
                node.process.wait(30)
        for pid in self._daemons():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        leaked = self.leaked_secrets()
        if "RAFTKV_KEEP_DATA" not in os.environ:
            # A daemon that has just been killed may still be writing.
            shutil.rmtree(self.folder / "data", ignore_errors=True)
        self.assertEqual(leaked, [], "secrets in logs or data")

    def leaked_secrets(self) -> list[str]:
        """Return the passwords, tokens and private keys in all logs and data directories, and hashes in logs (B71)."""
        logs = {*(node.output for node in self.nodes), *files_in(self.folder, "*.log")}
        data = {
            path
            for meta in files_in(self.folder, "meta")
            for path in files_in(meta.parent)
            if path.name != RESERVE_FILE
        }
        files = sorted(path for path in logs | data if path.is_file())
        return [found for path in files for found in secrets_in_file(path, allows_hashes=path not in logs)]

    def _daemons(self) -> Iterator[int]:
        """Yield the processes named by pid files and locks of this test's daemons."""
        for path in (*files_in(self.folder, "*.pid"), *files_in(self.folder, "lock")):
            with contextlib.suppress(FileNotFoundError):  # the daemon has just ended
                text = path.read_text(errors="replace").strip()
                if text.isdigit() and self._is_ours(int(text)):
                    yield int(text)

    def _is_ours(self, pid: int) -> bool:
        try:
            return Path(f"/proc/{pid}/cwd").resolve() == self.folder
        except OSError:
            return False


def _awaits_promotion(node: Node) -> bool:
    members = node.request("GET", "/v1/cluster").json.get("members", ())  # none without a required login
    return any(member["id"] == node.name and member["promoting"] for member in members)


def is_ready(node: Node) -> bool:
    """Return whether a node is ready."""
    try:
        return node.request("GET", "/health/ready", limit=1).status == 200
    except OSError, http.client.HTTPException:
        return False
