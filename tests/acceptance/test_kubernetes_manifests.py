"""The page about Kubernetes, with a real kubectl and kube-apiserver. Plain processes stand in for the pods."""

import base64
import json
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from tests.acceptance.container_processes import HEALTH_CHECK, HOST, ContainerTestCase
from tests.functional.canaries import PASSWORD
from tests.functional.kubernetes import KubernetesTestCase, kubernetes_program
from tests.functional.manual_commands import commands_of
from tests.functional.processes import RAFTKV, ROOT, environment

PAGE = ROOT / "docs" / "kubernetes.md"
PODS = ("raftkv-0", "raftkv-1", "raftkv-2")

#: No controller runs, so nothing is waited for: the test starts and stops the pods after each command.
PRELUDE = """
set -e -o pipefail
kubectl() {
    case $1 in
        rollout | wait) ;;
        exec) [ "$2" != -i ] || shift; sh "exec-$2" "${@:4}" ;;
        *) "$KUBECTL" --warnings-as-errors --cache-dir=cache "$@" ;;
    esac
}
"""

#: Prints the duration of each write. It ends at the first one that fails.
WRITER = """
import os, sys, time
from raftkv.client.sync import KVClient
client = KVClient(*sys.argv[1:], ca="/etc/raftkv/ca.crt", user="admin", password=os.environ["PASSWORD"])
while True:
    began = time.monotonic()
    client.set("written", "v")
    print(f"{time.monotonic() - began:.3f}", flush=True)
    time.sleep(0.05)
"""


class ManifestTests(ContainerTestCase, KubernetesTestCase):
    """The files in ``deploy/kubernetes``."""

    domain = ".raftkv-peers.default.svc"

    def setUp(self) -> None:
        super().setUp()
        store = self.make_node("store", electionTimeout=2, heartbeatInterval=0.2)
        store.start()
        self.wait_ready(store)
        without_controllers = "--disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection"
        self.apiserver = self.start_apiserver([store], without_controllers)
        shutil.copytree(ROOT / "deploy" / "kubernetes", self.folder / "deploy" / "kubernetes")
        self.running: dict[str, Any] = {}  # the container of each pod
        levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        self.shell(f"kubectl label namespace default {' '.join(levels)}")

    def leaked_secrets(self) -> list[str]:
        """The only node in the folder is the store of the apiserver, whose values are Kubernetes' Secrets."""
        return []

    def test_backup_and_recovery(self) -> None:
        """Pods start closed; a backup is restored, and the cluster recovers from the loss of two volumes."""
        self.follow("Installation")
        self.execute(PODS[1], "raftkv", "set", "k", "v")
        self.assert_closed("raftkv.default.svc", PODS[2], "admin")
        self.assertIn("violates PodSecurity", self.shell("! kubectl run unrestricted --image none 2>&1"))

        self.follow("Backups")
        self.execute(PODS[1], "raftkv", "set", "k", "a mistake")
        self.follow("Restore")
        self.assert_closed("raftkv.default.svc", PODS[0], "admin")

        self.follow("Lost majority")
        self.wait_until(lambda: self.voters() == 3, "three voters", 90)
        self.assert_closed("raftkv.default.svc", PODS[2], "admin")

    def test_deleted_manifest(self) -> None:
        """The claim of the backups outlives the manifest."""
        self.follow("Installation")
        self.shell("kubectl delete -f deploy/kubernetes/raftkv.yaml")
        self.assertEqual(self.objects("statefulsets"), {})
        self.assertNotIn("deletionTimestamp", self.objects("persistentvolumeclaims")["raftkv-backups"]["metadata"])

    def test_changes(self) -> None:
        """The cluster survives new addresses, a rolling update, a lost volume, and scaling."""
        self.follow("Installation")
        self.execute(PODS[1], "raftkv", "set", "k", "v")
        self.follow("New certificates")
        self.replace(*PODS)
        self.replace_volume(PODS[2])

        manifest = self.folder / "deploy" / "kubernetes" / "raftkv.yaml"
        text = re.sub(r" +peers:\n( {8}.*\n)+", "", manifest.read_text()).replace("# join:", "join:")
        manifest.write_text(text.replace("replicas: 3", "replicas: 4"))
        self.shell(f"kubectl apply -f {manifest}")
        self.reconcile()
        self.wait_until(lambda: self.voters() == 4, "the new pod to vote", 90)
        for name in reversed(PODS):
            self.replace(name)

        self.replace_volume(PODS[0])
        self.shell("kubectl exec raftkv-1 -- raftkv member remove raftkv-3; kubectl scale sts raftkv --replicas 3")
        self.reconcile()
        self.assertEqual(self.voters(), 3)
        self.assert_closed(PODS[0] + self.domain, PODS[0], "admin")

    def test_stale_names(self) -> None:
        """A rollout and two evictions do not stop writes, if a new pod or the other follower has an old address."""
        self.follow("Installation")
        self.replace(*PODS)  # so that each has a previous address
        self.copy("writer", self.folder / "certs" / "ca.crt", "/etc/raftkv/ca.crt")
        urls = (f"https://{name}{self.domain}:8080" for name in PODS)
        self.start("writer", {"PASSWORD": PASSWORD}, ["python", "-c", WRITER, *urls])
        rollout, evictions = PODS[::-1], PODS[:2]
        for sides in ((), ("new pod",), ("follower",), ("new pod", "follower")):
            for names in (rollout, evictions):
                self.execute(PODS[0], "raftkv", "member", "transfer", PODS[1])
                for name in names:
                    self.replace_with_stale_names(name, sides)
        self.assertIsNone(self.processes["writer"].poll(), self.logs())

    def test_reason(self) -> None:
        """The output of a failed probe says why the pod is not ready. A caller without a login does not learn that."""
        self.follow("Installation")
        self.shell("kubectl scale sts raftkv --replicas 0")
        self.reconcile()
        self.shell("kubectl delete pvc -l app.kubernetes.io/name=raftkv; kubectl scale sts raftkv --replicas 1")
        self.start_and_stop_pods()
        url = f"https://{self.addresses[PODS[0]]}:8080/health"
        self.probe(HOST, "curl", "--fail", "--insecure", f"{url}/live")
        for command in (self.readiness_probe(PODS[0]), HEALTH_CHECK):
            self.assertNotEqual(self.attempt(PODS[0], *command).returncode, 0)
            self.wait_until(lambda c=command: PODS[1] in self.attempt(PODS[0], *c).stdout, "the absent pod's name", 30)
        refusal = json.loads(self.execute(HOST, "curl", "--insecure", f"{url}/ready"))
        self.assertEqual(refusal["error"]["message"], "the node is not ready")

    # -- the operator

    def follow(self, heading: str) -> None:
        """Run the commands of a section of the page."""
        section = PAGE.read_text().split(f"## {heading}\n")[1].partition("\n## ")[0]
        for command in commands_of(section.splitlines()):
            self.shell(command.text)
            is_change = re.match(r"kubectl (apply|create job|delete|patch|scale)", command.text)
            if is_change and self.objects("statefulsets"):
                self.reconcile()

    def shell(self, text: str) -> str:
        """Run a command outside the cluster, and return its output; it must succeed."""
        variables = {"KUBECTL": kubernetes_program("kubectl"), "KUBECONFIG": str(self.apiserver.kubeconfig)}
        done = subprocess.run(
            ["bash", "-c", f'{PRELUDE}raftkv() {{ {shlex.join(RAFTKV)} "$@"; }}\n{text}'],
            cwd=self.folder,
            env=environment(variables),
            input=f"{PASSWORD}\n",
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        self.assertEqual(done.returncode, 0, f"{text}\n{done.stdout}{done.stderr}{self.logs()}")
        return done.stdout

    def voters(self) -> int:
        """Return the number of voters."""
        members = json.loads(self.execute(PODS[0], "raftkv", "member", "list", "--json"))["members"]
        return sum(member["role"] == "voter" for member in members)

    def replace(self, *names: str) -> None:
        """Delete pods, and wait for their successors."""
        for name in names:
            self.end_pod(name)
        self.reconcile()

    def replace_with_stale_names(self, name: str, sides: tuple[str, ...]) -> None:
        """Replace a pod. Its names, or those of the other follower, expire only if it stays unready for a while."""
        self.end_pod(name)
        others = [each for each in PODS if each != name]
        for other in others:
            self.execute(other, "raftkv", "set", "k", "v")  # with the stale names that the previous pod has left
        members = json.loads(self.execute(others[0], "raftkv", "member", "list", "--json"))["members"]
        (follower,) = (each["id"] for each in members if each["id"] in others and not each["leader"])
        pairs = {"new pod": (name, follower), "follower": (follower, name)}
        self.stale_names = {pairs[side] for side in sides}
        self.start_and_stop_pods()
        self.probe(name, "raftkv", "set", "k", "v")
        for _ in range(6):
            if not self.attempt(name, *self.readiness_probe(name)).returncode:
                return
            time.sleep(0.5)
        self.stale_names = set()
        self.publish_names()
        self.probe(name, *self.readiness_probe(name))

    def readiness_probe(self, name: str) -> list[str]:
        """Return the command that shows whether a pod is ready."""
        return self.running[name]["readinessProbe"]["exec"]["command"]

    def replace_volume(self, name: str) -> None:
        """Start a pod with an empty volume, and wait until it votes again."""
        self.shell(f"kubectl delete pvc data-{name} --wait=false")
        self.replace(name)
        self.wait_until(lambda: self.voters() == len(self.running), f"{name} to vote", 90)

    # -- in place of the controllers and the kubelet

    def api(self, method: str, path: str, document: Any = None) -> Any:
        """Return the response to a request about the namespace; it must succeed."""
        group = {"statefulsets": "apis/apps/v1", "jobs": "apis/batch/v1"}.get(path.partition("/")[0], "api/v1")
        response = self.apiserver.request(method, f"/{group}/namespaces/default/{path}", document)
        self.assertIn(response.status, (200, 201), response.body)
        return response.json

    def objects(self, kind: str) -> dict[str, Any]:
        """Return the objects of a kind by their names."""
        return {each["metadata"]["name"]: each for each in self.api("GET", kind)["items"]}

    def start_and_stop_pods(self) -> dict[str, Any]:
        """Start and stop processes as the objects demand, and return the pods that were started."""
        stateful_set = self.api("GET", "statefulsets/raftkv")["spec"]
        self.assertIn(stateful_set["serviceName"], self.objects("services"))
        pod, (claim,) = stateful_set["template"]["spec"], stateful_set["volumeClaimTemplates"]
        wanted = {name: each["spec"] for name, each in self.objects("pods").items()}
        wanted |= {name: each["spec"]["template"]["spec"] for name, each in self.objects("jobs").items()}
        for name in (f"raftkv-{number}" for number in range(stateful_set["replicas"])):
            volume = {"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": f"data-{name}"}}
            wanted[name] = {**pod, "volumes": [*pod["volumes"], volume]}
            if f"data-{name}" not in self.objects("persistentvolumeclaims"):
                metadata = {"name": f"data-{name}", "labels": stateful_set["selector"]["matchLabels"]}
                self.api("POST", "persistentvolumeclaims", {"metadata": metadata, "spec": claim["spec"]})
        for name in set(self.running) - set(wanted):
            self.end_pod(name)
        started = {name: each for name, each in wanted.items() if name not in self.running}
        for name, each in started.items():
            self.start_pod(name, each)
        return started

    def reconcile(self) -> None:
        """Start and stop processes, and wait for their probes."""
        for name, pod in self.start_and_stop_pods().items():
            if pod["restartPolicy"] != "Always":
                self.assertEqual(self.processes[name].wait(120), 0, self.logs())
            container = self.running[name]
            for probe in (container[kind] for kind in container if kind.endswith("Probe")):
                if not (get := probe.get("httpGet")):
                    self.probe(name, *probe["exec"]["command"])
                    continue
                (port,) = (port["containerPort"] for port in container["ports"] if port["name"] == get["port"])
                url = f"{get['scheme']}://{self.addresses[name]}:{port}{get['path']}"
                self.probe(HOST, "curl", "--fail", "--insecure", "--max-time", "5", url)  # the kubelet verifies nothing

    def start_pod(self, name: str, pod: Any) -> None:
        """Let the apiserver admit a pod, and start its process with its volumes and variables."""
        self.api("POST", "pods?dryRun=All", {"metadata": {"name": f"{name}-trial"}, "spec": pod})
        (container,) = pod["containers"]
        for mount in container["volumeMounts"]:
            (volume,) = (volume for volume in pod["volumes"] if volume["name"] == mount["name"])
            self.mount(name, volume, Path(self.moved(name, mount["mountPath"])), pod["securityContext"]["runAsGroup"])
        fields, variables = {"metadata.name": name, "metadata.namespace": "default"}, {}
        for each in container.get("env", ()):
            value = each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[each["name"]] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], value)
        self.start(name, variables, [*container["command"], *container.get("args", ())])
        self.running[name] = container
        enter = shlex.join(self.inside(name, *map("=".join, variables.items())))
        moved = f'$(printf %s "$word" | sed -E "s,/(etc|var/lib)/raftkv,{self.root}/{name}&,g")'
        script = f'for word; do shift; set -- "$@" "{moved}"; done; exec {enter} "$@"'
        (self.folder / f"exec-{name}").write_text(script)

    def mount(self, name: str, volume: Any, path: Path, group: int) -> None:
        """Provide a claim, a ConfigMap or a Secret at a path of a pod."""
        if "persistentVolumeClaim" in volume:
            claim = self.api("GET", f"persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
            folder = self.root / claim["metadata"]["uid"]
            folder.mkdir(exist_ok=True)
            shutil.chown(folder, group=group)
            folder.chmod(0o2775)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            path.symlink_to(folder)
            return
        if "secret" in volume:
            source = volume["secret"]
            data = self.api("GET", f"secrets/{source['secretName']}")["data"]
            files = {file: base64.b64decode(text).decode() for file, text in data.items()}
        else:
            source = volume["configMap"]
            files = self.api("GET", f"configmaps/{source['name']}")["data"]
        path.mkdir(parents=True, exist_ok=True)
        for file, text in files.items():
            (path / file).write_text(self.moved(name, text))
            shutil.chown(path / file, group=group)
            (path / file).chmod(source["defaultMode"])

    def end_pod(self, name: str) -> None:
        """Stop the process of a pod, after its hook."""
        container = self.running.pop(name)
        if "lifecycle" in container:
            self.execute(name, *container["lifecycle"]["preStop"]["exec"]["command"])
        if container["command"] == ["raftkv"]:
            self.stop(name)
        self.processes[name].kill()
        self.processes[name].wait()
