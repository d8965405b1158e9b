"""The folders of ``raftkv init`` on machines with IP addresses. The tests of ``raftkv deploy`` have names."""

import shlex
import shutil
import subprocess

import yaml

from raftkv.config import Address
from tests.acceptance.host_networks import make_network
from tests.functional.processes import RAFTKV, FunctionalTestCase, environment

MACHINES = ("a", "b", "c", "d", "e")


class InitTests(FunctionalTestCase):
    """Machines in network namespaces; two are known by IPv4 addresses, and the others by IPv6 addresses."""

    def setUp(self) -> None:
        self.network = make_network(self, *MACHINES, "laptop")
        super().setUp()
        self.network.run("router", "sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")
        for number, name in enumerate(self.network.addresses, 1):
            for host, line in (
                ("router", f"address add fe80::1/64 dev {name} nodad"),
                ("router", f"route add fd00::{number} dev {name}"),
                (name, f"address add fd00::{number} dev eth nodad"),
                (name, "route add fd00::/64 via fe80::1 dev eth"),
            ):
                self.network.run(host, "ip", *line.split())
        self.hosts = {**self.network.addresses, "b": "fd00::2", "c": "fd00::3", "e": "fd00::5"}

    def shell(self, script: str, status: int = 0) -> str:
        """Run commands on the administrator's machine, and return their output."""
        prelude = f'raftkv() {{ {shlex.join(RAFTKV)} "$@"; }}; [ ! -e raftkv-cluster ] || . raftkv-cluster/admin.env'
        command = [*self.network.wrapper("laptop"), "sh", "-ec", f"exec 2>&1; {prelude}; {script}"]
        done = subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout)
        return done.stdout

    def node_id(self, name: str) -> str:
        return self.hosts[name].replace(":", "_")

    def set_up(self, *names: str) -> None:
        """Write the folders of some machines, and run their nodes there."""
        self.shell(f"raftkv init {' '.join(self.hosts[name] for name in names)}")
        for name in names if self.nodes else ():
            self.shell(f"raftkv member add {self.node_id(name)} '{Address(self.hosts[name], 8082)}'")
        for name in names:
            folder = shutil.copytree(self.folder / "raftkv-cluster" / self.node_id(name), self.folder / f"etc-{name}")
            text = (folder / "node.yaml").read_text().replace("/var/lib/raftkv", f"data/{name}")
            node = self.make_node(name)
            node.configure(
                **yaml.safe_load(text.replace("/etc/raftkv/tls", "/etc/raftkv").replace("/etc/raftkv", str(folder)))
            )
            node.wrapper = self.network.wrapper(name)
            node.start()
        self.wait_until(self.all_vote, "all nodes to vote", 120)

    def all_vote(self) -> bool:
        return f"{len(self.nodes)} of {len(self.nodes)} voters keep up" in self.shell("raftkv status || true")

    def test_cluster(self) -> None:
        """The cluster is closed, each user has only its rights, and two further machines join at once."""
        self.set_up("a", "b", "c")
        self.shell("raftkv token add app > token; raftkv set k v --token-file token; raftkv ls --token-file token")
        self.shell("raftkv lock job --token-file token -- true; raftkv lock --list --token-file token")
        self.assertIn("right admin", self.shell("raftkv user list --token-file token", status=1))
        monitor = "--cert raftkv-cluster/users/prometheus.crt --key raftkv-cluster/users/prometheus.key"
        self.assertIn("right read", self.shell(f"raftkv get k {monitor}", status=1))
        self.assertIn("credentials", self.shell("unset RAFTKV_CERT RAFTKV_KEY; raftkv get k", status=1))

        self.set_up("d", "e")
        self.assertEqual(self.shell("raftkv get k -a [fd00::5]"), "v")
        self.assertIn("all 5 nodes answer", self.shell("raftkv doctor || true"))
