"""The commands for accounts, and the others against a closed cluster with TLS."""

import json
import os
import shlex
import subprocess
import sys

from raftkv.client.sync import KVClient
from tests import marks
from tests.functional import canaries
from tests.functional.commands import CommandTestCase
from tests.functional.processes import RAFTKV, STEADY, Node, environment

PASSWORD = f"{canaries.PASSWORD} ö \n"
# The command, with a prompt that a test can wait for.
PROMPTING = """
import runpy, raftkv.cli.user_commands as commands
commands.read_password = lambda is_new: input("Password:\\n")
runpy.run_module("raftkv.cli", run_name="__main__")
"""


class ClosedClusterTests(CommandTestCase):
    """A cluster that the administrator alice has closed."""

    def close(self, node: Node, ca: object) -> None:
        """Create the administrator through the control socket, close the cluster, and log in."""
        # The path of a socket has at most 107 bytes.
        folder = os.open(node.data_dir, os.O_RDONLY)
        self.addCleanup(os.close, folder)
        self.control = f"-a unix:/proc/self/fd/{folder}/control.sock"
        self.variables = {
            "RAFTKV_ADDRESSES": f"127.0.0.1:{node.http_port}",
            "RAFTKV_CA": str(ca),
            "XDG_CONFIG_HOME": str(self.folder),
        }
        self.call(f"user add alice --role admin {self.control}", data=PASSWORD)
        self.assertEqual(self.call(f"auth close {self.control}"), "the cluster is closed\n")
        self.assertIn("run 'raftkv login'", self.call("get k", status=1))
        self.assertEqual(self.call("login alice", data=PASSWORD), "logged in as alice\n")

    def error(self, line: str, **variables: str) -> str:
        """Return the code with which a command fails."""
        return str(self.documents(line, status=1, **variables)[-1]["error"]["code"])

    def test_simultaneous_additions(self) -> None:
        """Of the commands that add one user at once, one succeeds, and the user has its role."""
        node, roles = self.make_node(), ("admin", "all", "admin,all")
        node.start()
        self.wait_ready(node)
        control = f"unix:{node.data_dir.relative_to(self.folder)}/control.sock"
        commands = [
            subprocess.Popen(
                [sys.executable, "-c", PROMPTING, "user", "add", "ann", "--role", role, "-a", control],
                cwd=self.folder,
                env=environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
            for role in roles
        ]
        for command in commands:
            self.addCleanup(command.kill)
            self.assertEqual(command.stdout.readline(), b"Password:\n")
        for command in commands:
            os.write(command.stdin.fileno(), PASSWORD.encode())
        for command in commands:
            command.communicate(timeout=60)
        statuses = [command.returncode for command in commands]
        self.assertEqual(sorted(statuses), [0, 1, 1])
        self.assertEqual(node.control("GET", "/v1/auth/users/ann").json["roles"], roles[statuses.index(0)].split(","))

    def test_accounts(self) -> None:
        """Users, roles, tokens and namespaces take effect as the commands show them, and are audited."""
        (self.folder / "archive").mkdir()
        node = self.make_node(tls=True, archiveDir="archive")
        node.start()
        self.wait_ready(node)
        self.close(node, self.certs.authority_path)
        self.assertIn("wrong user or password", self.call("login alice", data="incorrect", status=1))
        self.assertEqual(self.documents("namespace add a --max-keys 1 --max-bytes 1KiB")[0]["max_bytes"], 1024)
        self.call("role add app --namespace a --grant read,write,lock:app/ --grant-key read:x:y --cluster monitor")
        self.call("user add ci --no-password --role app")
        for kind, name in {"user": "ci", "role": "app", "namespace": "a"}.items():
            self.assertIn(self.documents(f"{kind} show {name}")[0], self.documents(f"{kind} list"))
            self.assertEqual(self.error(f"{kind} add {name}{' --no-password' * (kind == 'user')}"), "conflict")
            self.assertEqual(self.error(f"{kind} set b"), "not_found")

        for line in ("token add ''", "delete k --namespace ''", "ls --token-file ''"):  # unset variables of a script
            self.call(line, status=2)
        (token,) = self.documents("token add ci --ttl 1d --note builds")
        self.assertIn("builds", self.call(f"token show {token['id']}"))
        (self.folder / "token").write_text(token["token"] + "\r\n")
        as_ci = f"--token-file {self.folder}/token --namespace a"
        done = self.raftkv("lock", "app/l", *shlex.split(as_ci), "--", *RAFTKV, "set", "app/k", "v")
        self.assertEqual(done.returncode, 0, done)
        self.assertEqual(self.call("get app/k", RAFTKV_TOKEN=token["token"], RAFTKV_NAMESPACE="a"), "v")
        for line in ("history app/k", "watch app/k --from-revision 1 --limit 1", "txn --then 'get app/k'"):
            self.assertIn("app/k\tv\n", self.call(f"{line} {as_ci}"))
        self.assertEqual(self.error("get app/k"), "key_not_found")
        self.assertEqual(self.error(f"set app/more v {as_ci}"), "quota_exceeded")
        self.assertEqual(self.documents(f"set x:y v {as_ci}", status=1)[0]["needs"]["right"], "write")
        self.assertIn("allowed: role app", self.call("auth check ci write app/k --namespace a"))
        self.assertRegex(
            self.call("role set app --grant none:app/ --namespace a"), r"on\napp +read +a +key 'x:y'\napp +monitor"
        )
        self.call("auth check ci write app/k --namespace a", status=3)
        self.assertEqual(self.error("role set app --grant none:typo/"), "not_found")

        self.assertRegex(self.call("audit app/k --namespace a"), r" ci .* put +a +app/k\n")
        self.assertEqual(node.control("POST", "/v1/archive").status, 200)
        self.assertEqual(self.documents(f"audit --archive {self.folder}/archive"), self.documents("audit"))

        self.call(f"token remove {token['id']}")
        self.assertEqual(self.error(f"auth status {as_ci}"), "unauthenticated")
        self.certs.add_user("ci")
        path = self.certs.user_path("ci")
        by_certificate = f"auth status --cert {path} --key {path.with_suffix('.key')}"
        self.assertIn("you are ci (by certificate", self.call(by_certificate))
        self.assertEqual(self.documents("user set ci --disable --add-role all --remove-role app")[0]["roles"], ["all"])
        self.assertTrue(self.documents("user set ci --password", data=PASSWORD)[0]["disabled"])
        self.assertFalse(self.documents("user set ci --no-password")[0]["has_password"])
        self.assertEqual(self.error(by_certificate), "unauthenticated")
        for line in ("user remove ci", "role remove app", "namespace remove a --force"):
            self.call(line)

        bob = {"roles": ["admin"], "password_hash": self.call("user hash", data=PASSWORD).strip()}
        (self.folder / "accounts").write_text(json.dumps({"users": {"bob": bob}}))
        self.assertIn("user bob created\n", self.call(f"auth apply {self.folder}/accounts"))
        self.assertEqual(self.call("logout"), "logged out\n")
        self.assertEqual(self.error("ls"), "unauthenticated")
        self.call("login bob", data=PASSWORD)
        self.assertEqual(self.documents("token list alice"), [])
        self.assertEqual(self.documents("auth open"), [{"open": True}])

    def test_delete_in_parts(self) -> None:
        """The rights for a prefix are enough to delete it in parts: the user need not be allowed to compact."""
        (node,) = self.make_cluster(1, tls=True)
        self.close(node, self.certs.authority_path)
        self.call("role add app --grant read,write:app/")
        self.call("user add ci --no-password --role app")
        token = self.documents("token add ci")[0]["token"]
        with KVClient(node.url, ca=self.certs.authority_path, token=token) as client:
            client.put_many({f"app/{number}": "" for number in range(2100)})
        refusal = self.documents("compact --keep 1", status=1, RAFTKV_TOKEN=token)[0]
        self.assertEqual(refusal["needs"]["right"], "operate")
        self.assertEqual(self.documents("delete --prefix --in-parts app/", RAFTKV_TOKEN=token)[0]["deleted"], 2100)
        self.assertEqual(self.call("ls --count"), "0\n")

    @marks.more_commands
    def test_renewed_credentials(self) -> None:
        """Running commands use a renewed token file and a new login, and print a refusal that persists."""
        (node,) = self.make_cluster(1, tls=True)
        self.close(node, self.certs.authority_path)
        path = self.folder / "token"

        def renew_file() -> str:
            (token,) = self.documents("token add alice")
            path.write_text(token["token"])
            return str(token["id"])

        first = renew_file()
        script = ("--ttl", "3", "--", "sh", "-c", "echo running; exec sleep 100")
        service = self.spawn("service", "run", "s", "--address", "a:1", "--token-file", "token", *script)
        watch = self.spawn("watch", "k", "--from-revision", "1")
        self.call("set k 1")
        self.assertEqual(service.stdout.readline(), "running\n")
        self.assertIn("1", watch.stdout.readline())

        (login,) = (each["id"] for each in self.documents("token list alice") if each["id"] != first)
        self.call("login alice", data=PASSWORD)
        self.call(f"token remove {login}")
        self.call("set k renewed")
        self.assertIn("renewed", watch.stdout.readline())

        self.call(f"token remove {first}")
        self.assertRegex(service.stdout.readline(), "^warning: .* is refused, and is tried again: the credentials")
        self.wait_until(lambda: not self.documents("service list"), "the end of the registration")
        renew_file()
        self.wait_until(lambda: self.documents("service list"), "the new registration")

    def test_refused_candidate(self) -> None:
        """A waiting candidate and an observer outlast the replacement of their token; at the start it is an error."""
        (node,) = self.make_cluster(1, tls=True)
        self.close(node, self.certs.authority_path)
        path = self.folder / "token"
        (token,) = self.documents("token add alice")
        path.write_text(token["token"])
        first = self.spawn("elect", "e", "--value", "first")
        first.stdout.readline()
        second = self.spawn("elect", "e", "--token-file", "token", "--value", "second")
        observer = self.spawn("elect", "e", "--token-file", "token", "--observe")
        self.assertEqual(observer.stdout.readline(), "first\n")
        self.wait_until(lambda: self.documents("lock --list")[0]["waiting"], "the second candidate")

        self.call(f"token remove {token['id']}")
        for each in (second, observer):
            self.assertRegex(each.stdout.readline(), "^warning: .* is refused, and is tried again: the credentials")
        for option in ("", "--observe"):
            self.assertEqual(self.error(f"elect e {option} --token-file {path}"), "unauthenticated")
        first.terminate()
        path.write_text(self.documents("token add alice")[0]["token"])
        self.assertRegex(second.stdout.readline(), r"^elections/e=\d+$")
        self.assertIn("second\n", observer.stdout)

    def test_operation(self) -> None:
        """``status``, ``doctor``, ``snapshot`` and ``bench`` work with a login, and say what is missing without."""
        nodes = self.make_cluster(tls=True, **STEADY)
        self.close(nodes[0], self.certs.authority_path)
        save = f"snapshot save {self.folder}/backup"
        for where in ("", self.control):
            self.assertRegex(self.call(f"status {where}"), r"(n\d +(leader|follower) .*\n){3}")
            self.call(f"{save} {where}")
        self.assertIn("all 3 nodes answer", self.raftkv("doctor").stdout)
        self.assertEqual({each["node"] for each in self.documents("auth callers --user alice")}, {"n1", "n2", "n3"})
        self.call("namespace add b")
        for via in ("native", "http", "client"):
            self.call(f"bench --via {via} --requests 40 --outstanding 4 --value-bytes 50000 --work mixed --namespace b")
        self.assertEqual(self.call("ls"), "")
        self.assertIn("unauthenticated", self.call(f"bench --requests 1 {self.control}", status=1))
        self.call("logout")
        for line in ("status", "doctor", save, "bench"):
            self.assertEqual(self.error(line), "unauthenticated")
            self.assertIn("--ca", self.call(line, RAFTKV_CA=None, status=1))
            self.assertIn("--ca", self.call(f"{line} -a {nodes[0].url}", RAFTKV_CA=None, status=1))

    @marks.more_commands
    def test_local_cluster(self) -> None:
        """``raftkv cluster --tls`` creates certificates, and starts a closed cluster also without a control socket.

        A reload reads the user's file, and ``raftkv certs`` finds the CA.
        """
        node = self.make_node()
        for expected in ("n1 leads", "n1 leads", "the cluster is ready"):
            if "ready" in expected:
                node.path.write_text(node.path.read_text() + "controlSocket: none\n")
            cluster = self.spawn("cluster", node.path.name, "--tls", "--json")
            cluster.stdout.readline()
            self.assertIn(expected, cluster.stdout.readline())
            if not self.variables:
                self.close(node, self.folder / "raftkv-data/certs/ca.crt")
                self.assertIn("raftkv-data/certs/users/ann.crt", self.raftkv("certs", "user", "ann").stdout)
                node.path.write_text(node.path.read_text() + "limits.maxWatchers: 7\n")
                self.assertIn("applied: limits.maxWatchers\n", self.call("reload"))
            self.call("incr starts")
            cluster.terminate()
            self.assertEqual(cluster.wait(60), 0)
