"""Secrets of a closed cluster: where they must not appear, who cannot use them, and what a backup keeps."""

import base64
import contextlib
import socket
import ssl
from typing import Any

from raftkv.protocols.rpc_port.rpc_messages import CALL
from tests.functional.canaries import PASSWORD, secrets_in
from tests.functional.commands import CommandTestCase
from tests.functional.processes import Node
from tests.functional.raw_connections import ask, frame, hello

FIELDS = ('"password":"%s"', '"password":["%s"]', '"password":%s', '"pass":"%s"', '"password_hash":"%s"')


def basic(user: str, password: str) -> str:
    """Return the value of ``Authorization``."""
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


class SecretTests(CommandTestCase):
    """One closed node."""

    def closed_node(self, **settings: Any) -> Node:
        """Return a closed node with the administrator alice."""
        (node,) = self.make_cluster(1, **settings)
        node.control("PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": PASSWORD})
        self.assertEqual(node.control("POST", "/v1/auth/close").json, {"open": False})
        return node

    def token(self, node: Node, user: str) -> str:
        """Return a new token."""
        return str(node.control("POST", "/v1/auth/tokens", {"user": user}).json["token"])

    def test_search(self) -> None:
        """The search after each test finds each kind of secret in logs and data directories."""
        secrets = (PASSWORD, "rkv_" + "a" * 43, "BEGIN PRIVATE KEY", *(basic("u" * n, PASSWORD) for n in (1, 2, 3)))
        node = self.make_node()
        node.data_dir.mkdir(parents=True)
        for path in (node.output, node.data_dir / "meta"):
            for secret in secrets:
                path.write_text(secret)
                self.assertEqual(len(self.leaked_secrets()), 1, secret)
                path.unlink()

    def test_b71_canaries(self) -> None:
        """Right, wrong and misplaced secrets are not in errors, metrics, ps, logs or the data directory (B71)."""
        node = self.closed_node(tls=True, httpAccessLog=True, audit={"file": "audit.log", "level": "all"})
        token, wrong, shown = self.token(node, "alice"), PASSWORD + "x", []

        def connect(port: int) -> socket.socket:
            assert node.tls is not None
            return node.tls.wrap_socket(socket.create_connection(("127.0.0.1", port), 20), server_hostname="localhost")

        for value in (
            *(basic("alice", PASSWORD), basic("alice", wrong), basic(PASSWORD, "alice"), basic(token, "")),
            *(f"Bearer {token}", f"Bearer {token}x", f"Digest {token}", f"Basic {PASSWORD}", token),
        ):
            for path, body in (("/set", {"key": "k", "value": "v"}), ("/v3/kv/range", {"key": "aw=="})):
                shown.append(node.request("POST", path, body, headers={"Authorization": value}).body)
        node.headers = {"Authorization": f"Bearer {token}"}
        for method, path, name in (
            ("POST", "/v1/auth/login", '"user":"bob",'),
            ("POST", "/v3/auth/authenticate", '"name":"bob",'),
            ("PUT", "/v1/auth/users/bob", ""),
        ):
            shown += [node.request(method, path, f"{{{name}{field % wrong}}}").body for field in FIELDS]
        queries = (f"token={token}", f"access_token={token}", f"password={PASSWORD}")
        shown += [node.request("GET", f"/get?key=k&{query}").body for query in queries]
        shown.append(node.request("DELETE", f"/v1/auth/tokens/{token}").body)
        for head in (
            f"GET / HTTP/1.0\r\nAuthorization Bearer {token}",
            f"GET / HTTP/1.0\r\nAuthorization: {basic('alice', PASSWORD)}\x01",
            f"GET / HTTP/1.0\r\nAuthorization: Bearer\r\n {token}",
            f"GET https://alice:{PASSWORD}@localhost/get?key=k HTTP/1.0",
        ):
            with connect(node.http_port) as connection:
                connection.sendall(f"{head}\r\n\r\n".encode())
                shown.append(connection.recv(65536))
        for arguments in ({"token": token}, {"token": [token]}, {"user": "alice", "password": wrong}, [wrong]):
            with connect(node.rpc_port) as connection, contextlib.suppress(ConnectionError, ssl.SSLError):
                ask(connection, hello("client"))
                connection.sendall(frame(CALL, 1, "login", arguments))
                shown.append(connection.recv(65536))
        (self.certs.path / "n1" / "ca.crt").write_bytes((self.certs.path / "ca.key").read_bytes())
        shown.append(node.request("POST", "/v1/reload").body)
        for path in ("/metrics", "/v1/status", "/v1/audit", "/v1/auth/users", "/v1/auth/tokens", "/v1/auth/callers"):
            response = node.request("GET", path)
            self.assertEqual(response.status, 200, path)
            shown.append(response.body)

        self.variables = {"RAFTKV_TOKEN": token, "RAFTKV_CA": str(self.certs.authority_path)}
        done = self.raftkv("lock", "job", "-a", node.url, "--", "sh", "-c", "cat /proc/$PPID/cmdline")
        self.assertIn("job", done.stdout)
        self.assertEqual(node.stop(), 0)
        self.assertIn("alice", (self.folder / "audit.log").read_text())
        shown.append((done.stdout + done.stderr).encode())
        self.assertEqual([found for each in shown for found in secrets_in(each)], [])

    def test_b86_foreign_pages(self) -> None:
        """Form posts of foreign pages are 403 with and without the cookie; own pages and programs pass (B86)."""
        node = self.closed_node(httpHosts="localhost")
        own = {"Host": "kv.example", "Origin": "http://kv.example"}  # a closed cluster accepts any Host
        login = node.request(
            "POST", "/v1/auth/login", {"user": "alice", "password": PASSWORD, "cookie": True}, headers=own
        )
        cookie = {"Cookie": login.headers["set-cookie"].partition(";")[0]}
        node.headers = {"Content-Type": "application/x-www-form-urlencoded"}
        for headers, status in (
            ({**own, "Origin": "http://other.example"}, 403),
            ({**own, **cookie, "Origin": "http://other.example"}, 403),
            ({**own, **cookie, "Origin": "http://kv.example:81"}, 403),
            ({**own, **cookie, "Origin": "null"}, 403),
            ({**cookie, "Sec-Fetch-Site": "cross-site"}, 403),
            (own, 401),
            ({**own, **cookie}, 200),
            ({"Authorization": basic("alice", PASSWORD)}, 200),
        ):
            for path in ("/set", "/v1/reload"):
                self.assertEqual(
                    node.request("POST", path, {"key": "k", "value": "v"}, headers=headers).status, status, headers
                )

    def test_b89_backup(self) -> None:
        """Only the right backup gets one. The restored cluster is closed, with accounts and control socket (B89)."""
        node, tokens, file = self.closed_node(), {}, self.folder / "backup.snapshot"
        everything = {"grants": [{"prefix": "", "rights": ["read", "write"]}], "cluster": ["monitor", "operate"]}
        for name, role in (("app", everything), ("saver", {"cluster": ["backup"]})):
            node.control("PUT", f"/v1/auth/roles/{name}", role)
            node.control("PUT", f"/v1/auth/users/{name}", {"roles": [name]})
            tokens[name] = self.token(node, name)
        node.control("PUT", "/v1/kv/k", b"v")
        self.assertEqual(node.request("GET", "/v1/snapshots/latest").status, 401)
        save = f"snapshot save {file} -a {node.url}"
        self.assertIn("right backup", self.call(save, status=1, RAFTKV_TOKEN=tokens["app"]))
        self.call(save, RAFTKV_TOKEN=tokens["saver"])
        node.kill()

        restored = self.make_node("m1")
        with contextlib.chdir(self.folder):
            self.call(f"snapshot restore {file} --config {restored.path}")
        restored.start()
        self.wait_ready(restored)
        self.assertEqual(restored.request("GET", "/get?key=k&consistency=stale").status, 401)
        self.assertEqual(restored.control("GET", "/get?key=k").json["value"], "v")
        for value in (basic("alice", PASSWORD), f"Bearer {tokens['app']}"):
            restored.headers = {"Authorization": value}
            self.assertEqual(restored.get("k"), "v")
