"""The ``raftkv`` command against real nodes."""

import json
import os
import signal
import socket
import subprocess
import sys

import yaml

from tests.functional.commands import CommandTestCase, run_here
from tests.functional.processes import RAFTKV, STEADY, environment, free_port
from tests.support.tlsproxy import Authority, Proxy

# The command with other default addresses, because the real ones may be in use on a test machine.
_RAFTKV_AT = [
    *(sys.executable, "-c"),
    "import sys; from raftkv.cli import client_calls, main; "
    "client_calls.DEFAULT_ADDRESSES = sys.argv.pop(1).split(','); main()",
]


class CommandTests(CommandTestCase):
    """``raftkv get``, ``set``, ``delete`` and ``status``."""

    def test_keys(self) -> None:
        """A key can be set, read and deleted; a missing key is an error."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.assertEqual(run_here(self.folder, "set", "k", "v", "-a", node.url).stdout, "revision 1\n")
        self.assertEqual(self.raftkv("set", "long", "-a", node.url, data="a\nb\n").stdout, "revision 2\n")
        self.assertEqual(run_here(self.folder, "get", "long", "-a", node.url).stdout, "a\nb\n")
        self.assertEqual(run_here(self.folder, "delete", "k", "-a", node.url).stdout, "deleted, revision 3\n")
        self.assertEqual(run_here(self.folder, "delete", "k", "-a", node.url).stdout, "not there, revision 3\n")
        missing = run_here(self.folder, "get", "k", "-a", node.url)
        self.assertEqual(
            (missing.returncode, missing.stdout, missing.stderr), (1, "", "Error: key 'k' does not exist\n")
        )

    def test_no_server(self) -> None:
        """If no node answers, the error is one line with a non-zero status."""
        done = self.raftkv("get", "k", "-a", f"http://127.0.0.1:{free_port()}", "--timeout", "0.5")
        self.assertEqual(done.returncode, 1)
        self.assertEqual(len(done.stderr.splitlines()), 1, done.stderr)
        self.assertTrue(done.stderr.startswith("Error: "))

    def test_tls(self) -> None:
        """``get``, ``set`` and ``status`` work with ``https``, and with an IPv6 address."""
        node = self.make_node()
        authority = Authority(str(self.folder / "certs"))
        proxy = Proxy(node.http_port, host="::1", tls=authority.server_context("::1"))
        self.addCleanup(proxy.close)
        node.path.write_text(yaml.safe_dump({**node.settings, "httpAdvertisedAddr": f"[::1]:{proxy.port}"}))
        node.start()
        self.wait_ready(node)
        variables = {"RAFTKV_ADDRESSES": f"https://[::1]:{proxy.port}", "SSL_CERT_FILE": authority.path}
        self.assertEqual(self.raftkv("set", "k", "v", variables=variables).stdout, "revision 1\n")
        self.assertEqual(self.raftkv("get", "k", variables=variables).stdout, "v")
        status = self.raftkv("status", variables=variables)
        self.assertRegex(status.stdout, rf"n1 +leader +\[::1\]:{proxy.port} .* ok", status.stderr)
        saved = self.raftkv("snapshot", "save", "backup", variables=variables)
        self.assertEqual(saved.returncode, 0, saved.stderr)

    def test_other_nodes(self) -> None:
        """Without an address, the other nodes of the example cluster are used if the first is down."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        addresses = f"http://127.0.0.1:{free_port()},{node.url}"
        done = self.raftkv(addresses, "set", "k", "v", command=_RAFTKV_AT)
        self.assertEqual(done.stdout, "revision 1\n", done.stderr)
        node.kill()
        done = self.raftkv(addresses, "get", "k", command=_RAFTKV_AT)
        self.assertEqual(done.returncode, 1)
        self.assertRegex(done.stderr, r"^Error: no node answers at .* give the HTTP address of a node with -a\n$")

    def test_bytes(self) -> None:
        """Keys and values are stored as the bytes that the shell passes."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        variables = {"RAFTKV_ADDRESSES": node.url, "LC_ALL": "C"}
        done = self.raftkv("set", "café", b"caf\xe9", variables=variables)
        self.assertEqual(done.stdout, "revision 1\n", done.stderr)
        self.assertEqual(self.raftkv("get", "café", variables=variables).stdout, "caf\udce9")
        self.raftkv("set", b"caf\xe9", "binary", variables=variables)
        self.assertEqual(self.raftkv("get", b"caf\xe9", variables=variables).stdout, "binary")
        done = self.raftkv("snapshot", "save", b"\xe9", variables={**variables, "LC_ALL": "C.UTF-8"})
        self.assertEqual((done.returncode, done.stderr), (0, ""))

    def test_interrupted(self) -> None:
        """Neither Ctrl-C nor a closed pipe causes a traceback."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.raftkv("set", "k", "-a", node.url, data="v" * 900_000)
        reading = subprocess.Popen(
            [*RAFTKV, "get", "k", "-a", node.url], env=environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        assert reading.stdout is not None
        assert reading.stderr is not None
        reading.stdout.read(1)
        reading.stdout.close()
        self.assertEqual(reading.stderr.read(), b"")
        reading.stderr.close()
        reading.wait(30)

        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"http://127.0.0.1:{silent.getsockname()[1]}"
            waiting = subprocess.Popen(
                [*RAFTKV, "get", "k", "-a", address],
                env=environment(),
                stderr=subprocess.PIPE,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )
            connection, _ = silent.accept()
            waiting.send_signal(signal.SIGINT)
            assert waiting.stderr is not None
            self.assertEqual((waiting.stderr.read().strip(), waiting.wait(30)), (b"Aborted!", 1))
            waiting.stderr.close()
            connection.close()

    def test_status(self) -> None:
        """The status has a line for each member, and complete JSON with ``--json``."""
        nodes = self.make_cluster(**STEADY)
        nodes[0].set("k", "v")
        table = run_here(self.folder, "status", "-a", nodes[1].url)
        self.assertEqual(table.returncode, 0, table.stderr)
        self.assertIn(f"{self.leader(nodes).name} leads in term", table.stdout)
        value = json.loads(run_here(self.folder, "status", "--json", "-a", nodes[1].url).stdout)
        self.assertEqual(sorted(value["nodes"]), ["n1", "n2", "n3"])
        nodes[2].kill()
        self.assertIn("no answer", run_here(self.folder, "status", "-a", nodes[1].url, "-a", nodes[0].url).stdout)

    def test_members(self) -> None:
        """A watch outlives its only given node, and a risky removal is announced."""
        nodes = self.make_cluster()
        self.variables = {"RAFTKV_ADDRESSES": f"127.0.0.1:{nodes[0].http_port}"}
        self.call("incr n --ttl 1h")
        self.call("member transfer n3")
        watch = self.spawn("watch", "n", "--from-revision=1", "--limit=2", "-a", nodes[2].url)
        self.assertEqual(watch.stdout.readline(), "1\tput\tn\t1\n")
        nodes[2].kill()
        self.call("incr n")
        self.assertEqual(watch.communicate(timeout=60)[0], "2\tput\tn\t2\n")

        removal, keyboard = self.spawn_at_terminal("member", "remove", "n2", "n3")
        os.write(keyboard, b"n\n")
        self.assertRegex(removal.communicate(timeout=60)[0], r"This leaves 1 voter \(n1\).*\nContinue.*Aborted")
        self.assertIn("This leaves 2 voters (n1, n2)", self.call("member remove n3"))

    def test_servers_with_json(self) -> None:
        """``run`` and ``cluster`` report their start, their end and their errors as JSON."""
        node = self.make_node()
        cluster = self.spawn("cluster", node.path.name, "--json")
        _, ready = (json.loads(cluster.stdout.readline()) for _ in range(2))
        refused = self.raftkv("run", node.path.name, "--json")
        cluster.terminate()
        self.assertEqual(json.loads(cluster.communicate(timeout=60)[0].splitlines()[-1])["event"], "stopped")
        self.assertEqual((ready["event"], ready["nodes"][0]["url"]), ("ready", node.url))
        self.assertEqual((refused.returncode, json.loads(refused.stderr)["error"]["code"]), (1, "failed"))
        line = self.spawn("run", node.path.name, "--json").stdout.readline()
        self.assertEqual(list(json.loads(line)), ["time", "level", "logger", "message"])
