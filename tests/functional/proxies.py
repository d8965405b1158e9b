"""Runs HTTP proxies in front of nodes."""

import contextlib
import os
import shutil
import socket
import subprocess

from tests.functional.processes import FunctionalTestCase, Node, free_port

NGINX = shutil.which("nginx")

NGINX_CONF = """
{user}
daemon off;
pid {folder}/nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/temp;
    proxy_cache_path {folder}/cache keys_zone=all:1m;
    fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    upstream nodes {{
        {servers}
    }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://nodes;
            {settings}
        }}
    }}
}}
"""


class ProxyTestCase(FunctionalTestCase):
    """A test with a proxy between client and node."""

    def run_proxy(self, port: int, *command: str) -> None:
        """Run a program that listens on a port, until the end of the test."""
        with (self.folder / "proxy.out").open("ab") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)

        def end() -> None:
            process.terminate()
            process.wait(30)

        self.addCleanup(end)

        def listens() -> bool:
            if process.poll() is not None:
                self.fail((self.folder / "proxy.out").read_text(errors="replace"))
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=5):
                return True
            return False

        self.wait_until(listens, f"{command[0]} to listen")

    def run_nginx(self, settings: str, *nodes: Node) -> int:
        """Run nginx in front of nodes, and return its port.

        :param settings: of the location that is passed on.
        """
        port = free_port()
        conf = self.folder / "nginx.conf"
        # Without max_fails nginx would leave a node that was restarted alone for ten seconds.
        servers = "".join(f"server 127.0.0.1:{node.http_port} max_fails=0; " for node in nodes)
        user = "user root;" if os.geteuid() == 0 else ""
        conf.write_text(NGINX_CONF.format(user=user, folder=self.folder, port=port, servers=servers, settings=settings))
        self.run_proxy(port, str(NGINX), "-p", str(self.folder), "-c", str(conf))
        return port

    def started(self) -> Node:
        """Return a node that is ready."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        return node
