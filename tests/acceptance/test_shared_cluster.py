"""Two kube-apiservers and Patroni share three nodes with TLS, RocksDB and encryption, as in ``docs/tenants.md``."""

import contextlib
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from threading import Event
from typing import Any

import psycopg2
import yaml
from twisted.trial.unittest import SkipTest

from tests.functional.kubernetes import CONFIG_MAPS, Apiserver, KubernetesTestCase, version_of
from tests.functional.manual_commands import PRELUDE, blocks, guide
from tests.functional.processes import RAFTKV, ROOT, STEADY, Node, environment, etcd_program, files_in, free_port
from tests.support.served_cluster import PASSWORD, cheap_hash
from tests.unit.offline.backups import BCRYPT_HASH

PAGE = "tenants.md"
EVENTS = "/api/v1/namespaces/default/events"
KINDS = (CONFIG_MAPS, "/api/v1/namespaces", "/api/v1/services", "/apis/rbac.authorization.k8s.io/v1/clusterroles")
PLANTED = "a planted value of"


def config_map(name: str, value: str = "") -> dict[str, Any]:
    return {"metadata": {"name": name}, "data": {"k": value}}


class SharedClusterTests(KubernetesTestCase):
    timeout = 1800
    etcd_version = "newest"

    def setUp(self) -> None:
        self.postgres = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
        if self.postgres is None or os.geteuid():
            raise SkipTest("needs root, and Debian's package postgresql")
        super().setUp()
        self.places = {
            "/var/lib/etcd": "data/new-etcd",
            "certs/": f"{self.folder}/certs/",
            "raftkv-data/node?": "data/n?",
        }
        self.variables = {
            "PATH": f"{Path(etcd_program('etcdctl', self.etcd_version)).parent}:/usr/bin:/bin",
            "PYTHON": sys.executable,
            "PYTHONPATH": str(ROOT),
            "HOME": str(self.folder),
            "TYPED": PASSWORD,
            "ETCDCTL_DIAL_TIMEOUT": "30s",
            "ETCDCTL_COMMAND_TIMEOUT": "60s",
        }

    def test_three_tenants(self) -> None:
        """A full quota, a new key and a killed leader leave the other tenants working. One then moves to etcd."""
        self.start_cluster()
        self.type(*guide(PAGE, "Add tenants"))
        self.move_in(
            {"ttl": 60, "loop_wait": 2, "retry_timeout": 25, "postgresql": {"parameters": {"work_mem": "7MB"}}}
        )
        patroni = self.start_patroni()
        blue, green = map(self.start_tenant, ("blue", "green"))
        for each in (blue, green):
            self.assertEqual(each.call("GET", f"{CONFIG_MAPS}/same")["data"]["k"], f"{PLANTED} {each.folder.name}")
        self.wait_until(lambda: self.sql("SHOW work_mem") == "7MB", "PostgreSQL with the mirrored settings", 300)

        written, is_over = [], Event()
        with ThreadPoolExecutor() as pool:
            writer = pool.submit(self.keep_writing, blue, written, is_over)
            try:
                for size, step in enumerate((lambda: self.fill_quota(green), self.rotate_key, self.kill_leader), 8):
                    step()
                    with closing(blue.watch(CONFIG_MAPS, version_of(blue.call("GET", CONFIG_MAPS)))) as events:
                        for _ in range(5):
                            self.assertRegex(next(events)["object"]["metadata"]["name"], "^blue-")
                    self.change_postgres(patroni, f"{size}MB")
            finally:
                is_over.set()
                writer.result()
        self.assertNotRegex(patroni.log(), "(?i)demot")
        self.assertNotRegex(blue.log() + green.log(), "PermissionDenied|permission denied")
        self.assertIn(b"database space exceeded", green.request("POST", CONFIG_MAPS, config_map("a", "v" * 10**6)).body)
        self.type(*guide(PAGE, "A full quota"))
        green.call("POST", CONFIG_MAPS, config_map("a", "v" * 10**6))

        self.move_out(blue, written)
        green.call("POST", CONFIG_MAPS, config_map("last"))
        self.change_postgres(patroni, "20MB")
        self.assertEqual(self.leader(self.members).control("GET", "/v1/namespaces/default").json["keys"], 0)
        for node in self.members:
            node.kill()
            self.assertFalse(
                [each for each in files_in(node.data_dir) if each.is_file() and PLANTED.encode() in each.read_bytes()]
            )

    # -- the manual --------------------------------------------------------------------------------------------------

    def localized(self, text: str) -> str:
        """Return a part of a page with the addresses and folders of this test."""
        return re.sub("|".join(map(re.escape, self.places)), lambda found: self.places[found[0]], text)

    def type(self, *commands: str) -> str:
        """Run commands in one shell, and return their output."""
        script = PRELUDE + self.localized("\n".join(commands))
        done = subprocess.run(
            ["bash", "-c", script],
            cwd=self.folder,
            env=self.variables,
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(done.returncode, 0, f"{commands}\n{done.stdout}{done.stderr}")
        return done.stdout

    def start_cluster(self) -> None:
        accounts = {"users": {"alice": {"roles": ["admin"], "password_hash": cheap_hash()}}}
        (self.folder / "accounts.yaml").write_text(yaml.safe_dump(accounts))
        self.type("raftkv keys create raftkv.keys")
        self.members = self.make_cluster(
            tls=True,
            engine="rocksdb",
            encryption={"keyFile": "raftkv.keys", "readableKeyNames": True},
            auth={"initial": "accounts.yaml"},
            logLevel="info",
            **STEADY,
        )
        self.variables["RAFTKV_CA"] = str(self.certs.authority_path)
        self.variables["RAFTKV_ADDRESSES"] = ",".join(node.url for node in self.members)
        token = self.type("raftkv login alice", "raftkv token add").split()[-1]
        for number, node in enumerate(self.members, 1):
            self.places[f"node{number}.example:8080"] = f"127.0.0.1:{node.http_port}"
            node.headers = {"Authorization": f"Bearer {token}"}

    def move_in(self, config: dict[str, Any]) -> None:
        """Mirror Patroni's configuration from an etcd."""
        etcd, mirror = self.start_etcd(), self.make_node("mirror")
        self.places["http://etcd1.example:2379"] = etcd.url
        credentials, command = guide(PAGE, "Move in")
        self.type(credentials, f"etcdctl --endpoints {etcd.url} put /service/db/config '{json.dumps(config)}'")
        mirror.command = (*RAFTKV, *self.localized(command).split()[1:])
        mirror.start()
        self.wait_until(lambda: re.search(r"lag\D*0\b", mirror.log()), "the mirror")
        mirror.stop()
        self.type(f"{command} --check")
        etcd.kill()

    def start_tenant(self, name: str) -> Apiserver:
        servers, *flags = self.localized(blocks(PAGE, "Add tenants", "text")[0].replace("blue", name)).split()
        apiserver = self.make_apiserver(name)
        apiserver.start(servers.partition("=")[2].split(","), *flags, "--event-ttl=90s")
        self.wait_until(apiserver.is_ready, name, 300)
        apiserver.call("POST", CONFIG_MAPS, config_map("same", f"{PLANTED} {name}"))
        return apiserver

    def move_out(self, blue: Apiserver, written: list[str]) -> None:
        """Move a control plane to a closed etcd, with an event whose lease has to end there."""
        save, convert, restore, *removal = guide(PAGE, "Move out")
        before = [blue.call("GET", kind)["items"] for kind in KINDS]
        self.assertLess({*written}, {each["metadata"]["name"] for each in before[0]})
        blue.call("POST", EVENTS, {"metadata": {"name": "leased"}, "involvedObject": {"namespace": "default"}})
        blue.kill()
        (self.folder / "passwords").write_text(f"alice:{BCRYPT_HASH}\n")
        self.type(save, convert, restore)
        planted = re.findall(f"{PLANTED} (blue|green)".encode(), (self.folder / "etcd.db").read_bytes())
        self.assertEqual(planted, [b"blue"])

        names = "-subj /CN=blue -addext subjectAltName=IP:127.0.0.1"  # one certificate is CA, server and client
        self.type(f"openssl req -x509 -newkey rsa:2048 -nodes {names} -keyout etcd.key -out etcd.crt")
        crt, key, etcd = self.folder / "etcd.crt", self.folder / "etcd.key", self.make_node("new-etcd")
        etcd.tls = ssl.create_default_context(cafile=crt)
        etcd.command = (
            *(etcd_program("etcd", self.etcd_version), f"--data-dir={etcd.data_dir}", "--auto-compaction-retention=1h"),
            *(f"--listen-client-urls={etcd.url}", f"--advertise-client-urls={etcd.url}", "--client-cert-auth"),
            *(f"--trusted-ca-file={crt}", f"--cert-file={crt}", f"--key-file={key}"),
            f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
        )
        etcd.start()
        read = f"etcdctl --endpoints {etcd.url} --cacert {crt} --cert {crt} --key {key} get -w json"
        self.assertIn('"lease":', self.type(f"{read} /registry/events/default/leased"))
        blue.start(
            [etcd],
            f"--etcd-cafile={crt}",
            f"--etcd-certfile={crt}",
            f"--etcd-keyfile={key}",
            "--etcd-compaction-interval=0",
        )
        self.wait_until(blue.is_ready, "blue on etcd", 300)
        self.assertEqual([blue.call("GET", kind)["items"] for kind in KINDS], before)
        blue.call("POST", CONFIG_MAPS, config_map("moved"))
        self.type(*removal)
        self.wait_until(lambda: blue.request("GET", f"{EVENTS}/leased").status == 404, "the end of the lease", 180)

    # -- disturbances ------------------------------------------------------------------------------------------------

    def keep_writing(self, apiserver: Apiserver, written: list[str], is_over: Event) -> None:
        """Create objects, and note the acknowledged ones. Only the loss of a node may fail a request."""
        for number in count():
            if is_over.wait(0.5):
                return
            response = apiserver.request("POST", CONFIG_MAPS, config_map(f"blue-{number}"))
            if response.status == 201:
                written.append(f"blue-{number}")
            else:
                self.assertFalse(all(node.is_running for node in self.members), response.body)

    def fill_quota(self, green: Apiserver) -> None:
        self.type("raftkv namespace set green --max-bytes 4MiB --write-bytes-per-second 0")
        responses = [green.request("POST", CONFIG_MAPS, config_map(f"big-{each}", "v" * 10**6)) for each in range(6)]
        self.assertEqual(responses[0].status, 201)
        self.assertIn(b"mvcc: database space exceeded", responses[-1].body)

    def rotate_key(self) -> None:
        functions = [each for each in guide("encryption.md", "Turn it on") if "() {" in each]
        functions.append("unset -f curl")  # its time limit is too short for the child processes of an engine
        self.assertRegex(self.type(*functions, *guide("encryption.md", "Rotate the key")), "encryption key +k2")
        for node in self.members:
            self.wait_until(lambda node=node: node.status()["encryption"]["in_use"] == ["k2"], "the new key")

    def kill_leader(self) -> None:
        self.leader(self.members).kill()
        self.leader(self.members)

    # -- Patroni -----------------------------------------------------------------------------------------------------

    def start_patroni(self) -> Node:
        """PostgreSQL does not run as root, and other users may have no access to this test's Python and folder."""
        home, patroni, self.sql_port = Path(tempfile.mkdtemp()), self.make_node("patroni"), free_port()
        self.addCleanup(shutil.rmtree, home, ignore_errors=True)
        subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", home], check=True)
        install = (sys.executable, "-m", "pip", "--python", f"{home}/bin/python", "install", "-q", "--no-compile")
        subprocess.run([*install, "patroni[etcd3]==4.1.*", "psycopg2-binary"], env=environment(), check=True)
        password = (self.folder / "db.password").read_text().strip()
        settings = yaml.safe_load(self.localized(blocks(PAGE, "Add tenants", "yaml")[0]).replace("PASSWORD", password))
        settings["etcd3"]["cacert"] = shutil.copy(settings["etcd3"]["cacert"], home)
        settings |= {
            "scope": "db",
            "name": "first",
            "bootstrap": {"dcs": {}},
            "restapi": dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{patroni.http_port}"),
            "postgresql": {
                **dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{self.sql_port}"),
                "data_dir": f"{home}/data",
                "bin_dir": str(self.postgres),
                "pgpass": f"{home}/pgpass",
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "parameters": {"unix_socket_directories": str(home)},
            },
        }
        (home / "patroni.yaml").write_text(yaml.safe_dump(settings))
        subprocess.run(["chown", "-hR", "nobody", home], check=True)
        patroni.command = (
            *("setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-i", "-C", str(home)),
            *("PATH=/usr/bin:/bin", "bin/patroni", "patroni.yaml"),
        )
        patroni.start()
        self.addCleanup(patroni.stop)  # which stops PostgreSQL
        return patroni

    def sql(self, query: str) -> Any:
        """Return the single value of a query; ``None`` while PostgreSQL is down."""
        with (
            contextlib.suppress(psycopg2.OperationalError),
            closing(psycopg2.connect(f"postgresql://postgres@127.0.0.1:{self.sql_port}")) as connection,
        ):
            cursor = connection.cursor()
            cursor.execute(query)
            return cursor.fetchone()[0]
        return None

    def change_postgres(self, patroni: Node, size: str) -> None:
        """Change a setting, which Patroni writes to the cluster and receives through its watch."""
        response = patroni.request("PATCH", "/config", {"postgresql": {"parameters": {"work_mem": size}}}, limit=60)
        self.assertEqual(response.status, 200, patroni.log()[-3000:])
        self.wait_until(lambda: self.sql("SHOW work_mem") == size, "the new setting")
        self.assertEqual(patroni.request("GET", "/primary").status, 200)
