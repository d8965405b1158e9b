"""The PodMonitor's settings in a real Prometheus, with the manual's certificates, accounts and secret.

No operator runs: the test translates the fields as the operator does, which copies a secret's text unchanged.
"""

import base64
import json
import shlex
import ssl
import subprocess
from typing import Any

import yaml

from tests.functional.canaries import PASSWORD
from tests.functional.kubernetes import kubernetes_program
from tests.functional.manual_commands import guide
from tests.functional.processes import RAFTKV, ROOT, STEADY, environment, free_port
from tests.functional.prometheus import FILES, PrometheusTestCase

MONITOR = yaml.safe_load((FILES / "pod-monitor.yaml").read_text())
[ENDPOINT] = MONITOR["spec"]["podMetricsEndpoints"]


def of_manifest(kind: str) -> Any:
    """Return the only object of a kind in the manifest."""
    objects = yaml.safe_load_all((ROOT / "deploy" / "kubernetes" / "raftkv.yaml").read_text())
    [found] = (each for each in objects if each["kind"] == kind)
    return found


class PodMonitorTests(PrometheusTestCase):
    """``deploy/prometheus/pod-monitor.yaml``."""

    def shell(self, *commands: str) -> str:
        """Run commands of the manual, and return their output. kubectl only prints what it would create."""
        kubectl = kubernetes_program("kubectl")
        functions = [
            f'raftkv() {{ {shlex.join(RAFTKV)} "$@" <<< {shlex.quote(PASSWORD)}; }}',
            f'kubectl() {{ {shlex.quote(kubectl)} --kubeconfig=/dev/null "$@" --dry-run=client -o json; }}',
        ]
        script = ["bash", "-eo", "pipefail", "-c", "\n".join([*functions, *commands])]
        variables = environment({"RAFTKV_ADDRESSES": "unix:data/raftkv-0/control.sock"})
        done = subprocess.run(script, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def test_selected(self) -> None:
        """It selects the manifest's pods, and their port for HTTP."""
        pod = of_manifest("StatefulSet")["spec"]["template"]
        self.assertLessEqual(MONITOR["spec"]["selector"]["matchLabels"].items(), pod["metadata"]["labels"].items())
        self.assertIn({"name": ENDPOINT["port"], "containerPort": 8080}, pod["spec"]["containers"][0]["ports"])

    def test_scraped(self) -> None:
        """All nodes are scraped, and also the last one after a lost majority, which fires the critical alert."""
        (self.folder / "deploy").symlink_to(ROOT / "deploy")
        self.shell(*(command for command in guide("kubernetes.md", "Installation") if "kubectl" not in command))
        tls = yaml.safe_load(of_manifest("ConfigMap")["data"]["node.yaml"])["tls"] | {"dir": "certs/pods"}
        peers = {f"raftkv-{number}": f"127.0.0.1:{free_port()}" for number in range(3)}
        nodes = [self.make_node(name, peers=peers, auth={"initial": "accounts.yaml"}, **STEADY) for name in peers]
        for node in nodes:
            node.configure(tls=tls)
            node.tls = ssl.create_default_context(cafile=self.folder / "certs" / "ca.crt")
            node.tls.check_hostname = False
            node.start()
        self.wait_ready(*nodes)
        create_secret, _ = guide("monitoring.md", "The Prometheus operator")
        self.shell(*guide("monitoring.md", "Prometheus and Grafana"))
        secret = json.loads(self.shell(create_secret))

        def text_of(reference: dict[str, str]) -> str:
            self.assertEqual(reference["name"], secret["metadata"]["name"])
            return base64.b64decode(secret["data"][reference["key"]]).decode()

        (self.folder / "mounted.crt").write_text(text_of(ENDPOINT["tlsConfig"]["ca"]["secret"]))
        labels = {"job": f"default/{MONITOR['metadata']['name']}", "namespace": "default"}
        job = {
            "job_name": "podMonitor",
            "scheme": ENDPOINT["scheme"],
            "tls_config": {"ca_file": "mounted.crt", "server_name": ENDPOINT["tlsConfig"]["serverName"]},
            "authorization": {"credentials": text_of(ENDPOINT["authorization"]["credentials"])},
            "static_configs": [{"targets": [f"127.0.0.1:{node.http_port}" for node in nodes], "labels": labels}],
        }
        intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        self.write_rules(500)
        self.start_prometheus(json.dumps({"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": [job]}))
        self.wait_until(lambda: len(self.query("raftkv_ready == 1")) == 3, "three scraped nodes")
        for node in nodes[1:]:
            node.kill()
        self.wait_until(lambda: self.firing() == {"NoLeader", "NodeDown", "NoBackup"}, "the alerts")
        self.wait_until(lambda: self.query("raftkv_has_leader == 0"), "a scrape without a leader")
