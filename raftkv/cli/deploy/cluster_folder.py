"""The folder of a cluster. Its sources are the record, ``settings.yaml``, the accounts, the keys and the certificates.

All else is generated from them: a folder for each host, ``admin.env``, and the targets of Prometheus. Loading a folder
checks it and writes nothing. ``init_files`` has the files that are copied; some are links to ``deploy``.
"""

import fcntl
import hashlib
import json
import os
import re
import secrets
import shlex
import shutil
import time
from codecs import BOM_UTF8
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from raftkv.cli.deploy.folder_history import LOCAL_FILE, FolderHistory
from raftkv.cli.deploy.folder_program import BUNDLES, WHEELS, FolderProgram
from raftkv.cli.deploy.folder_record import FORMAT, RECORD_FILE, Record, node_id_of, read_record
from raftkv.cli.deploy.folder_settings import (
    SETTINGS_FILE,
    checked_config,
    config_text,
    first_settings,
    plain_config,
    read_settings,
    settings_in,
)
from raftkv.cli.deploy.machine.installer import (
    DROP_IN,
    KEY_FILE,
    MANIFEST,
    SECRETS,
    UNITS,
    Manifest,
    needs_secrets,
    secret_hash,
)
from raftkv.cli.deploy.machine.system import content
from raftkv.cli.failures import Failure
from raftkv.common.file_kinds import read_yaml_file
from raftkv.common.private_files import private_file
from raftkv.config import Address, NodeConfig
from raftkv.errors import ConfigurationError
from raftkv.offline.accounts_file import initial_commands
from raftkv.persistence.key_file import load_keys
from raftkv.transport.certificate_authority import STILL_VALID, CertificateFolder, host_name
from raftkv.transport.certificate_files import names_of, read_certificates, read_key

_FILES: Final = Path(__file__).parents[1] / "init_files"
_MACHINE: Final = Path(__file__).with_name("machine")
_ACCOUNTS: Final = "accounts.yaml"
#: The other names in the folder, which a host cannot have.
_TAKEN: Final = {
    *(RECORD_FILE, SETTINGS_FILE, KEY_FILE, _ACCOUNTS, WHEELS, BUNDLES, "admin.env", "alerts.yml", "prometheus.yml"),
    *(f"{prefix}ca.{suffix}" for prefix in ("", "next-", "old-") for suffix in ("crt", "key")),
    *("crl.pem", "issued.pem", "users", LOCAL_FILE),
}
_OWN_FILES: Final = ("tls.crt", "tls.key", "http.crt", "http.key")  # the sources in the folder of a host
#: The other names there, except the copies of secrets.
_GENERATED: Final = ("ca.crt", "crl.pem", "node.yaml", "install.sh", "raftkv", MANIFEST, DROP_IN, *UNITS)
_UNIT_WRITES: Final = ("/var/lib/raftkv", "/var/log/raftkv")
_TARGETS_MARK: Final = '  # "raftkv init" updates this line'
_SCRAPING: Final = f"""\
- targets: []{_TARGETS_MARK}
    scheme: https
    tls_config: {{ca_file: ca.crt, cert_file: users/prometheus.crt, key_file: users/prometheus.key}}
"""


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Keep other runs from a folder that exists, since each would overwrite the other's record."""
    with ExitStack() as cleanups:
        if path.is_dir():
            cleanups.callback(os.close, descriptor := os.open(path, os.O_RDONLY))
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Failure(f"another raftkv deploy or init is using {path}", "conflict") from None
        yield


class ClusterFolder:
    """A folder with the changes of one run, which :meth:`save` stores.

    :param added: further hosts, or present ones; likewise ``proxies``.
    :param retired: hosts to retire. So are those whose certificates are revoked.
    :param adopts: whether a secret that this copy has not had replaces the recorded one, if the machines have it too.
    :ivar is_of_0_13: whether 0.13.0 or an earlier release has written the record.
    :ivar configs: the configuration of each present host.
    :ivar keys: the content of the key file; empty if the folder has none.
    """

    def __init__(
        self,
        path: Path,
        *,
        added: Sequence[str] = (),
        retired: Sequence[str] = (),
        proxies: Sequence[str] = (),
        adopts: bool = False,
    ) -> None:
        self.path = path
        self.certificates = CertificateFolder(path, now=datetime.now(UTC))
        self.is_new = not (path / RECORD_FILE).exists()
        if self.is_new and path.exists() and any(path.iterdir()):
            raise ConfigurationError(f"{path} has files, but no {RECORD_FILE} of an earlier run; give another --dir")
        if self.is_new and not added:
            raise ConfigurationError(f"{path} does not exist; give its place with --dir, or run: raftkv init HOST...")
        if self.certificates.certificate_paths() and not self.certificates.authority_path.exists():
            raise ConfigurationError(
                f"{self.certificates.authority_path} is missing; copy it from the folder of a host"
            )
        self.record = Record(hosts=[], proxies=[]) if self.is_new else read_record(path)
        self._is_of_0_11 = not self.is_new and not self.record.editions
        self.is_of_0_13 = self.record.format < FORMAT
        self.record.format = FORMAT
        self.record.proxies = list(dict.fromkeys([*self.record.proxies, *proxies]))
        self._gone = self._change_hosts(added, retired)
        self._sources = {name: self._source(name) for name in (SETTINGS_FILE, _ACCOUNTS)}
        name = str(path / SETTINGS_FILE)
        self.settings = read_settings(self._sources[SETTINGS_FILE], name, self.record.hosts, self.record.retired)
        self.configs = {host: checked_config(each, name) for host, each in self.settings.items()}
        self.peers = {node_id_of(host): each.raft_advertised_addr for host, each in self.configs.items()}
        if len(set(self.peers.values())) < len(self.peers):
            raise ConfigurationError(f"{name}: several hosts have one raft.advertisedAddr; set it below 'hosts'")
        if (path / _ACCOUNTS).exists():
            initial_commands(path / _ACCOUNTS, lambda warning: None)  # the node logs them
        self.keys = b""
        copies = [path / KEY_FILE]
        if not copies[0].exists():
            copies = sorted(
                each for each in path.glob(f"*/{KEY_FILE}") if self._is_current(KEY_FILE, each.read_bytes())
            )
        for each in copies:
            load_keys(str(each))
            if self.keys not in (b"", each.read_bytes()):
                raise ConfigurationError(f"{each} differs from {copies[0]}; merge them into {path / KEY_FILE}")
            self.keys = each.read_bytes()
        self.program = FolderProgram(path, self.record)
        self._now = int(time.time())
        self._history = FolderHistory(path, self._configs_of, now=self._now)
        self._note_secrets(adopts=adopts)
        for host in self.record.hosts if self.is_of_0_13 else ():  # these files stand for the runs of that release
            with suppress(FileNotFoundError, UnicodeDecodeError, ConfigurationError):  # it is written again
                earlier = settings_in((path / node_id_of(host) / "node.yaml").read_text(), "")
                self._history.add(host, config_text(earlier, {}), time=0)

    def issue_certificates(self) -> list[str]:
        """Create the missing certificates, and revoke those of retired hosts; return warnings."""
        certificates, record = self.certificates, self.record
        if self.is_new:  # so that a run that is interrupted can be continued
            self.path.mkdir(parents=True, exist_ok=True)
            self.path.chmod(0o700)
            self.save_record()
        certificates.create_authority()
        for user in ("admin", "prometheus"):
            certificates.add_user(user)
        warnings = [
            f"{host}: {STILL_VALID}"
            for host in self._gone
            if not self._is_revoked(host)
            and not all(map(certificates.is_revoked, certificates.revoke(f"node:{node_id_of(host)}")))
        ]
        for host in record.hosts:
            path = certificates.node_path(node_id_of(host))
            if self._is_revoked(host):
                path.unlink()
            if not path.exists():
                path.with_suffix(".key").unlink(missing_ok=True)
            certificates.add_node(node_id_of(host), [host, *record.proxies])
        return warnings

    def accept_edited_accounts(self) -> None:
        """In a folder of 0.13.0, let ``accounts.yaml`` replace the file that this copy had at its last run."""
        if self.is_of_0_13 and (hashes := self.record.secrets.get(_ACCOUNTS)):
            earlier = {secret_hash(each.read_bytes()) for each in self.path.glob(f"*/{_ACCOUNTS}")}
            hashes[:0] = sorted(earlier.difference(hashes))

    def adopt_settings(self, host: str, config: str) -> None:
        """Let this copy replace the values of a machine's ``node.yaml``."""
        self._history.add(host, config, time=self._now)

    def refuse_unrecorded_change(self) -> None:
        """Fail if this copy would begin an edition, and may be a job's. No other copy would ever get that id."""
        if self._fingerprint() != self.record.fingerprint and not any(self.path.glob("*ca.key")):
            reason = "is from an earlier release" if self.is_of_0_13 else "lacks a change of a certificate or a secret"
            advice = f"run 'raftkv init' in a copy that you keep, and commit {RECORD_FILE} if the folder is in git"
            raise Failure(f"{self.path / RECORD_FILE} {reason}", "failed", advice=advice)

    def require_secrets(self, hosts: Collection[str]) -> None:
        """Fail unless this copy has all secrets of some present hosts."""
        missing = {host: self._missing_secrets(host) for host in sorted(hosts)}
        if problems := [f"{host}: {needs_secrets(names)}" for host, names in missing.items() if names]:
            raise Failure("\n".join(problems), "failed")

    def files(self, host: str, *, config: str = "") -> dict[str, bytes]:
        """Return the folder of a host. A retired host gets that of a present one, without secrets.

        :param config: the text of another ``node.yaml``.
        """
        record, is_present = self.record, host in self.configs
        model = host if is_present else record.hosts[0]
        settings = self.configs[model]
        others = [Address.parse(each.raft_advertised_addr) for name, each in self.configs.items() if name != host]
        manifest = Manifest(
            node_id=node_id_of(host),
            editions=record.editions,
            plain_config=plain_config(host),
            leaving=[node_id_of(each) for each in record.leaving],
            peers=[(each.host, each.port) for each in others],
            may_bootstrap=self.may_bootstrap,
            program_ids=list(self.program.ids),
            engine=settings.engine,
            key_file=settings.encryption_key_file,
            writable=_writable(settings),
            kept=self._missing_secrets(host) if is_present else [],
            secrets=record.secrets,
            changes=self._history.changes(model),
            git_problem=self._history.git_problem,
        )
        files = {name: data for name, data in self._content(model, config).items() if is_present or name not in SECRETS}
        return files | {MANIFEST: json.dumps(asdict(manifest), indent=1).encode()}

    @property
    def may_bootstrap(self) -> bool:
        """Whether nothing suggests that the cluster exists already."""
        return not (self.record.has_started or self.record.retired)

    def save(self) -> list[str]:
        """Write the record and all generated files; return warnings."""
        record = self.record
        for host in record.hosts:
            self._content(host)  # a mistake is reported before any file changes
            self._history.add_present(host, config_text(self.settings[host], {}))
        if (fingerprint := self._fingerprint()) != record.fingerprint:
            record.fingerprint = fingerprint
            record.editions.append(secrets.token_hex(6))
        own = content(self.path / ".gitignore") or b""
        blocks = (_FILES / "gitignore").read_bytes().rstrip().split(b"\n\n")
        if ignored := b"".join(each + b"\n\n" for each in blocks if each.splitlines()[0] not in own):
            # The user's lines come last, so they decide. git skips a byte order mark only at the start.
            _write(self.path / ".gitignore", ignored + own.removeprefix(BOM_UTF8))
        for name, data in {
            **{name: text.encode() for name, text in self._sources.items()},
            KEY_FILE: self.keys,
        }.items():
            if data and not (self.path / name).exists():
                _write(self.path / name, data)
        if self._is_of_0_11:
            for folder in (self.path / node_id_of(host) for host in (*record.hosts, *self._gone)):
                if (folder / "install.sh").exists():  # that release left all these files to the user
                    shutil.copytree(folder, self.path / "0.11.0" / folder.name, dirs_exist_ok=True)
            self._is_of_0_11 = False
        self.save_record()
        _write(self.path / LOCAL_FILE, self._history.local_file())
        for host in record.retired:
            _remove_generated(self.path / node_id_of(host))
        for host in record.hosts:
            folder = self.path / node_id_of(host)
            files = self.files(host)
            for path in (*folder.glob("*.whl"), *(folder / name for name in (KEY_FILE, DROP_IN, "crl.pem"))):
                if path.name not in files:
                    path.unlink(missing_ok=True)
            for name, data in files.items():
                _write(folder / name, data)
        self._write_environment()
        generated = [f"{node_id_of(host)}/{name}" for host in record.hosts for name in _GENERATED]
        command = self._history.untracking_command([LOCAL_FILE, *generated])
        tracked = [f"git tracks generated files; run this, and commit:\n  {command}"] if command else []
        return [*self._write_prometheus(), *self._missing_names(), *tracked]

    def save_record(self) -> None:
        """Write only the record."""
        _write(self.path / RECORD_FILE, json.dumps(asdict(self.record), indent=1).encode())

    def keep_program(self) -> None:
        """Make the program that of the folder, once a machine runs it."""
        self.program.keep()
        self.save()

    def outdate_copies(self) -> None:
        """Begin a new edition, although the content is the same."""
        self.record.fingerprint = ""
        self.save()

    def _change_hosts(self, added: Sequence[str], retired: Sequence[str]) -> list[str]:
        """Change the record, and return the hosts that this run retires."""
        record = self.record
        for host in added:
            if added.count(host) > 1 or host in retired:
                raise ConfigurationError(f"{host} is given twice; expected a machine for each node")
            if host in _TAKEN:
                raise ConfigurationError(
                    f"{host} is also the name of a file of this command; give the host's full name"
                )
        for host in retired:
            if host not in (*record.hosts, *record.retired):
                raise ConfigurationError(f"{host} cannot be retired; expected one of {', '.join(record.hosts)}")
        gone = [host for host in record.hosts if host in retired or (host not in added and self._is_revoked(host))]
        record.hosts = [host for host in dict.fromkeys([*record.hosts, *added]) if host not in gone]
        record.retired = [host for host in [*record.retired, *gone] if host not in added]
        record.leaving = [host for host in [*record.leaving, *gone] if host not in added]
        if not record.hosts:
            raise ConfigurationError("no host would be left; add one with: raftkv init HOST")
        if len(record.hosts) > 1 and (local := [host for host in record.hosts if Address(host, 1).is_loopback]):
            raise ConfigurationError(
                f"other machines cannot reach {local[0]}; for nodes on one machine, run: raftkv cluster"
            )
        return gone

    def _missing_secrets(self, host: str) -> list[str]:
        """Return the names of the secrets that a present host needs, and this copy lacks."""
        folder = self.path / node_id_of(host)
        is_missing = {
            "tls.key": not (folder / "tls.key").exists(),
            "http.key": (folder / "http.crt").exists() and not (folder / "http.key").exists(),
            _ACCOUNTS: not self._sources[_ACCOUNTS],
            KEY_FILE: self.configs[host].encryption_key_file and not self.keys,
        }
        return [name for name in SECRETS if is_missing[name]]

    def _fingerprint(self) -> str:
        """Return a hash that each copy computes alike, without secrets, and with any version of the command."""
        record = self.record
        names = [f"{node_id_of(host)}/{name}" for host in record.hosts for name in ("tls.crt", "http.crt")]
        # git may change the line ends.
        words = [(content(self.path / name) or b"").decode("latin-1").split() for name in ("ca.crt", "crl.pem", *names)]
        present = sorted((name, hashes[-1]) for name, hashes in record.secrets.items())
        return hashlib.sha256(json.dumps([record.hosts, words, sorted(self.program.ids), present]).encode()).hexdigest()

    def _note_secrets(self, *, adopts: bool) -> None:
        """Add edits of the secrets to the record, and refuse outdated files."""
        for name, data in {_ACCOUNTS: self._sources[_ACCOUNTS].encode(), KEY_FILE: self.keys}.items():
            if not data:
                continue
            present = secret_hash(data)
            hashes = self.record.secrets.get(name, [present])
            if hashes[-1] not in (present, self._history.secrets.get(name)):
                if not adopts:
                    raise ConfigurationError(
                        f"{self.path / name} is outdated: {RECORD_FILE} records a content that this copy has not had. "
                        "Get the file from the copy that has changed it last, or delete it, and the machines keep "
                        "theirs. To edit it in a new copy, first run 'raftkv init' with the current file"
                    )
                hashes = []
            self.record.secrets[name] = [*(each for each in hashes if each != present), present]
            self._history.secrets[name] = present

    def _configs_of(self, text: bytes | None) -> dict[str, str]:
        """Return each host's ``node.yaml`` for an earlier ``settings.yaml``; none if that is missing or invalid."""
        if text is None:
            return {}
        try:
            settings = read_settings(text.decode(), SETTINGS_FILE, self.record.hosts, self.record.retired)
        except ConfigurationError, UnicodeDecodeError:
            return {}
        return {host: config_text(each, {}) for host, each in settings.items()}

    def _is_revoked(self, host: str) -> bool:
        path = self.certificates.node_path(node_id_of(host))
        return path.exists() and self.certificates.is_revoked(read_certificates(path)[0])

    def _source(self, name: str) -> str:
        """Return the text of a file that the user edits. In a folder of 0.11.0, the hosts' files have those edits."""
        if (self.path / name).exists():
            return _read_yaml(self.path / name)
        own = "node.yaml" if name == SETTINGS_FILE else name
        paths = {host: self.path / node_id_of(host) / own for host in (*self.record.hosts, *self._gone)}
        texts = {host: (path, _read_yaml(path)) for host, path in paths.items() if path.exists()}
        if name == SETTINGS_FILE:
            return first_settings(texts)
        default = "" if self.record.editions else (_FILES / name).read_text()  # it must not replace the user's accounts
        return next((text for _, text in texts.values() if self._is_current(name, text.encode())), default)

    def _is_current(self, name: str, data: bytes) -> bool:
        """Return whether a host's copy of a secret can take the place of the missing file."""
        hashes = self.record.secrets.get(name)
        return not hashes or secret_hash(data) == hashes[-1]

    def _content(self, host: str, config: str = "") -> dict[str, bytes]:
        certificate = self.certificates.node_path(node_id_of(host))
        if not certificate.exists():
            raise ConfigurationError(f"{certificate} is missing; for a new certificate, run: raftkv init")
        for each in (certificate, certificate.with_name("http.crt")):
            if each.exists() and each.with_suffix(".key").exists():
                read_key(each)  # a wrong key would fail only on its machine
        sources = [
            *(certificate.with_name(name) for name in _OWN_FILES),
            *(self.certificates.authority_path, self.certificates.revocation_path),
            *(_FILES / name for name in (*UNITS, "install.sh")),
        ]
        files = {each.name: each.read_bytes() for each in sources if each.exists()}
        files |= {f"raftkv/cli/deploy/machine/{each.name}": each.read_bytes() for each in sorted(_MACHINE.glob("*.py"))}
        if self._sources[_ACCOUNTS]:
            files[_ACCOUNTS] = self._sources[_ACCOUNTS].encode()
        files["node.yaml"] = (config or config_text(self.settings[host], self.peers)).encode()
        if self.keys and self.configs[host].encryption_key_file:
            files[KEY_FILE] = self.keys
        if paths := _writable(self.configs[host]):
            # With "-", a missing file system raises the node's alarm, and does not prevent its start.
            quoted = (json.dumps(f"-{each}".replace("%", "%%"), ensure_ascii=False) for each in paths)
            files[DROP_IN] = (
                f"# Generated from {SETTINGS_FILE}.\n[Service]\nReadWritePaths={' '.join(quoted)}\n".encode()
            )
        return files

    def _targets(self) -> list[str]:
        return [str(Address(host, config.http_addr.port)) for host, config in self.configs.items()]

    def _write_environment(self) -> None:
        admin = self.certificates.user_path("admin").absolute()
        variables = {
            "ADDRESSES": ",".join(f"https://{each}" for each in self._targets()),
            "CA": self.certificates.authority_path.absolute(),
            "CERT": admin,
            "KEY": admin.with_suffix(".key"),
        }
        lines = "".join(f"export RAFTKV_{name}={shlex.quote(str(value))}\n" for name, value in variables.items())
        text = f'# Each run of "raftkv init" or "raftkv deploy" replaces this file.\n{lines}'
        _write(self.path / "admin.env", text.encode(errors="surrogateescape"))

    def _write_prometheus(self) -> list[str]:
        """Write the targets, and keep whatever else the user has changed; return warnings."""
        if not (self.path / "alerts.yml").exists():
            _write(self.path / "alerts.yml", (_FILES / "alerts.yml").read_bytes())
        path = self.path / "prometheus.yml"
        first = (_FILES / path.name).read_text().partition("- targets:")[0] + _SCRAPING
        targets = json.dumps(self._targets())
        text, count = re.subn(
            f"targets: .*{_TARGETS_MARK}",
            f"targets: {targets}{_TARGETS_MARK}",
            path.read_text() if path.exists() else first,
        )
        if not count:
            return [f"{path} lacks the line that this command updates; its targets should be {targets}"]
        _write(path, text.encode())
        return []

    def _missing_names(self) -> list[str]:
        """Return a warning for each certificate that was created before a proxy was named."""
        return [
            f"{path} lacks the name {proxy}; delete it, and run raftkv init and raftkv deploy"
            for path in (self.certificates.node_path(node_id_of(host)) for host in self.record.hosts)
            for proxy in self.record.proxies
            if host_name(proxy) not in names_of(read_certificates(path)[0])
        ]


def _writable(config: NodeConfig) -> list[str]:
    """Return the folders in which a node writes, except those that its unit allows."""
    paths = {config.archive_dir, config.audit_file and str(Path(config.audit_file).parent)}
    return sorted(each for each in paths if each and each not in _UNIT_WRITES)


def _remove_generated(folder: Path) -> None:
    """Remove the folder of a retired host, except the user's own files."""
    shutil.rmtree(folder / "raftkv", ignore_errors=True)
    names = ("tls.crt", "tls.key", _ACCOUNTS, KEY_FILE, *_GENERATED)
    for path in (*folder.glob("*.whl"), *(folder / name for name in names)):
        path.unlink(missing_ok=True)
    if folder.exists() and not any(folder.iterdir()):
        folder.rmdir()


def _read_yaml(path: Path) -> str:
    text, reason = read_yaml_file(path, "accounts" if path.name == _ACCOUNTS else "configuration")
    if reason:
        raise ConfigurationError(f"{path}: {reason}")
    return text


def _write(path: Path, data: bytes) -> None:
    if not path.exists() or path.read_bytes() != data:
        path.parent.mkdir(parents=True, exist_ok=True)
        with private_file(path) as file:
            file.write(data)
            Path(file.name).chmod(0o600 if path.name in SECRETS else 0o755 if path.suffix == ".sh" else 0o644)
