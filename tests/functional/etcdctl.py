"""Runs etcd's command, and with it Go's client library, for tests."""

import subprocess
from collections.abc import Callable, Sequence

from tests.functional.processes import FunctionalTestCase, Node, etcd_program


class EtcdctlTestCase(FunctionalTestCase):
    """A test that runs ``etcdctl``, without the settings that the environment may have for a real cluster."""

    def _command(self, nodes: Sequence[Node], arguments: Sequence[str]) -> list[str]:
        program = etcd_program("etcdctl", self.etcd_version)
        options = [f"--endpoints={','.join(node.url for node in nodes)}", "--dial-timeout=30s", "--command-timeout=30s"]
        if nodes[0].tls:
            options.append(f"--cacert={self.certs.authority_path}")
        return [program, *options, *arguments]

    def etcdctl(self, nodes: Sequence[Node], *arguments: str, data: str = "") -> str:
        """Run it to its end, and return its output; if it fails, the line with the error."""
        command = self._command(nodes, arguments)
        done = subprocess.run(command, env={}, input=data, capture_output=True, text=True, timeout=60, check=False)
        return done.stderr.strip().rpartition("\n")[2] if done.returncode else done.stdout or done.stderr

    def start_etcdctl(
        self, nodes: Sequence[Node], *arguments: str
    ) -> tuple[subprocess.Popen[bytes], Callable[[], str]]:
        """Start it, and return the process and a function that returns its output so far."""
        path = self.folder / f"etcdctl-{len([*self.folder.iterdir()])}.txt"
        with path.open("wb") as output:
            process = subprocess.Popen(
                self._command(nodes, arguments),
                env={},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.DEVNULL,
            )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process, path.read_text
