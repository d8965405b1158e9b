"""Makes this machine equal to the folder of its host, and carries out the other requests of ``raftkv deploy``.

``installed.json`` records what the folder has installed, so that an edit on the machine can be recognized. A change is
noted there before it is made, so the next run completes one that a crash has interrupted. It gets no further field,
since the installer of 0.13.0 could not read it. ``settings-times.json`` has the time of each setting's last change.
"""

import difflib
import hashlib
import json
import os
import re
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Final, Literal, TypedDict

from raftkv.cli.deploy.machine.node_service import NodeService, StoredCluster
from raftkv.cli.deploy.machine.programs import LACKS_PROGRAM, LacksProgram, Programs, id_of, version_of
from raftkv.cli.deploy.machine.system import DATA, USER, InstallError, System, content

MANIFEST: Final = "install.json"
KEY_FILE: Final = "raftkv.keys"
UNITS: Final = ("raftkv.service", "raftkv-backup.service", "raftkv-backup.timer")
DROP_IN: Final = "writable-paths.conf"
DATA_ADVICE: Final = f"Stop the node, and move or mount its data at {DATA}; only then name that path in its file"
ACCOUNTS_ADVICE: Final = "is read only by a new cluster; to change this one, run: raftkv auth apply"
_STALE: Final = (
    "this machine was installed from a newer copy of the folder. Use that copy; if it is lost, check the plan of "
    "'raftkv deploy --adopt --dry-run'"
)
_FOREIGN: Final = (
    "this machine has a node of another cluster or host. Check the host's name, and use the newest copy of its folder. "
    "If that node is not needed, see 'Remove raftkv' in the manual"
)
_REQUIRED: Final = ("ca.crt", "tls.key", "tls.crt", "accounts.yaml", "node.yaml", *UNITS)
_HTTP_FILES: Final = ("http.key", "http.crt")  # left alone unless the folder has, or had, them
SECRETS: Final = ("tls.key", "http.key", "accounts.yaml", KEY_FILE)
#: With ``members``, only what a running node needs for a change of the members is installed, and it never restarts.
Scope = Literal["members", "all"]


class Change(TypedDict):
    """A step in the history of a copy of the folder, as two texts of ``node.yaml``. An unknown one is ``None``.

    :ivar time: in seconds since 1970. The copy had both values of each differing setting then.
    """

    old: str | None
    new: str | None
    time: int


@dataclass(frozen=True, kw_only=True)
class Manifest:
    """``install.json`` in the folder of a host.

    :ivar editions: of the cluster's record, the present one last; likewise the hashes of each of its ``secrets``.
    :ivar plain_config: ``node.yaml`` without any settings, as 0.11.0 wrote it.
    :ivar leaving: retired nodes that may still be members.
    :ivar peers: host and Raft port of the other nodes.
    :ivar may_bootstrap: whether the cluster may not exist yet.
    :ivar program_ids: each of these counts as the folder's program. Empty if it has none; likewise ``key_file``.
    :ivar kept: the secrets that this copy of the folder lacks. The machine keeps its own.
    :ivar changes: the history of the settings in this copy.
    :ivar git_problem: why that history has no commits; empty if git works.
    """

    node_id: str
    editions: list[str]
    plain_config: str
    leaving: list[str]
    peers: list[tuple[str, int]]
    may_bootstrap: bool
    program_ids: list[str]
    engine: str
    key_file: str
    writable: list[str]
    kept: list[str]
    secrets: dict[str, list[str]]
    changes: list[Change]
    git_problem: str


@dataclass(frozen=True, kw_only=True)
class _Record:
    """``installed.json``. While a change is pending, it has both the old and the new content of the files.

    :ivar hashes: of the installed files, by name.
    :ivar configs: texts of ``node.yaml``.
    :ivar pending: what the node still needs, to use these files.
    """

    edition: str = ""
    hashes: dict[str, list[str]] = field(default_factory=dict)
    configs: list[str] = field(default_factory=list)
    pending: Literal["", "reload", "restart"] = ""


class Difference(TypedDict):
    """How a machine differs from its folder.

    :ivar problems: reasons not to change it.
    :ivar files: names in the folder.
    :ivar settings: the old and the new value by key, without the members.
    :ivar unconfirmed: keys that an edit on the machine has set as in the folder, perhaps without a restart.
    """

    problems: list[str]
    files: list[str]
    settings: dict[str, list[str]]
    unconfirmed: list[str]
    is_other_program: bool
    needs_restart: bool
    is_pending: bool


class Survey(TypedDict):
    """The state of a machine.

    :ivar edition: of the folder that has installed it; empty for 0.11.0 and for a new machine.
    :ivar is_foreign: whether it has the certificate of another node or cluster.
    :ivar program_id: of the program in use; likewise ``is_damaged`` and ``version``.
    :ivar has_program: whether it has the folder's program, in use or not.
    :ivar is_marked: whether its node has had data, and so does not bootstrap.
    :ivar status: ``/v1/status`` of its node, or an error; likewise ``cluster``.
    :ivar config: the text of its ``node.yaml``.
    :ivar key_copies: copies of ``tls.key`` in the homes of logins.
    """

    difference: Difference
    edition: str
    is_foreign: bool
    program_id: str | None
    is_damaged: bool
    version: str | None
    has_program: bool
    stored: StoredCluster | None
    is_marked: bool
    is_removed: bool
    is_running: bool
    is_enabled: bool
    status: dict[str, Any]
    cluster: dict[str, Any]
    config: str
    key_copies: list[str]


class Comparison(TypedDict):
    """A request to ``comparison.py``. ``kept``, ``changes`` and ``git_problem`` are those of the manifest.

    :ivar is_known: whether a folder has installed the machine.
    :ivar installed_texts: of ``node.yaml``; several while a change is pending.
    :ivar times: of the last change of each setting.
    """

    folder: str
    etc: str
    is_known: bool
    installed_texts: list[str]
    key_file: str
    data_advice: str
    kept: list[str]
    changes: list[Change]
    times: dict[str, int]
    git_problem: str


class Findings(TypedDict, total=False):
    """Its result. After an error, it has only ``problems``. Fields that :class:`Difference` has too mean the same.

    :ivar mistakes: in the folder's ``node.yaml``.
    :ivar times: for the machine to store after the change.
    :ivar keys_only_here: ids in the machine's key file that the folder's lacks.
    :ivar other_private_keys: kept files that do not match the folder's certificates.
    """

    problems: list[str]
    mistakes: list[str]
    settings: dict[str, list[str]]
    unconfirmed: list[str]
    needs_restart: bool
    times: dict[str, int]
    keys_only_here: list[str]
    other_private_keys: list[str]
    has_list_of_old_ca: bool


def _hash(data: bytes | None) -> str:
    return "" if data is None else hashlib.sha256(data).hexdigest()


@cache
def secret_hash(data: bytes) -> str:
    """Return the hash of a secret file. It is slow, since git gets it, and the file's only secret may be a password."""
    return hashlib.scrypt(data, salt=b"raftkv-cluster", n=2**14, r=8, p=1, dklen=16).hex()


def needs_secrets(names: Sequence[str]) -> str:
    """Return the refusal of a run that needs some secrets."""
    first_key = f"; for a first key, run 'raftkv keys create raftkv-cluster/{KEY_FILE}'" if KEY_FILE in names else ""
    return (
        f"this run needs {', '.join(names)}, which git does not have, and this copy of the folder lacks. "
        f"Run it in a copy with the current files, such as the one that has created or changed them{first_key}"
    )


class Installer:
    """The folder of a host on its machine. The public methods are the requests of ``raftkv deploy``."""

    def __init__(self, folder: Path, system: System) -> None:
        self._folder = folder
        self._system = system
        self._node = NodeService(system)
        self._programs = Programs(system)
        self._etc = etc = system.path("/etc/raftkv")
        self._mark = etc / "has-data"  # with it, an empty node never bootstraps
        self._times = etc / "settings-times.json"
        self._manifest = Manifest(**json.loads((folder / MANIFEST).read_bytes()))
        self._record = _Record(**json.loads(content(etc / "installed.json") or "{}"))
        self._key_file = system.path(self._manifest.key_file)
        units = system.path("/etc/systemd/system")
        self._findings: Findings = {}  # of the last comparison
        self._compared_with: Path | None = None
        http_files = [
            name
            for name in _HTTP_FILES
            if (folder / name).exists() or name in self._manifest.kept or any(self._record.hashes.get(name, ()))
        ]
        self._targets = {
            **{name: etc / "tls" / name for name in ("ca.crt", "tls.key", "tls.crt", "crl.pem", *http_files)},
            **({KEY_FILE: self._key_file} if self._manifest.key_file else {}),
            **{name: units / name for name in UNITS},
            DROP_IN: units / "raftkv.service.d" / DROP_IN,
            **{name: etc / name for name in ("accounts.yaml", "node.yaml")},
        }
        self._kept = {name: self._targets.pop(name) for name in self._manifest.kept}
        if not (folder / KEY_FILE).exists():  # never remove the machine's
            self._targets.pop(KEY_FILE, None)

    def survey(self) -> Survey:
        """Return the state of the machine, and change nothing."""
        manifest, damaged = self._manifest, self._programs.damaged()
        program = damaged or self._programs.installed()
        homes = {line.split(":")[5] for line in self._system.run("getent", "passwd").splitlines()}
        copies = (self._system.path(f"{home}/{manifest.node_id}/tls.key") for home in homes)
        return {
            "is_foreign": self._is_foreign(),
            "difference": self._difference(self._required_program() if damaged else program),
            "edition": self._record.edition,
            "program_id": id_of(program) if program else None,
            "is_damaged": bool(damaged),
            "version": version_of(program) if program else None,
            "has_program": bool(self._wanted_program()),
            "stored": self._node.stored_cluster(),
            "is_marked": self._mark.exists(),
            "is_removed": (self._node.data / "removed").exists(),
            "is_running": self._node.is_running(),
            "is_enabled": self._node.is_enabled(),
            "status": self.call("GET", "/v1/status"),
            "cluster": self.call("GET", "/v1/cluster"),
            "config": self._config(),
            "key_copies": sorted(str(each) for each in copies if os.path.exists(each)),
        }

    def call(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Send a request to the node."""
        return self._system.call(method, path, body)

    def wait_for_vote(self) -> None:
        """Wait until a node that has started empty has the data, and its role; then save a backup."""

        def obstacle() -> str:
            member = self._node.members().get(self._manifest.node_id, {"promoting": True})
            return self._node.problem() or ("it does not vote yet" if member["promoting"] else "")

        self._node.wait_for(obstacle)
        self._mark_data()
        # Otherwise the alert for a missing backup would fire until the timer's first run.
        self._system.run("systemctl", "start", "--no-block", UNITS[1])

    def require_tolerance(self, node_id: str) -> None:
        """Fail unless the cluster continues without another node."""
        self._node.require_tolerance(node_id, may_pause=False)

    def disable(self, *, empties: bool, may_bootstrap: bool = False) -> None:
        """Stop the node for good, and perhaps set its data aside. Older copies of the folder cannot start it again.

        :param may_bootstrap: whether the node is to become part of a new, empty cluster.
        """
        if self._record.edition:
            self._save(replace(self._record, edition=self._manifest.editions[-1]))
        self._mark_data()
        self._node.disable()
        if empties:
            self._node.set_data_aside()
        if may_bootstrap:
            self._system.put(self._mark, None)

    def restore(self, options: Sequence[str]) -> str:
        """Restore the folder's file ``backup`` into the empty data directory; return the id of the new cluster."""
        command = (self._programs.link / "bin/raftkv", "snapshot", "restore", "-", f"--config={self._etc}/node.yaml")
        self._add_user_and_folders()
        as_user = {"user": USER, "group": USER, "extra_groups": [], "umask": 0o077}
        with (self._folder / "backup").open("rb") as backup:
            facts = json.loads(self._system.run(*command, "--json", *options, stdin=backup, **as_user))
        replayed = f", with the archive up to {facts['last_replayed']}" if facts["last_replayed"] else ""
        self._system.say(
            f"restored revision {facts['restored_revision']}{replayed}; keys: {facts['keys']}. The cluster continues "
            f"at revision {facts['revision']} or above, and is {'closed' if facts['closed'] else 'OPEN'}"
        )
        self._mark_data()
        return str(facts["cluster_id"])

    def prepare(self) -> str:
        """Check the settings with the folder's program, and return its path. A running node is not affected."""
        self._programs.normalize()
        program = self._required_program()
        if problems := self._difference(program)["problems"] + self._findings.get("mistakes", []):
            raise InstallError("\n".join(problems))
        return str(program)

    def install(self, scope: Scope = "all", *, starts: bool = True, restarts: bool = False) -> bool:
        """Make the machine equal to the folder, or leave it as it was; return whether anything has changed.

        :param restarts: whether to restart the node even if nothing needs that.
        """
        present = self._programs.installed()
        if problems := self._difference(present)["problems"]:
            raise InstallError("\n".join(problems))
        program = Path(self.prepare()) if scope == "all" else present
        self._mark_data()
        difference = self._difference(program)
        names = [name for name in difference["files"] if name not in self._withheld(scope)]
        switches = scope == "all" and program != self._programs.installed()
        restarts |= scope == "all" and (switches or difference["needs_restart"])
        is_stopped = starts and not (self._node.is_running() and self._node.is_enabled())
        if not (
            names or restarts or (scope == "all" and (is_stopped or self._record.pending or difference["unconfirmed"]))
        ):
            self._save(replace(self._record, edition=self._manifest.editions[-1]))
            self._programs.link_command()
            return False
        had_data = self._mark.exists()
        self._change(names, program if switches else None, scope, restarts=restarts, starts=starts)
        self._mark_data()
        self._programs.link_command()
        if "accounts.yaml" in names and had_data:
            self._system.say(f"accounts.yaml {ACCOUNTS_ADVICE}")
        return True

    def run_alone(self, *, starts: bool, program_id: str) -> bool:
        """Install for a caller of ``install.sh``, with the guards that ``raftkv deploy`` otherwise has.

        :param program_id: of the given bundle; empty for the folder's program.
        """
        for name in _REQUIRED:
            if name not in self._kept and not content(self._folder / name):
                raise InstallError(f"{self._folder / name} is missing or empty; copy the whole folder")
        if program_id:
            self._manifest = replace(self._manifest, program_ids=[program_id])
        manifest = self._manifest
        is_empty = starts and not self._node.stored_cluster()
        answers = [self._system.listens(*each) for each in manifest.peers] if is_empty else []
        if is_empty and (self._mark.exists() or not manifest.may_bootstrap) and not any(answers):
            raise InstallError(
                "this node has no data and reaches no other node, so it could start a second, empty cluster. "
                "Start the others, or run 'raftkv deploy' with --restore or --new-cluster"
            )
        has_changed = self.install(starts=starts)
        if is_empty and all(self._system.listens(*each) for each in manifest.peers):
            self.wait_for_vote()
        # Without a revoked voter, the others may have no majority to remove it.
        if revoked := sorted(self._node.members().keys() & manifest.leaving):
            raise InstallError(f"crl.pem is not installed yet; first run: raftkv member remove {' '.join(revoked)}")
        self._manifest = replace(manifest, leaving=[])
        return (bool(manifest.leaving) and self.install("members")) or has_changed

    def _wanted_program(self) -> Path | None:
        return self._programs.find(self._manifest.program_ids, self._manifest.engine)

    def _required_program(self) -> Path:
        if not (program := self._wanted_program()):
            raise LacksProgram("this machine lacks the program; give the path of its file from 'raftkv bundle'")
        return program

    def _config(self) -> str:
        return (content(self._etc / "node.yaml") or b"").decode(errors="replace")

    def _is_foreign(self) -> bool:
        authorities = content(self._etc / "tls/ca.crt") or b""
        has_our_ca = authorities in (self._folder / "ca.crt").read_bytes()
        is_ours = has_our_ca or self._record.edition in self._manifest.editions
        is_this_node = re.search(rf"nodeID: *\W?{re.escape(self._manifest.node_id)}(?![\w.-])", self._config())
        return bool(self._config()) and not (is_ours and is_this_node)

    def _mark_data(self) -> None:
        if not self._mark.exists() and self._node.stored_cluster():
            self._system.put(self._mark, b"")

    def _save(self, record: _Record) -> None:
        self._system.put(self._etc / "installed.json", json.dumps(asdict(record), indent=1).encode())
        self._record = record

    def _withheld(self, scope: Scope) -> set[str]:
        """Return the files that must not be installed yet."""
        names = {*UNITS, DROP_IN, KEY_FILE, "accounts.yaml"} if scope == "members" else set()
        if self._manifest.leaving:  # and a node refuses the list of a CA that ca.crt lacks
            names |= {"crl.pem", "ca.crt"} if self._findings.get("has_list_of_old_ca") else {"crl.pem"}
        return names

    def _difference(self, program: Path | None) -> Difference:
        """Compare the machine with the folder. Without a program, there is no comparison of values."""
        manifest, record, present = self._manifest, self._record, self._programs.installed()
        files = [name for name, path in self._targets.items() if content(path) != content(self._folder / name)]
        is_recorded = record.configs == [(self._folder / "node.yaml").read_text()]
        if program and program != self._compared_with and (files or program != present or not is_recorded):
            self._compared_with = program
            request: Comparison = {
                "folder": str(self._folder),
                "etc": str(self._etc),
                "is_known": bool(record.edition),
                "installed_texts": record.configs or [manifest.plain_config],
                "key_file": manifest.key_file and str(self._key_file),
                "data_advice": DATA_ADVICE,
                "kept": manifest.kept,
                "changes": manifest.changes,
                "times": json.loads(content(self._times) or "{}"),
                "git_problem": manifest.git_problem,
            }
            script = Path(__file__).with_name("comparison.py")
            output = self._system.run(program / "bin/python", "-I", script, input=json.dumps(request))
            self._findings = json.loads(output)
        problems = [*self._findings.get("problems", ()), *filter(None, map(self._reason_to_keep, files))]
        if needed := [name for name in self._kept if not self._has_secret(name)]:
            problems.append(needs_secrets(needed))
        is_other_program = not present or present != self._wanted_program()
        if is_other_program and not self._system.path("/bin/bash").exists():
            problems.append("/bin/bash is missing, and the program needs it; install bash")
        if record.edition not in ("", *manifest.editions):
            problems = [_FOREIGN if self._is_foreign() else _STALE]
        elif (path := self._targets["node.yaml"]).exists() and not (record.edition or self._targets["ca.crt"].exists()):
            problems = [f"{path} is from another installation; see 'Close a running cluster' in the manual"]
        return Difference(
            problems=problems,
            files=files,
            settings=self._findings.get("settings", {}),
            unconfirmed=self._findings.get("unconfirmed", []),
            is_other_program=is_other_program,
            needs_restart=self._findings.get("needs_restart", False)
            or record.pending == "restart"
            or not {UNITS[0], DROP_IN}.isdisjoint(files),
            is_pending=bool(record.pending),
        )

    def _has_secret(self, name: str) -> bool:
        """Return whether the machine has the current content of a secret that the folder lacks."""
        present, hashes = content(self._kept[name]), self._manifest.secrets.get(name)
        if not present or name in self._findings.get("other_private_keys", ()):
            return False
        return not hashes or secret_hash(present) == hashes[-1]

    def _reason_to_keep(self, name: str) -> str:
        """Return why a file that differs from the folder's must stay; empty if it can be replaced."""
        path, hashes = self._targets[name], self._manifest.secrets.get(name)
        if (present := content(path)) is None:
            return ""
        if _hash(present) not in self._record.hashes.get(name, ()) and (edit := self._edit_of(name, present)):
            return edit
        if hashes and secret_hash(present) not in hashes:
            return (
                f"the folder has never had the content of {path}, so its {name} may be outdated. Copy the machine's "
                "file into the folder, and run 'raftkv init' before any edit. If the machine's is the outdated one, "
                "move it aside"
            )
        return ""

    def _edit_of(self, name: str, present: bytes) -> str:
        """Return why a file that the folder has not installed must stay; empty if it can be replaced."""
        path = self._targets[name]
        if name == KEY_FILE and (keys := self._findings.get("keys_only_here")):
            return f"only {path} has the key {', '.join(keys)}; copy that file to the folder's {KEY_FILE}"
        if name in UNITS or name == DROP_IN:
            wanted = (content(self._folder / name) or b"").decode().splitlines()
            lines = difflib.unified_diff(wanted, present.decode(errors="replace").splitlines(), n=0)
            shown = "".join(f"\n  {line}" for line in list(lines)[2:] if not line.startswith("@"))
            # If the file of a running unit is missing at a reload of systemd, its watchdog kills the node.
            undo = "delete the file" if name == DROP_IN else "undo it in the file"
            return f"{path} was edited on the machine. Move this to 'systemctl edit', and {undo}:{shown}"
        if name in ("accounts.yaml", *_HTTP_FILES) or (name == "ca.crt" and self._record.edition):
            return f"{path} was edited on the machine. Make the same change in the folder's {name}, or delete the file"
        return ""

    def _change(self, names: list[str], program: Path | None, scope: Scope, *, restarts: bool, starts: bool) -> None:
        """Install files and another program, and let the node use them. Undo that if the node fails."""
        record, link = self._record, self._programs.link
        previous = link.resolve() if link.exists() else None
        was_running, was_ready = self._node.is_running(), not self._node.problem()
        stored = self._node.stored_cluster()
        # An empty node keeps asking the peers of its start, and a hung one cannot reload.
        restarts |= scope == "all" and (not stored or "error" in self.call("GET", "/v1/status"))
        if was_running and stored and restarts:
            self._node.require_tolerance(self._manifest.node_id, may_pause=True)
        self._add_user_and_folders()
        old = {name: content(self._targets[name]) for name in names}
        new = {name: content(self._folder / name) for name in self._targets}
        equal = {name: data for name, data in new.items() if name in names or data == content(self._targets[name])}
        done = _Record(
            edition=self._manifest.editions[-1],
            hashes=record.hashes | {name: [_hash(data)] for name, data in equal.items()},
            configs=[(self._folder / "node.yaml").read_text()],
            pending=record.pending if scope == "members" else "",
        )
        begun = replace(
            done,
            hashes={name: [*done.hashes[name], _hash(old.get(name))] for name in done.hashes},
            configs=[*done.configs, *(record.configs or [self._manifest.plain_config])],
            pending="restart" if restarts else record.pending or "reload",
        )
        self._save(begun)
        is_stopped = False
        try:
            for name in names:  # the folder may have lost its copy of a key
                if (name == KEY_FILE and self._findings.get("keys_only_here")) or (
                    name == "http.key" and not new[name]
                ):
                    copy = Path(f"{self._targets[name]}.before-{int(time.time())}")
                    self._system.put(copy, old[name], is_secret=True)
            self._write({name: new[name] for name in names}, was_pending=bool(record.pending))
            if was_running and not restarts and (late := self._reload(is_required=scope == "all")):
                if scope == "all":
                    self._node.require_tolerance(self._manifest.node_id, may_pause=True)
                restarts, done = scope == "all", replace(done, pending="restart" if scope == "members" else "")
                self._system.say(f"a restart is needed for {', '.join(late)}")
            if scope == "all" and (restarts or not was_running):
                is_stopped = True
                self._node.stop()
                if program:
                    self._programs.use(program)
                if starts:
                    self._node.start(needs_ready=was_ready and bool(stored))
        except (InstallError, OSError) as error:
            self._system.say("undoing the change")
            if is_stopped:
                self._node.stop()
            self._write(old, was_pending=bool(record.pending))
            if program and previous:
                self._programs.use(previous)
            self._save(record)
            try:
                if was_running and is_stopped:
                    self._node.start(needs_ready=was_ready)
                elif was_running:
                    self._reload(is_required=False)
            except InstallError as second:
                raise InstallError(f"{error}\nThe change is undone, but {second}") from None
            raise InstallError(f"{error}\nThe change is undone.") from None
        if scope == "all" and starts:
            self._node.enable()
        if scope == "all" and (times := self._findings.get("times")):  # any earlier, a failed run could not be repeated
            self._system.put(self._times, json.dumps(times, indent=1).encode())
        self._save(done)
        self._findings, self._compared_with = {}, None
        if program:
            self._programs.keep_only(program, previous)

    def _write(self, files: dict[str, bytes | None], *, was_pending: bool) -> None:
        for name, data in files.items():
            self._system.put(self._targets[name], data, is_secret=name in SECRETS)
        if files:
            self._system.say(f"updated {', '.join(files)}")
        if files.keys() & {*UNITS, DROP_IN} or was_pending:
            self._system.run("systemctl", "daemon-reload")

    def _add_user_and_folders(self) -> None:
        if not self._exists("passwd"):
            group = ("--gid", USER) if self._exists("group") else ("--user-group",)
            self._system.run("useradd", "--system", *group, "--home-dir", DATA, "--shell", "/usr/sbin/nologin", USER)
        for path in map(self._system.path, (DATA, *self._manifest.writable)):
            if not path.exists():
                self._system.say(f"creating {path}")
                path.mkdir(0o700, parents=True)
                self._system.give_to_user(path)
        self._system.give_to_user(self._node.data)  # a new disk belongs to root

    def _exists(self, database: str) -> bool:
        try:
            return bool(self._system.run("getent", database, USER))
        except InstallError:
            return False

    def _reload(self, *, is_required: bool) -> list[str]:
        """Let the node read its files; return the settings that need a restart. The members do not.

        :param is_required: whether it is an error if the node does not answer.
        """
        answer = self.call("POST", "/v1/reload")
        if "error" in answer and (is_required or answer["error"]["code"] != "unreachable"):
            raise InstallError(f"the node has refused its files: {answer['error']['message']}")
        return [key for key in answer.get("restart", ()) if key not in ("raft.peers", "raft.join")]


def main() -> None:
    """Run for ``install.sh``, which holds the lock, and passes its folder, its option and the id of a given bundle."""
    _, name, option, program_id = sys.argv
    folder, system = Path(name), System(Path("/"))
    try:
        installer = Installer(folder, system)
        if option == "--request":
            method, arguments, keywords = json.loads((folder / "request.json").read_bytes())
            system.say(json.dumps({"result": getattr(installer, method)(*arguments, **keywords)}))
        else:
            has_changed = installer.run_alone(starts=option != "--no-start", program_id=program_id)
            system.say("changed" if has_changed else "unchanged")
    except (InstallError, OSError) as error:
        if option != "--request":
            sys.exit(f"Error: {error}")
        system.say(json.dumps({"error": str(error)}))
        sys.exit(LACKS_PROGRAM if isinstance(error, LacksProgram) else 1)
