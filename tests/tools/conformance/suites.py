"""Fetches the suites into ``.components/conformance``, and builds them. Delete that folder to get newer versions."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.functional.processes import ROOT

HERE: Final = Path(__file__).resolve().parent
FOLDER: Final = (ROOT / ".components" / "conformance").resolve()
CONTROL: Final = FOLDER / "etcd" / "etcd"  #: has the version of etcd's tests

_DEBIAN: Final = FOLDER / "debian"
_SOURCES: Final = _DEBIAN / "usr/share/gocode/src"
_STORAGE: Final = "k8s.io/apiserver/pkg/storage"
_INTEGRATION: Final = "go.etcd.io/etcd/tests/integration"
_AETCD: Final = "1.0.0"

#: The package of each suite in Go, and its files with tests of the v3 API.
_GO_SUITES: Final = {
    # In the suites "tenant", Kubernetes logs in as a user with an etcd_namespace.
    **{
        f"{user}/{name}": (f"{_STORAGE}/{name}", "*_test.go")
        for user in ("kubernetes", "tenant")
        for name in ("etcd3", "cacher")
    },
    "etcd/server": (_INTEGRATION, "v3*_test.go"),
    "etcd/clientv3": (f"{_INTEGRATION}/clientv3", "*_test.go"),
    **{
        f"etcd/{Path(name).name}": (f"{_INTEGRATION}/clientv3/{name}", "*_test.go")
        for name in ("concurrency", "connectivity", "experimental/recipes", "lease", "naming")
    },
}
SUITES: Final = (*_GO_SUITES, "aetcd")


@dataclass(frozen=True, kw_only=True)
class Test:
    """A test that runs in a process of its own.

    :ivar folder: its working directory; ``None`` for a temporary one.
    :ivar starts_servers: whether its adapter does that; otherwise it expects one.
    """

    suite: str
    name: str
    command: tuple[str, ...]
    folder: Path | None
    starts_servers: bool = True

    def __str__(self) -> str:
        return f"{self.suite}/{self.name}"


def build(suite: str) -> None:
    """Fetch and compile a suite, unless that is done."""
    if not CONTROL.exists():
        subprocess.run([HERE.parents[1] / "unpack_etcd.sh", CONTROL.parent, "unstable"], check=True)
    if suite == "aetcd":
        _fetch_aetcd()
        return
    _fetch_go()
    found = versions()
    if not found["golang-etcd-server-dev"].startswith(f"{found['etcd']}-"):
        raise SystemExit(f"etcd and its tests have different versions, {found}; delete {FOLDER}")
    run_go(["test", "-c", "-vet=off", f"-overlay={_overlay()}"], _program(suite), _GO_SUITES[suite][0])


def _fetch_go() -> None:
    if not _DEBIAN.exists():
        subprocess.run([HERE / "unpack_suites.sh", _DEBIAN], check=True)


def run_go(command: list[str], program: str | Path, source: str) -> None:
    """Compile a package or a file that may import those of etcd and Kubernetes."""
    _fetch_go()
    go = {"GOROOT": str(_DEBIAN / "usr/lib/go"), "GOPATH": str(_SOURCES.parent), "GOCACHE": str(FOLDER / "go-cache")}
    go |= {"GO111MODULE": "off", "CGO_ENABLED": "0", "GOTOOLCHAIN": "local"}
    quick = ("-gcflags=all=-l -dwarf=false", "-ldflags=-s")
    subprocess.run(
        [f"{go['GOROOT']}/bin/go", *command, *quick, "-o", program, source], env=os.environ | go, cwd=FOLDER, check=True
    )


def tests_of(suite: str) -> Iterator[Test]:
    """Yield the tests of a suite that is built."""
    if suite == "aetcd":
        folder = FOLDER / f"aetcd-{_AETCD}"
        for file in sorted(folder.glob("tests/integration/test_*.py")):
            for name in re.findall(r"^(?:async )?def (test_\w+)", file.read_text(), re.MULTILINE):
                command = (str(folder / "venv/bin/pytest"), "-v", "-o", "addopts=", f"{file}::{name}")
                yield Test(suite=suite, name=name, command=command, folder=folder, starts_servers=False)
        return
    package, pattern = _GO_SUITES[suite]
    home = None if suite == "etcd/concurrency" else _SOURCES / package  # those tests create their sockets in it
    for file in sorted((_SOURCES / package).glob(pattern)):
        for name in re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", file.read_text(), re.MULTILINE):
            yield Test(suite=suite, name=name, command=(_program(suite), "-test.v", f"-test.run=^{name}$"), folder=home)


def versions() -> dict[str, str]:
    """Return the versions of the control and of the suites."""
    control = subprocess.check_output([CONTROL, "--version"], text=True).split()[2]
    packages = (_DEBIAN / "versions").read_text() if _DEBIAN.exists() else ""
    found = re.findall(r"^(golang-(?:k8s-apiserver|etcd-server)-dev)\s+(\S+)", packages, re.MULTILINE)
    return {"etcd": control, **dict(found), "aetcd": _AETCD}


def _program(suite: str) -> str:
    return str(FOLDER / "programs" / suite.replace("tenant/", "kubernetes/"))


def _fetch_aetcd() -> None:
    folder = FOLDER / f"aetcd-{_AETCD}"
    if (folder / "venv/bin/pytest").exists():
        return
    subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True)
    pip, wanted = (folder / "venv/bin/pip", "--quiet", "--disable-pip-version-check"), f"aetcd=={_AETCD}"
    subprocess.run([*pip, "download", "--no-deps", "--no-binary", "aetcd", "--dest", FOLDER, wanted], check=True)
    subprocess.run(["tar", "xf", f"{folder}.tar.gz", "--no-same-owner", f"{folder.name}/tests"], cwd=FOLDER, check=True)
    (folder / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\n")
    subprocess.run([*pip, "install", wanted, "pytest-asyncio", "pytest-mock"], check=True)


def _overlay() -> Path:
    """Write the file by which Go adds our adapters, and sets aside the functions that they replace."""
    files = {
        "launch/launch.go": HERE / "adapters/launch.go",
        f"{_STORAGE}/etcd3/testserver/adapter.go": HERE / "adapters/kubernetes.go",
        f"{_INTEGRATION}/adapter.go": HERE / "adapters/etcd.go",
    }
    embedded = (r"\.s(?=[,)}])", ".s.EtcdServer")  # where the server is passed on
    slower = (r"(tickDuration +=) 10", r"\1 50")  # processes need a longer election timeout than goroutines
    edits = {
        f"{_INTEGRATION}/clientv3/kv_test.go": [slower],
        f"{_STORAGE}/etcd3/testserver/test_server.go": [("func RunEtcd", r"\g<0>Embedded")],
        f"{_INTEGRATION}/hashkv_test.go": [embedded],
        f"{_INTEGRATION}/cluster.go": [
            (r"func \(m \*member\) (Launch|Close|Pause|Resume|WaitStarted)\b", r"\g<0>Embedded"),
            (r"func \(c \*cluster\) (Launch|waitLeader)\b", r"\g<0>Embedded"),
            ("func MustNewHTTPClient", r"\g<0>Embedded"),
            (r"(\ts +)\*etcdserver\.EtcdServer", r"\1*remote"),
            embedded,
            slower,
        ],
    }
    for name, replacements in edits.items():
        text = (_SOURCES / name).read_text()
        for pattern, replacement in replacements:
            text, count = re.subn(pattern, replacement, text)
            if not count:
                raise SystemExit(f"{name} has changed, and the adapter has to follow: nothing matches {pattern}")
        files[name] = FOLDER / f"{Path(name).name}.edited"
        files[name].write_text(text)
    path = FOLDER / "overlay.json"
    path.write_text(json.dumps({"Replace": {str(_SOURCES / name): str(file) for name, file in files.items()}}))
    return path
