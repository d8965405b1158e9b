"""``raftkv cluster``: runs a local cluster in the foreground, for trials.

It starts one process for each configuration file, reports leader changes, and stops all nodes at the end. It watches
the nodes through their control sockets or HTTP ports, and has no state of its own.
"""

import json
import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

import click

from raftkv.cli.argument_parsing import GivenPath
from raftkv.cli.client_calls import json_option
from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.first_node import NoNodeAnswers, connect
from raftkv.cli.local_configs import local_configs, with_tls
from raftkv.cli.printing import json_line
from raftkv.common.node_urls import DEFAULT_ADDRESSES
from raftkv.common.own_processes import own_environment
from raftkv.config import NodeConfig, load_config
from raftkv.errors import ConfigurationError, StorageError
from raftkv.offline.local_founding import ensure_one_cluster, peers_advice
from raftkv.persistence.data_directory import REMOVED_FILE

_EXAMPLES = ("conf/node1.yaml", "conf/node2.yaml", "conf/node3.yaml")
_DATA_DIR = "raftkv-data"
_POLL_SECONDS = 0.25
_SETTLING_SECONDS = 30.0  # the longest wait for the other nodes after there is a leader
_STOP_LIMIT_SECONDS = 75.0
Ask = Callable[[NodeConfig], dict[str, Any] | None]
_TIMEOUT_SECONDS = 0.5


@click.command()
@click.argument("configs", nargs=-1, type=GivenPath(dir_okay=False))
@click.option("--nodes", type=click.Choice(["1", "3", "5"]), help="Number of nodes, without CONFIGS.  [default: 3]")
@click.option(
    "--data-dir",
    type=GivenPath(file_okay=False),
    help=f"Folder for data and configuration files, without CONFIGS.  [default: {_DATA_DIR}]",
)
@click.option("--tls", is_flag=True, help="Create certificates in the folder of --data-dir, and use TLS on all ports.")
@json_option
def cluster(configs: tuple[str, ...], nodes: str | None, data_dir: str | None, tls: bool, as_json: bool) -> None:
    """Start a node for each of CONFIGS in the foreground, until Ctrl-C stops them all.

    Files without raft.peers become one cluster if all their data directories are empty.

    Without arguments, use conf/node1.yaml, conf/node2.yaml and conf/node3.yaml if they exist. Otherwise start three
    nodes on free ports, with their data and configuration files in a new folder. The next start uses the same folder.
    """
    if configs and (nodes or data_dir):
        raise click.UsageError("--nodes and --data-dir: expected only without configuration files")
    if "-" in configs:
        raise click.UsageError("CONFIGS: expected a file for each node; 'raftkv run -' reads one from standard input")
    try:
        if not configs:
            if nodes is None and data_dir is None and any(map(os.path.exists, _EXAMPLES)):
                configs = _EXAMPLES
            else:
                configs = tuple(local_configs(Path(data_dir or _DATA_DIR), None if nodes is None else int(nodes)))
        if tls:
            _refuse_running([load_config(path) for path in configs])  # before their files change
        folder = Path(data_dir or _DATA_DIR)
        tls_dirs = {path: with_tls(path, folder) for path in configs if tls}
        members = [LocalNode(path, load_config(path), tls_dirs.get(path)) for path in configs]
    except ConfigurationError as error:
        raise click.ClickException(str(error)) from None
    raise SystemExit(_LocalCluster(members, as_json).run())


class _LocalCluster:
    """The nodes of one run."""

    def __init__(self, nodes: Sequence[LocalNode], as_json: bool) -> None:
        self._as_json = as_json
        # If all were removed, their start fails with the reason and the remedy.
        self._nodes = [node for node in nodes if not node.was_removed()] or nodes
        self._removed = [node.config.node_id for node in nodes if node not in self._nodes]
        self._watch = LocalLeaderWatch([node.config for node in self._nodes])
        self._signals = 0
        self._status = 0

    def run(self) -> int:
        """Start the nodes, watch them until a signal arrives or none is left, and stop them; return the exit status."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._on_signal)
        configs = [node.config for node in self._nodes]
        _refuse_running(configs)
        try:
            ensure_one_cluster(configs)
        except (ConfigurationError, StorageError) as error:
            raise click.ClickException(str(error)) from None
        if len(configs) > 1 and all(config.is_alone for config in configs):
            risk = "These nodes are one cluster, but a node that loses its data directory would found its own store."
            self._report("note", f"{risk}\nTo prevent that, {peers_advice(configs)}")
        for name in self._removed:
            self._report("removed", f"{name} was removed from the cluster, and is not started")
        try:
            for node in self._nodes:
                node.start(memory_shared_by=len(self._nodes))
            if self._wait_for_leader():
                self._introduce()
                self._watch_over()
        finally:
            self._stop()
        return self._status

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self._signals += 1

    def _wait_for_leader(self) -> bool:
        """Wait for a leader, and for all nodes to catch up with it; return ``False`` after a signal."""
        give_up = math.inf
        self._report("starting", f"starting {', '.join(node.config.node_id for node in self._nodes)} …")
        while not self._signals:
            for node in self._nodes:
                if node.ended():
                    raise click.ClickException(f"{node.config.node_id} did not start: {node.reason()}")
            if self._watch.look() is not None:
                give_up = min(give_up, time.monotonic() + _SETTLING_SECONDS)
            if self._watch.has_several_clusters:
                raise click.ClickException("the nodes run as separate clusters; expected one raft.peers in all files")
            if self._watch.is_settled or time.monotonic() > give_up:
                return True
            time.sleep(_POLL_SECONDS)
        return False

    def _introduce(self) -> None:
        """Print the nodes, the leader, and some commands to try."""
        if self._as_json:
            nodes = [
                {"id": node.config.node_id, "url": node.url, "pid": node.pid, "log": node.log} for node in self._nodes
            ]
            self._report("ready", self._watch.summary(), nodes=nodes)
            return
        for node in self._nodes:
            click.echo(f"  {node.describe()}")
        click.echo(self._watch.summary())
        click.echo("Try in another terminal:")
        urls = [node.url for node in self._nodes]
        if urls[0].replace("https", "http") not in DEFAULT_ADDRESSES:
            click.echo(f"  export RAFTKV_ADDRESSES={','.join(urls)}")
        first = self._nodes[0].config
        ca = shlex.quote(_authority(first) or "")
        if first.has_tls:
            click.echo(f"  export RAFTKV_CA={ca}")
        if self._watch.is_closed:
            click.echo(f"  {_command()} login")
        for arguments in ("set greeting hello", "get greeting", "status"):
            click.echo(f"  {_command()} {arguments}")
        options = f"--cacert {ca} " * first.has_tls + "-u USER " * self._watch.is_closed
        click.echo(f"  curl {options}{urls[-1]}/v1/kv/greeting")
        click.echo(f"The dashboard is at {urls[0]}/")
        folder = _short(os.path.commonpath([os.path.abspath(node.config.data_dir) for node in self._nodes]))
        click.echo(f"Press Ctrl-C to stop all nodes; their data is kept in {folder}.")

    def _watch_over(self) -> None:
        """Report leader changes and nodes that end, until a signal arrives or no node is left."""
        gone: set[LocalNode] = set()
        while not self._signals and len(gone) < len(self._nodes):
            for node in self._nodes:
                if node not in gone and node.ended():
                    gone.add(node)
                    self._status = 1
                    self._report(
                        "ended",
                        f"{_clock()} {node.config.node_id} {node.reason()}; to restart it: {node.command_line()}",
                    )
            news = self._watch.look()
            if news is not None:
                self._report("leader", f"{_clock()} {news}")
            time.sleep(_POLL_SECONDS)

    def _stop(self) -> None:
        running = [node for node in self._nodes if not node.ended()]
        for node in running:
            node.terminate()
        if running:
            self._report_if_possible("stopping", f"\nstopping {', '.join(node.config.node_id for node in running)} …")
        seen = self._signals
        give_up = time.monotonic() + _STOP_LIMIT_SECONDS
        while any(not node.ended() for node in running):
            if self._signals > seen or time.monotonic() > give_up:
                for node in running:
                    node.kill()
            time.sleep(0.05)
        for node in running:
            if node.process_status() != 0:
                self._report_if_possible("ended", f"{node.config.node_id} {node.reason()}", err=True)
                self._status = 1
        if running and self._status == 0:
            self._report_if_possible("stopped", "all nodes have stopped; their data is kept")

    def _report(self, event: str, text: str, *, err: bool = False, **fields: Any) -> None:
        if self._as_json:
            click.echo(json_line({"event": event, "message": text.strip(), **fields}), nl=False)
        else:
            click.echo(text, err=err)

    def _report_if_possible(self, event: str, text: str, *, err: bool = False) -> None:
        """If the terminal or the reader of the pipe is gone, the nodes must be stopped nevertheless."""
        with suppress(OSError):
            self._report(event, text, err=err)


def _clock() -> str:
    return time.strftime("%H:%M:%S")


def _command() -> str:
    """Return how this command can be called in another terminal."""
    is_script = os.path.basename(sys.argv[0]) == "raftkv"
    return sys.argv[0] if is_script and shutil.which("raftkv") is None else "raftkv"


def _short(path: str) -> str:
    """Return the shorter one of the relative and the absolute path."""
    return min(os.path.relpath(path), os.path.abspath(path), key=len)


class LocalNode:
    """A node that runs as a child process.

    :param path: its configuration file.
    :param config: the contents of that file.
    :param tls_dir: to use, although the file has none.
    """

    def __init__(self, path: str, config: NodeConfig, tls_dir: str | None = None) -> None:
        self._arguments = [path] if tls_dir is None else [path, f"--tls-dir={_short(tls_dir)}"]
        self.config = config.with_tls_dir(tls_dir)
        self.log = _short(os.path.join(config.data_dir, "raftkv.log"))
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115 - open for as long as the node may write to it
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """URL of its HTTP server."""
        return _url(self.config)

    @property
    def pid(self) -> int | None:
        """Its process id, once it was started."""
        return None if self._process is None else self._process.pid

    def was_removed(self) -> bool:
        """Return whether its data directory is that of a removed member."""
        return os.path.exists(os.path.join(self.config.data_dir, REMOVED_FILE))

    def start(self, *, memory_shared_by: int) -> None:
        """Start it; its log goes into its data directory.

        :param memory_shared_by: number of nodes on this machine.
        """
        if memory_shared_by > 1:
            self._arguments.append(f"--memory-shared-by={memory_shared_by}")
        self._process = subprocess.Popen(
            # -P: a module in the working directory must not replace one that the node imports.
            [sys.executable, "-P", "-m", "raftkv.cli", "run", f"--logfile={self.log}", *self._arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=self._errors,
            env=own_environment(),
            # Ctrl-C signals the whole foreground group. In its own session, the node is only stopped by us.
            start_new_session=True,
        )

    def ended(self) -> bool:
        """Return whether it is not running."""
        return self.process_status() is not None

    def process_status(self) -> int | None:
        """Return its exit status, negative for a signal; ``None`` while it runs."""
        return None if self._process is None else self._process.poll()

    def terminate(self) -> None:
        """Send SIGTERM."""
        if self._process is not None and not self.ended():
            self._process.terminate()

    def kill(self) -> None:
        """Send SIGKILL."""
        if self._process is not None and not self.ended():
            self._process.kill()

    def reason(self) -> str:
        """Return how it ended, in one line."""
        status = self.process_status()
        if status is None:
            return "is running"
        if status < 0:
            return f"was killed by {signal.Signals(-status).name} (log: {self.log})"
        last = self._last_words()
        return f"ended with status {status}{': ' + last if last else ''} (log: {self.log})"

    def describe(self) -> str:
        """Return its name, URL, process id and log file."""
        return f"{self.config.node_id}  {self.url}  pid {self.pid}  log {self.log}"

    def command_line(self) -> str:
        """Return the command that starts it alone."""
        return f"{_command()} run {shlex.join(self._arguments)}"

    def _last_words(self) -> str:
        self._errors.seek(0)
        lines = [line.strip() for line in self._errors.read().decode(errors="replace").splitlines()]
        return next((line.removeprefix("raftkv: ") for line in reversed(lines) if line), "")


def _url(config: NodeConfig) -> str:
    return f"{'https' if config.has_tls else 'http'}://{config.http_advertised_addr}"


def _authority(config: NodeConfig) -> str | None:
    return os.path.abspath(os.path.join(config.tls_dir, "ca.crt")) if config.has_tls else None


def _refuse_running(configs: Sequence[NodeConfig]) -> None:
    """Fail if nodes answer already: they would be mistaken for the new ones."""
    if names := ", ".join(f"{each.node_id} ({_url(each)})" for each in configs if ask_status(each) is not None):
        raise click.ClickException(f"already running: {names}; stop these nodes first, or choose another --data-dir")


def ask_status(config: NodeConfig) -> dict[str, Any] | None:
    """Return a node's ``/v1/status``, or ``None`` without a valid response.

    The result is empty for a ready node of a closed cluster that has no control socket.
    """
    path = config.control_socket_path

    def get(target: str) -> tuple[int, bytes]:
        urls = [f"unix:{_short(path)}", _url(config)] if os.path.exists(path) else [_url(config)]
        node = connect(urls, ConnectionSettings(ca=_authority(config)), patience_seconds=0)
        return node.request("GET", target, {}, timeout_seconds=_TIMEOUT_SECONDS) or (0, b"")

    try:
        # A node that is starting has no socket yet. Wait for it, so as not to appear among the anonymous callers.
        if not os.path.exists(path) and get("/health/live")[0] != 200:
            return None
        status, body = get("/v1/status")
        if status == 200:
            return dict(json.loads(body))
        return {} if status == 401 and get("/health/ready")[0] == 200 else None
    except NoNodeAnswers, OSError, ValueError:
        return None


class LocalLeaderWatch:
    """Detects leader changes by asking all nodes.

    :param configs: of the nodes.
    :param ask: returns the status of one node.
    :ivar is_closed: whether the cluster requires credentials.
    """

    def __init__(self, configs: Sequence[NodeConfig], ask: Ask = ask_status) -> None:
        self._configs = configs
        self._ask = ask
        self.is_closed = False
        self._known: tuple[int, str] | None = None
        self._statuses: list[dict[str, Any]] = []
        self._answers = 0
        self._leader_index = 0  # the last index of the leader when it was first seen

    def look(self) -> str | None:
        """Ask all nodes; return a sentence if the leader or its term has changed since the last call."""
        answers = [status for status in map(self._ask, self._configs) if status is not None]
        self._statuses, self._answers = [status for status in answers if status], len(answers)
        self.is_closed = any(not status or status.get("open") is False for status in answers)
        if {} in answers and self._known is None:
            self._known = (0, "")
            return self._sentence()
        # A deposed leader may not know yet of its successor; the later term is right (section 5.1).
        leaders = [(status["term"], status["node_id"]) for status in self._statuses if status["role"] == "leader"]
        if not leaders or (self._known is not None and max(leaders) <= self._known):
            return None
        self._known = max(leaders)
        self._leader_index = next(each["last_index"] for each in self._statuses if each["node_id"] == self._known[1])
        return self._sentence()

    @property
    def has_several_clusters(self) -> bool:
        """Whether the nodes have founded or joined different clusters."""
        return len({status["cluster_id"] for status in self._statuses if status.get("cluster_id")}) > 1

    @property
    def is_settled(self) -> bool:
        """Whether there is a leader, and all nodes have applied its log. Until then, a restarted store looks empty."""
        members = [status for status in self._statuses if status["role"] != "removed"]
        has_applied = all(status["applied_index"] >= self._leader_index for status in members)
        return self._known is not None and self._answers == len(self._configs) and has_applied

    def summary(self) -> str:
        """Return a sentence with the leader and the size of the store."""
        newest = max(self._statuses, key=lambda status: status["revision"], default=None)
        keys = f"{newest['keys']} {'key' if newest['keys'] == 1 else 'keys'}" if newest else ""
        holds = f"; {keys} at revision {newest['revision']}" if newest else ""
        return f"{self._sentence()}{holds}"

    def _sentence(self) -> str:
        if self._known == (0, ""):
            return "the cluster is ready; without a control socket, its leader cannot be shown"
        return "no leader is known" if self._known is None else f"{self._known[1]} leads in term {self._known[0]}"
