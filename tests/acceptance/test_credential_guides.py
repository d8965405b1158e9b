"""The manual's steps for credentials and for a mistaken write. The commands come from the pages."""

import json
import re
import shutil
import ssl
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

from twisted.internet.threads import deferToThread

from raftkv.client import CertificateRefused
from raftkv.client.routing.client_credentials import token_in_file
from raftkv.client.sync import KVClient
from raftkv.errors import Unauthenticated
from raftkv.transport.certificate_authority import CertificateFolder
from raftkv.transport.certificate_files import read_certificates
from tests.functional.canaries import PASSWORD
from tests.functional.load_test_case import LoadTestCase
from tests.functional.manual_commands import PRELUDE
from tests.functional.processes import ROOT, STEADY, Node, environment, free_port

#: A folder stands for each machine.
MACHINES = """
distribute() { for n in node?; do rm -f $n/etc/raftkv/tls/crl.pem; cp certs/$n/* $n/etc/raftkv/tls/; done; }
"""
#: Counts the errors of a lock, a watch, a cache and new connections, until its input ends.
PROGRAM = """
import json, select, sys
from raftkv.client.sync import KVClient
from raftkv.errors import RaftKVError

urls, files = sys.argv[1:], {"ca": "app/ca.crt", "cert": "app/app.crt", "key": "app/app.key"}
rounds, errors = 0, []
with KVClient(urls, timeout=30, **files) as client, client.lock("app/lock", ttl=30) as lock:
    with client.watch(key="app/n") as events, client.cache("app/") as cache:
        print("ready", flush=True)
        while not select.select([sys.stdin], [], [], 0.2)[0]:
            rounds += 1
            try:
                client.set("app/n", str(rounds), lock=lock)
                assert next(events).record.text == str(rounds)
                cache.get("app/n")
                with KVClient(urls[rounds % len(urls)], timeout=30, follow_leader=False, **files) as new:
                    assert new.get("app/n") == str(rounds)
            except RaftKVError as error:
                errors.append(repr(error))
print(json.dumps({"rounds": rounds, "errors": errors}))
"""


def section(page: str, heading: str) -> str:
    """Return a section of a page, without its subsections."""
    return (ROOT / "docs" / page).read_text().split(f"# {heading}\n")[1].partition("\n##")[0]


def commands_in(text: str) -> list[str]:
    """Return the commands of a text, from its sentences and its blocks."""
    return [inline or line for inline, line in re.findall(r"(?m)`(raftkv [^`]+)`|^ *\$ (.*)", text)]


def steps(page: str, heading: str) -> list[list[str]]:
    """Return the commands of each numbered step of a section."""
    return [commands_in(each) for each in re.split(r"(?m)^\d\. ", section(page, heading))[1:]]


class GuideTestCase(LoadTestCase):
    """An operator's shell beside a cluster."""

    timeout = 900

    def type(self, *commands: str, status: int = 0) -> str:
        """Run commands in one shell, and return their output."""
        done = subprocess.run(
            ["bash", "-c", PRELUDE + MACHINES + "\n".join(commands).replace("raftkv deploy", "distribute")],
            cwd=self.folder,
            env=environment({**self.variables, "PYTHON": sys.executable}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        self.assertEqual(done.returncode, status, f"{commands}\n{done.stdout}{done.stderr}")
        return done.stdout

    def start_closed(self, size: int) -> None:
        """Start a closed cluster. Each node has a copy of its certificates, and the shell is an administrator's."""
        peers = {f"node{number}": f"127.0.0.1:{free_port()}" for number in range(1, size + 1)}
        for name in peers:
            node = self.make_node(name, peers=peers, tls=True, **STEADY)
            shutil.copytree(self.certs.path / name, self.tls_dir(node))
            node.configure(tls={"dir": str(self.tls_dir(node))})
            node.start()
        self.wait_ready(*self.nodes)
        self.urls = [node.url for node in self.nodes]
        self.variables = {"RAFTKV_ADDRESSES": "unix:data/node1/control.sock"}
        self.nodes[0].control("PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": PASSWORD})
        self.type("raftkv role add app --grant read,write,lock:")
        login = {"user": "alice", "password": PASSWORD}
        token = self.nodes[0].control("POST", "/v1/auth/login", login).json["token"]
        self.type("raftkv auth close")
        for node in self.nodes:
            node.headers["Authorization"] = f"Bearer {token}"
        self.ca = str(self.certs.authority_path)
        self.variables = {"RAFTKV_ADDRESSES": ",".join(self.urls), "RAFTKV_CA": self.ca, "RAFTKV_TOKEN": token}

    def tls_dir(self, node: Node) -> Path:
        """Return the folder with the certificates on a node's machine."""
        return self.folder / node.name / "etc/raftkv/tls"

    def change_files(self, *commands: str) -> None:
        """Run commands, and wait until every node has loaded the files that they leave."""
        before = {node: node.log().count("tls.crt: uri:") for node in self.nodes}
        self.type(*commands)
        for node, loads in before.items():
            self.wait_until(
                lambda node=node, loads=loads: node.log().count("tls.crt: uri:") > loads and not self.alarms(node),
                f"{node.name} to load its files",
            )

    def alarms(self, node: Node) -> list[str]:
        """Return the alarms of a node."""
        return node.control("GET", "/v1/status").json["alarms"]

    def client(self, **credentials: Any) -> KVClient:
        """Return a client, which is closed after the test."""
        return self.enterContext(KVClient(self.urls, **{"ca": self.ca, "timeout": 20, **credentials}))

    def certificate(self, user: str, folder: str = "certs") -> dict[str, Path]:
        """Return the keywords of a client that logs in with a certificate."""
        path = self.folder / folder / "users" / f"{user}.crt"
        return {"cert": path, "key": path.with_suffix(".key")}


class AccountTests(GuideTestCase):
    """``docs/accounts.md`` and ``docs/tenants.md``."""

    def setUp(self) -> None:
        super().setUp()
        self.start_closed(1)

    def new_token(self, line: str = "token add web", **variables: str) -> tuple[str, str]:
        """Return the secret and the id of a new token."""
        (created,) = self.documents(line, **variables)
        return created["token"], created["id"]

    async def test_rotated_token(self) -> None:
        """No request is refused during a rotation, and a restore of the last step's backup keeps the new token."""
        (add,), _, (remove,), (save,) = steps("accounts.md", "Revoke or rotate a token")
        self.type("raftkv user add web --role app --no-password")
        (old, old_id), file = self.new_token(), self.folder / "web.token"
        file.write_text(old)
        await self.switch_load(ca=self.ca, token=lambda: token_in_file(str(file)))
        file.write_text(await self.step(self.type, add))
        await self.step(self.type, remove.replace("ID", old_id), save)
        await self.finish()

        (node,) = self.nodes
        node.stop()
        shutil.rmtree(node.data_dir)
        self.type(f"raftkv snapshot restore backup.snapshot --config {node.path}")
        node.start()
        self.wait_ready(node)
        self.client(token=file.read_text()).set("key", "value")
        self.assertRaises(Unauthenticated, self.client(token=old).get, "key")

    def test_leaked_token(self) -> None:
        """The leaked token creates no other. The steps end it, and keep the known ones."""
        (listing, remove), (add,), (audit,) = steps("accounts.md", "A leaked token")
        self.type("raftkv user add web --role app --no-password")
        known, _ = self.new_token()
        leaked, leaked_id = self.new_token("token add web --ttl 1h")
        self.assertIn("cannot create tokens", self.call("token add", RAFTKV_TOKEN=leaked, status=1))
        self.client(token=leaked).set("planted", "value")

        self.assertIn(leaked_id, self.type(listing))
        new = self.type(remove.replace("ID", leaked_id), add).splitlines()[-1]
        self.assertRaises(Unauthenticated, self.client(token=leaked).get, "planted")
        for token in (known, new):
            self.assertEqual(self.client(token=token).get("planted"), "value")
        self.assertIn("planted", self.type(audit))

    async def test_password(self) -> None:
        """No call is refused while a program gets a new password, and the old one ends."""
        _, (change,) = steps("accounts.md", "A program's password")
        file = self.folder / "web.password"
        file.write_text(PASSWORD)
        self.type("raftkv user add web --role app < web.password")
        await self.switch_load(ca=self.ca, user="web", password=file.read_text)
        await self.loads[-1].wait_for_writes(20)
        await self.step(file.write_text, f"{PASSWORD}-new")
        await self.step(self.type, change)
        await self.finish()
        self.assertRaises(Unauthenticated, self.client(user="web", password=PASSWORD).get, "key")

    def test_person_leaves(self) -> None:
        """The credentials, locks and leases end, and the certificate does not log in as a later user of that name."""
        (remove,), (revoke,), (locks, leases, release, end), _ = steps("accounts.md", "A person who leaves")
        self.type(f"raftkv user add bob --role app <<< {PASSWORD}", "raftkv certs user bob")
        token, _ = self.new_token("token add bob")
        bob = self.client(token=token)
        lease = bob.grant_lease(86_400).id
        bob.set("laptop", "bob", lease=lease)
        bob.request("POST", "/v1/locks/deploy", {"ttl": 86_400})

        self.type(remove)
        for credentials in ({"token": token}, {"user": "bob", "password": PASSWORD}, self.certificate("bob")):
            self.assertRaises(Unauthenticated, self.client(**credentials).get, "laptop")
        self.type("raftkv user add bob --role admin --no-password")
        self.assertEqual(self.client(**self.certificate("bob")).get("laptop"), "bob")

        self.change_files(revoke, "cp certs/crl.pem node1/etc/raftkv/tls/")
        refusal = self.assertRaises(Unauthenticated, self.client(**self.certificate("bob")).get, "laptop")
        self.assertIn("is revoked", str(refusal))

        self.assertIn("deploy", self.type(locks))
        self.assertRegex(self.type(leases), rf"(?m)^ *{lease} ")
        self.type(release.replace("NAME", "deploy"), end.replace("ID", str(lease)))
        self.assertNotIn("deploy", self.type(locks))
        self.assertIsNone(self.nodes[0].get("laptop"))

    def test_tenant_leaves(self) -> None:
        """The certificate of a removed tenant does not log in as the next one of that name."""
        add = commands_in(section("tenants.md", "Add tenants"))
        self.type(
            *(each.replace("blue green db", "blue").replace("blue green", "blue") for each in add if "blue" in each)
        )
        _, _, _, *removal = commands_in(section("tenants.md", "Move out"))
        self.change_files(*removal, "cp certs/crl.pem node1/etc/raftkv/tls/")
        self.type("raftkv user add blue --role app --no-password")
        self.assertRaises(Unauthenticated, self.client(**self.certificate("blue")).get, "key")


class CertificateTests(GuideTestCase):
    """``docs/security.md``."""

    def test_yearly_renewal(self) -> None:
        """The renewal at the alarm includes a user's certificate that would end before the next alarm."""
        now = self.certs.now
        self.certs = CertificateFolder(self.certs.path, now=now - timedelta(days=340))
        self.start_closed(3)
        CertificateFolder(self.certs.path, now=now - timedelta(days=250)).add_user("app")
        self.type("raftkv user add app --role app --no-password")
        app = self.client(**self.certificate("app"))
        app.set("key", "value")
        self.assertEqual([self.alarms(node) for node in self.nodes], [["certificate"]] * 3)

        self.change_files(*commands_in(section("security.md", "Renew the certificates")))
        for path in (self.certs.user_path("app"), *(self.tls_dir(node) / "tls.crt" for node in self.nodes)):
            self.assertGreater(read_certificates(path)[0].not_valid_after_utc, now + timedelta(days=364), path)
        for client in (app, self.client(**self.certificate("app"))):
            self.assertEqual(client.get("key"), "value")

    async def test_new_authority(self) -> None:
        """Programs get no error while the CA is replaced. Then the nodes refuse the old one, and can start again."""
        trust_both, replace, remove_old = steps("security.md", "Replace the CA")
        self.start_closed(3)
        self.type("raftkv user add app --role app --no-password", "raftkv certs user app", "raftkv certs user bob")
        self.change_files("raftkv certs revoke bob", "for n in node?; do cp certs/crl.pem $n/etc/raftkv/tls/; done")
        self.type("mkdir app", "cp certs/ca.crt certs/users/app.* app/", "cp -r certs old-certs")
        self.variables = {**self.variables, "RAFTKV_CA": "app/ca.crt"}
        files = self.folder / "app"
        program = self.spawn("-c", PROGRAM, *self.urls, command=[sys.executable], stdin=subprocess.PIPE)
        self.assertEqual(program.stdout.readline(), "ready\n")
        await self.switch_load(ca=files / "ca.crt", cert=files / "app.crt", key=files / "app.key")

        for commands, for_clients in (
            (trust_both, "cp certs/ca.crt app/new && mv app/new app/ca.crt"),
            (replace, "cp -r app next && cp certs/users/app.* next/ && mv next/app.* app/"),
            (remove_old, "cp certs/ca.crt app/new && mv app/new app/ca.crt"),
        ):
            await self.step(self.change_files, *commands)
            await self.step(self.type, for_clients)
            self.assertRegex(await self.step(self.type, "raftkv doctor || true"), "(?m)^ok +alarms")
        output, _ = await deferToThread(program.communicate, "", 120)
        self.assertEqual(program.returncode, 0, output)
        counts = json.loads(output.splitlines()[-1])
        self.assertEqual(counts["errors"], [])
        self.assertGreater(counts["rounds"], 10)

        for node in self.nodes:
            node.tls = ssl.create_default_context(cafile=self.ca)
        await self.finish()
        self.assertRaises(CertificateRefused, self.client(**self.certificate("app", "old-certs")).get, "app/n")
        for node in self.nodes:
            self.assertEqual(node.stop(), 0)
            node.start()
            self.wait_ready(node)


class MistakenWriteTests(GuideTestCase):
    """``docs/troubleshooting.md``."""

    def setUp(self) -> None:
        super().setUp()
        self.start_node()
        self.store = self.enterContext(KVClient(self.nodes[0].url))
        commands = commands_in(section("troubleshooting.md", "Mistaken writes"))
        self.undo, *self.others = (each for each in commands if "--revision" in each)

    def undo_to(self, revision: int, *, status: int = 0) -> None:
        """Run the page's command for one key."""
        self.type(self.undo.replace("--revision 1", f"--revision {revision}"), status=status)

    def test_one_key(self) -> None:
        """The key gets its exact bytes back, and a key whose name begins with it keeps its change."""
        self.store.set("greeting_beta", "old")
        for number, value in enumerate((b"hello", b"line\r\n\n", b"", bytes(range(256)) * 4096)):
            revision = self.store.set("greeting", value).revision
            self.store.set("greeting", "mistyped")
            self.store.set("greeting_beta", f"intended {number}")
            self.undo_to(revision)
            self.assertEqual(self.store.get_record("greeting").value, value)
            self.assertEqual(self.store.get("greeting_beta"), f"intended {number}")

    def test_failing_read(self) -> None:
        """Nothing changes if the key did not exist at the revision, or if that is in the future or compacted."""
        self.store.set("other", "value")
        for value in ("hello", "mistyped"):
            last = self.store.set("greeting", value).revision
        self.undo_to(1, status=1)
        self.undo_to(last + 1, status=1)
        self.type(f"raftkv compact {last}")
        self.undo_to(last - 1, status=1)
        self.assertEqual(self.store.get_record("greeting").mod_revision, last)

    def test_prefix(self) -> None:
        """The command for many keys reverts all of them, keeps newer ones, and changes nothing if its read fails."""
        command = self.others[0].replace("PREFIX", "flags/")
        for key, value in (("a", "old"), ("b", "old"), ("a", "new"), ("b", "new"), ("c", "new")):
            self.store.set(f"flags/{key}", value)
        self.type(command.replace(" N ", " 9 "), status=1)
        self.assertEqual(self.store.page(prefix="flags/").revision, 5)
        self.type(command.replace(" N ", " 2 "))
        self.assertEqual([each.text for each in self.store.range(prefix="flags/")], ["old", "old", "new"])
