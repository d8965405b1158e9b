"""The steps of ``raftkv deploy``. ``docs/decisions/deploy.md`` has the reasons for their order.

* No node without data starts before the cluster is known to have a leader, unless the run creates the cluster.
* Every member has all hosts in its file before a further one is added.
* A node is removed before the list that revokes its certificate is installed.

The plan follows from the machines' state, not from earlier runs, so any run continues an interrupted one.
"""

import secrets
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Any, Concatenate, Final, cast

import yaml

from raftkv.cli.deploy.cluster_folder import ClusterFolder
from raftkv.cli.deploy.folder_program import Builder
from raftkv.cli.deploy.folder_record import node_id_of
from raftkv.cli.deploy.folder_settings import SETTINGS_FILE, config_text, settings_in
from raftkv.cli.deploy.machine.installer import ACCOUNTS_ADVICE, Installer
from raftkv.cli.deploy.machine.node_service import StoredCluster
from raftkv.cli.deploy.machine_survey import (
    MEMBER_FILES,
    Machine,
    existing_cluster,
    is_same_cluster,
    refuse_lost_majority,
    refuse_skipped_release,
    refuse_unknown_voters,
)
from raftkv.cli.deploy.ssh_machines import NeedsBundle, SshMachines, Unreachable
from raftkv.cli.failures import Failure
from raftkv.monitoring.fault_tolerance import TOLERANT_VOTERS
from raftkv.transport.certificate_files import read_certificates

_REMAINS: Final = (
    "its data, backups and keys in /var/lib/raftkv, /var/lib/raftkv-backups and /etc/raftkv; "
    "see 'Remove raftkv' in the manual"
)
_PATIENCE_SECONDS: Final = 30  # for an election, and for another change of the members


@dataclass(frozen=True)
class Step:
    """A row of the plan.

    :ivar text: empty for a step that is not shown.
    :ivar run: ``None`` if a later step does it, since the order depends on the leader at that time.
    """

    hosts: Sequence[str]
    text: str
    run: Callable[[], object] | None


@dataclass(frozen=True, kw_only=True)
class NewCluster:
    """A request to replace the cluster.

    :ivar backup: ``None`` for an empty cluster.
    :ivar description: of the backup, for the plan.
    :ivar options: for ``raftkv snapshot restore``.
    :ivar wait_seconds: between the stop of the old cluster and the start of the new one.
    """

    backup: Path | None
    description: str = ""
    options: Sequence[str]
    wait_seconds: float


class Deployment:
    """One run.

    :ivar machines: the last survey of each host that answers, also of retired ones.
    :ivar skipped: the reason for each present host that this run cannot make equal to the folder.
    :ivar warnings: for the end of the run.
    """

    def __init__(self, folder: ClusterFolder, ssh: SshMachines) -> None:
        self._folder = folder
        self._record = folder.record
        self._ssh = ssh
        self.machines: dict[str, Machine] = {}
        self.skipped: dict[str, str] = {}
        self.warnings: list[str] = []
        self._holders: list[str] = []  # present hosts with the cluster's data
        self._broken: list[str] = []  # hosts that answer, but do not run the installer
        self._architectures: dict[str, str] = {}  # of the hosts that ssh has reached
        self._leader = ""

    def connect(self, program: Sequence[Path], builder: Builder) -> None:
        """Find the machines that answer, and their state. Build each bundle that one of them needs.

        :param program: a clone, a wheel or bundles; empty for the folder's.
        """
        for host in self._record.hosts:
            self._folder.files(host)  # a wrong key is reported before ssh asks for anything
        for host in (*self._record.hosts, *self._record.leaving):
            try:  # one after the other, since ssh may ask a question
                self._architectures[host] = self._ssh.connect(host)
            except Failure as error:
                if host in self._record.hosts and not isinstance(error, Unreachable):
                    raise  # probably a mistyped password
                self._skip_failed(host, error)
        present = {host: each for host, each in self._architectures.items() if host in self._record.hosts}
        if program and present:
            self._folder.program.replace(program, set(present.values()), builder)
        _side_by_side(partial(self._check_program, repairs=bool(program)), present)
        self.survey([host for host in self._architectures if host not in self.skipped])
        self._folder.require_secrets(present.keys() - {*self.machines, *self.skipped})  # before a build for bare ones
        served = {*self.skipped, *(host for host, each in self.machines.items() if each.has_program)}
        needed = {present[host] for host in present.keys() - served if not self._folder.program.bundle(present[host])}
        for architecture in sorted(needed):
            self._folder.program.build(architecture, builder)
        self.survey([host for host in present if host not in self.skipped and (needed or host not in self.machines)])
        for host in self._record.leaving:
            if host in self.machines and self.machines[host].is_foreign:
                del self.machines[host]
                self._skip(host, f"{host} has a node of another cluster")
            else:
                self.warnings.append(f"the retired host {host} keeps {_REMAINS}")

    def survey(self, hosts: Collection[str]) -> None:
        """Ask some machines for their state."""

        def ask(host: str) -> None:
            try:
                self.machines[host] = Machine(**self._remote(host, Installer.survey)())
            except Failure as error:  # a broken machine must not prevent its retirement, or a restore
                self.machines.pop(host, None)
                may_build = host in self._record.hosts and not self._folder.program.bundle(self._architectures[host])
                if not (isinstance(error, NeedsBundle) and may_build):
                    self._skip_failed(host, error)

        _side_by_side(ask, hosts)

    def tidy(self) -> None:
        """Remove the programs that this run, or an interrupted one, has sent to a machine in vain."""

        def ask(host: str) -> None:
            with suppress(Failure):  # its output is shown, and the next run tries again
                self._ssh.tidy(host, self._folder.files(host)["install.sh"])

        _side_by_side(ask, list(self.machines))

    def adopt_editions(self) -> None:
        """Accept the machines that another copy of the folder has installed."""
        present = [self.machines[host].edition for host in self._present() if not self.machines[host].is_foreign]
        self._record.editions[:0] = sorted(set(present) - {"", *self._record.editions})

    def adopt_settings(self) -> None:
        """Let the folder replace any value that the machines have."""
        for host in self._present():
            if self.machines[host].difference["settings"]:
                self._folder.adopt_settings(host, self.machines[host].config)
        self.survey(list(self.machines))

    def plan_new_cluster(self, request: NewCluster) -> list[Step]:
        """Return the steps that replace the cluster."""
        hosts = self._checked_hosts()
        if running := ", ".join(filter(self._ssh.may_run_node, self._broken)):
            raise Failure(
                f"the old node cannot be stopped on {running}, and would run beside the new cluster",
                "failed",
                advice="remove the cause, run 'systemctl disable --now raftkv' there, or switch the machine off",
            )
        # An empty cluster needs all its peers, and a restored one a majority; the others join later.
        if self.skipped and (not request.backup or 2 * len(hosts) <= len(self._record.hosts)):
            advice = "repair the others, or retire them with: raftkv init --retire HOST"
            raise Failure("too few machines answer for a new cluster", "unreachable", advice=advice)
        steps = [
            *self._steps_for_program(hosts),
            Step(list(self.machines), "stop and disable the old node", self._disable_old_cluster),
            Step(hosts, "set the old data aside, and install the folder", partial(self._empty_all, hosts, request)),
        ]
        if request.backup:
            steps.append(
                Step(hosts, f"restore {request.backup}: {request.description}", partial(self._restore, hosts, request))
            )
        if request.wait_seconds:
            steps.append(Step(hosts, f"wait {request.wait_seconds:g} s", partial(time.sleep, request.wait_seconds)))
        return [*steps, Step(hosts, "start the new cluster", partial(self._start_cluster, hosts))]

    def plan(self, emptied: Collection[str], *, adopts: bool, restarts: bool = False) -> list[Step]:
        """Return the steps that keep the cluster, or start the first one.

        :param emptied: hosts whose data is to be set aside.
        :param adopts: whether to accept a cluster that the folder does not know.
        :param restarts: whether all running nodes restart.
        """
        record, machines = self._record, self.machines
        if record.is_restoring and not adopts:
            advice = "repeat it, or move the old data back on all machines and give --adopt"
            raise Failure("a restore was interrupted", "failed", advice=advice)
        hosts = self._checked_hosts()
        stored = {host: each.stored for host, each in machines.items() if each.stored and not each.is_removed}
        holders = {host: stored[host] for host in hosts if host in stored and host not in emptied}
        if not holders:
            return self._plan_first_start(hosts)
        cluster = existing_cluster(record, holders, adopts=adopts)
        members_of_cluster = [host for host, each in stored.items() if is_same_cluster(each, cluster)]
        refuse_skipped_release({host: machines[host] for host in members_of_cluster}, self._folder.program.version)
        self._note(cluster)
        empty = [host for host in hosts if host in emptied or not machines[host].stored]
        views = [machines[host] for host in holders if machines[host].members]
        view = max(views, key=lambda each: (bool(each.cluster["leader"]), each.cluster["term"]), default=None)
        members, self._leader = (view.members, view.cluster["leader"]) if view else ({}, "")
        refuse_lost_majority(members, [] if self._leader else empty)
        refuse_unknown_voters(members, (*record.hosts, *record.retired))
        for host in hosts:
            # A node that was down at its removal has not noted it.
            is_left_out = self._leader and node_id_of(host) not in members and not machines[host].cluster.get("leader")
            if host not in empty and (machines[host].is_removed or is_left_out):
                advice = f"run 'raftkv init --retire {host}', or let it join again with 'raftkv deploy --empty {host}'"
                self.skipped[host] = f"{host}: its node was removed from the cluster; {advice}"
        self._holders = [host for host in holders if host not in self.skipped]
        rivals = [host for host, each in stored.items() if not is_same_cluster(each, cluster)]
        return [
            *(Step([host], "stop the node of another cluster", partial(self._disable, host)) for host in rivals),
            *self._steps_for_members(),
            Step([], "", partial(self._await_leader, empty)),
            *self._steps_for_hosts(empty, members),
            *self._steps_for_settings(restarts=restarts),
        ]

    def finish(self) -> None:
        """Note in the folder that all machines have its CAs, if that is so."""
        if not self.skipped and not any(
            "ca.crt" in self.machines[host].difference["files"] for host in self._present()
        ):
            trusted = read_certificates(self._folder.certificates.authority_path)
            self._record.authorities = [each.subject.rfc4514_string() for each in trusted]
            self._folder.save_record()

    # -- planning ------------------------------------------------------------------------------------------------

    def _plan_first_start(self, hosts: Sequence[str]) -> list[Step]:
        if not hosts:
            raise Failure("no machine can be used", "unreachable", advice="the warnings above have the reasons")
        if not self._folder.may_bootstrap or any(each.stored or each.is_marked for each in self.machines.values()):
            raise Failure(
                "no host of the folder that answers has the cluster's data",
                "failed",
                advice="keep a host with the data until the new ones have it, restore a backup with --restore FILE, "
                "or start without data with --new-cluster",
            )
        return [
            *self._steps_for_program(hosts),
            Step(hosts, "start the cluster", partial(self._start_cluster, hosts)),
        ]

    def _steps_for_members(self) -> Iterator[Step]:
        """Yield the steps that may be needed for a leader. None of them takes a node from the cluster."""
        for host in sorted(self._holders, key=lambda host: not self.machines[host].is_running):
            machine = self.machines[host]
            if not machine.is_running:
                yield Step([host], _action("start", self._changes(host)), partial(self._start_member, host))
                continue
            withheld = ["crl.pem"] if self._record.leaving else []
            names: list[str] = [
                name for name in MEMBER_FILES if name in machine.difference["files"] and name not in withheld
            ]
            if yaml.safe_load(self._config_for_members(host)) != yaml.safe_load(machine.config):
                names.append("raft.peers")
            yield Step([host], _action("reload", names) if names else "", partial(self._update_members, host, names))

    def _steps_for_hosts(self, empty: Sequence[str], members: Mapping[str, Mapping[str, Any]]) -> Iterator[Step]:
        for host in self._holders:
            if members.get(node_id_of(host), {}).get("promoting"):
                yield Step([host], "wait until it votes", self._remote(host, Installer.wait_for_vote))
        for host in empty:
            text = "set the data aside, " if self.machines[host].stored else ""
            yield Step([host], f"{text}install {self._program(host)}, and join the cluster", partial(self._join, host))
        if not self._record.leaving:
            return
        if members and (absent := [host for host in self.skipped if node_id_of(host) not in members]):
            self.warnings.append(f"no host is retired until {', '.join(absent)} has joined, or is retired too")
            return
        yield Step(self._record.leaving, "remove from the cluster, and disable", self._retire)
        yield Step([*self._holders, *empty], "reload: crl.pem", self._revoke)

    def _steps_for_settings(self, *, restarts: bool) -> Iterator[Step]:
        restarted = [host for host in self._holders if restarts and self.machines[host].is_running]
        for host in sorted(self._holders, key=lambda host: node_id_of(host) == self._leader):
            machine, changes = self.machines[host], self._changes(host)
            needs_restart = machine.needs_restart or host in restarted
            if machine.is_running and (changes or needs_restart):
                text = _action("restart" if needs_restart else "reload", changes)
                if machine.difference["unconfirmed"] and not needs_restart:
                    text += "; restart if the node does not use these values yet"
                if {"httpAddr", "rpcAddr"}.intersection([*machine.difference["settings"], *changes]):
                    text += "; CLIENTS NEED THE NEW ADDRESS"
                if (needs_restart or machine.difference["unconfirmed"]) and len(self._record.hosts) < TOLERANT_VOTERS:
                    text += "; THE CLUSTER PAUSES"
                yield Step([host], text, None)
        if hosts := [host for host in self._holders if "accounts.yaml" in self.machines[host].difference["files"]]:
            yield Step(hosts, f"copy accounts.yaml, which {ACCOUNTS_ADVICE}", None)
        yield Step([], "", partial(self._roll_out, restarted))

    def _steps_for_program(self, hosts: Sequence[str]) -> Iterator[Step]:
        for host in hosts:
            changes = self._changes(host) if self.machines[host].program_id else [self._program(host)]
            yield Step([host], _action("install", changes), None)
        yield Step([], "", partial(_side_by_side, self._prepare, hosts))

    def _program(self, host: str) -> str:
        return self._folder.program.name(self._architectures[host])

    def _changes(self, host: str) -> list[str]:
        return self.machines[host].changes(self._program(host))

    def _present(self) -> list[str]:
        return [host for host in self._record.hosts if host in self.machines]

    def _checked_hosts(self) -> list[str]:
        """Return the present hosts that answer, unless one of them must not be changed."""
        hosts = self._present()
        if problems := [f"{host}: {text}" for host in hosts for text in self.machines[host].difference["problems"]]:
            if not (path := self._folder.path / SETTINGS_FILE).exists():
                problems.append(f"To create {path} and the folder's accounts.yaml, run: raftkv init")
            raise Failure("\n".join(problems), "failed")
        return hosts

    def _check_program(self, host: str, *, repairs: bool) -> None:
        try:
            self._ssh.check(host, self._folder.files(host)["install.sh"], repairs=repairs)
        except Failure as error:
            self._skip_failed(host, error)

    def _skip_failed(self, host: str, error: Failure) -> None:
        if not isinstance(error, Unreachable):
            self._broken.append(host)
        self._skip(host, error.message)

    def _skip(self, host: str, reason: str) -> None:
        if host in self._record.hosts:
            self.skipped[host] = reason
        else:
            self.warnings.append(f"{reason}\nThe node of the retired host {host} cannot be disabled.")

    def _config_for_members(self, host: str) -> str:
        """Return a file with the settings that a node has now, and with all hosts and remaining members as peers."""
        peers, leaving = dict(self._folder.peers), set(map(node_id_of, self._record.leaving))
        for each in (self.machines[name] for name in self._holders if name in self.machines):
            # A node keeps its present address until its restart.
            names = each.members.keys() & {*leaving, each.status.get("node_id", "")}
            peers |= {name: each.members[name]["raft_addr"] for name in sorted(names)}
        if host in self._holders and self.machines[host].is_running and self.machines[host].config:
            return config_text(settings_in(self.machines[host].config, f"{host}: node.yaml"), peers)
        return config_text(self._folder.settings[host], peers)

    # -- keeping the cluster -------------------------------------------------------------------------------------

    def _update_members(self, host: str, files: Collection[str]) -> None:
        if files or self.machines[host].edition != self._record.editions[-1] or not self.machines[host].is_marked:
            self._remote(host, Installer.install, config=self._config_for_members(host))("members")

    def _start_member(self, host: str) -> None:
        try:
            self._install(host, self._config_for_members(host))
        except Failure as error:
            advice = f"If its data is damaged, and the others have a leader, run: raftkv deploy --empty {host}"
            raise Failure(f"{error.message}\n{advice}", error.code) from None

    def _await_leader(self, empty: Collection[str] = ()) -> dict[str, Any]:
        """Wait until the cluster has a leader, and return its members. The first holder is then in contact with it."""
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while True:
            for host in self._holders:
                view = self._remote(host, Installer.call)("GET", "/v1/cluster")
                members = {each["id"]: each for each in view.get("members", ())}
                # Only the leader's own answer has the progress of the members.
                if members.get(view.get("leader"), {}).get("match_index") is not None:
                    self._leader = view["leader"]
                    self._holders.insert(0, self._holders.pop(self._holders.index(host)))
                    return members
                refuse_lost_majority(members, empty)
            if time.monotonic() > deadline:
                advice = (
                    "if half of its disks are gone for good, see 'Lost majority' in the manual, otherwise 'No leader'"
                )
                raise Failure("the cluster has no leader", "no_leader", advice=advice)
            time.sleep(0.5)

    def _change_members(self, change: dict[str, Any]) -> None:
        deadline = time.monotonic() + _PATIENCE_SECONDS
        while True:
            members = self._await_leader()
            body = {
                "add": [each for each in change.get("add", ()) if each["id"] not in members],
                "remove": [name for name in change.get("remove", ()) if name in members],
            }
            if not any(body.values()):
                return
            answer = self._remote(self._holders[0], Installer.call)("POST", "/v1/cluster/members", body)
            if "error" in answer:
                if time.monotonic() > deadline:
                    message = f"the members cannot be changed: {answer['error']['message']}"
                    raise Failure(message, "failed", advice="repair or retire the hosts that fail, and repeat this")
                time.sleep(1)

    def _join(self, host: str) -> None:
        self._prepare(host)
        if self.machines[host].stored:
            self._remote(self._holders[0], Installer.require_tolerance)(node_id_of(host))
            self._remote(host, Installer.disable)(empties=True)
        self._install(host, self._config_for_members(host))
        self._change_members({"add": [{"id": node_id_of(host), "raft_addr": self._folder.peers[node_id_of(host)]}]})
        self._remote(host, Installer.wait_for_vote)()
        self._holders.append(host)

    def _retire(self) -> None:
        leaving = {"remove": [node_id_of(host) for host in self._record.leaving]}
        self._change_members(leaving)
        for host in self._record.leaving:
            if host in self.machines:
                self._disable(host)
        self._change_members(leaving)  # a node without data may have joined by itself before its stop
        self._record.leaving = []
        self._folder.save()

    def _revoke(self) -> None:
        self._survey_holders()
        for host in self._holders:
            self._update_members(host, ["crl.pem"])

    def _roll_out(self, restarted: Collection[str]) -> None:
        """Install the folder on each machine that still differs: first those that do not answer, the leader last."""
        self._survey_holders()
        if not all(self.machines[host].difference["is_other_program"] for host in self._holders):
            self._folder.keep_program()
        remaining = [host for host in self._holders if host in restarted or not self.machines[host].is_equal]
        remaining.sort(key=lambda host: "error" not in self.machines[host].status)
        while remaining:
            self._await_leader()
            remaining.sort(key=lambda host: node_id_of(host) == self._leader)
            host = remaining.pop(0)
            self._install(host, restarts=host in restarted)

    def _survey_holders(self) -> None:
        self.survey(self._holders)
        self._holders = [host for host in self._holders if host in self.machines]
        for host in self._holders[:1]:
            self._note(self.machines[host].stored)
        self._folder.save()

    # -- creating a cluster --------------------------------------------------------------------------------------

    def _disable_old_cluster(self) -> None:
        record = self._record
        record.is_restoring, record.has_started, record.cluster_id, record.history_id = True, True, "", ""
        self._folder.outdate_copies()  # they do not know of the restore, and would start the nodes
        _side_by_side(self._disable, list(self.machines))
        record.leaving = []  # the new cluster never has them
        self._folder.save()

    def _empty_all(self, hosts: Collection[str], request: NewCluster) -> None:
        for host in hosts:
            self._remote(host, Installer.disable)(empties=True, may_bootstrap=not request.backup)
            self._remote(host, Installer.install)(starts=False)

    def _restore(self, hosts: Collection[str], request: NewCluster) -> None:
        # With a new token, no machine of an earlier restore of this backup belongs to the new cluster.
        options = [*request.options, "--token", secrets.token_hex(8)]
        ids = {self._remote(host, Installer.restore, backup=request.backup)(options) for host in hosts}
        if len(ids) > 1:
            advice = "give them equal archives, and repeat the restore"
            raise Failure("the machines have restored different data", "failed", advice=advice)
        self._record.cluster_id = ids.pop()

    def _start_cluster(self, hosts: Sequence[str]) -> None:
        record = self._record
        record.is_restoring = False
        self._folder.save()
        for host in hosts:
            self._install(host)
        if not self.skipped or record.cluster_id:
            for host in hosts:
                self._remote(host, Installer.wait_for_vote)()
            self._holders = list(hosts)
            self._survey_holders()

    # -- requests ------------------------------------------------------------------------------------------------

    def _note(self, cluster: StoredCluster | None) -> None:
        if cluster:
            self._record.has_started = True
            self._record.is_restoring = False
            self._record.cluster_id = cluster["cluster_id"]
            self._record.history_id = cluster["history_id"]

    def _prepare(self, host: str) -> None:
        self._remote(host, Installer.prepare)()

    def _install(self, host: str, config: str = "", *, restarts: bool = False) -> None:
        self._remote(host, Installer.install, config=config)(restarts=restarts)
        self._folder.keep_program()

    def _disable(self, host: str) -> None:
        self._remote(host, Installer.disable)(empties=False)

    def _remote[**P, R](
        self, host: str, method: Callable[Concatenate[Installer, P], R], *, config: str = "", backup: Path | None = None
    ) -> Callable[P, R]:
        """Return a method of a host's installer. Its arguments and its result travel as JSON.

        :param config: the text of another ``node.yaml``.
        """

        def call(*arguments: P.args, **keywords: P.kwargs) -> R:
            files: dict[str, bytes | Path] = {**self._folder.files(host, config=config)}
            files |= {"backup": backup} if backup else {}
            request = (method.__name__, arguments, keywords)
            try:
                return cast("R", self._ssh.request(host, files, request))
            except NeedsBundle:
                if not (bundle := self._folder.program.bundle(self._architectures[host])):
                    raise
            name = bundle.name if fnmatch(bundle.name, "raftkv-*.tar.gz") else "raftkv-bundle.tar.gz"
            return cast("R", self._ssh.request(host, {name: bundle, **files}, request))

        return call


def _action(verb: str, changes: Sequence[str]) -> str:
    return f"{verb}: {', '.join(changes)}" if changes else verb


def _side_by_side(function: Callable[[str], object], hosts: Collection[str]) -> None:
    with ThreadPoolExecutor(max(1, len(hosts))) as threads:
        list(threads.map(function, hosts))
