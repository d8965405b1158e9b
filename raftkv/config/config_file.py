"""Loads a :class:`~raftkv.config.NodeConfig` from a YAML file, and checks settings that depend on each other."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from raftkv.common.file_kinds import NOT_CONTENT, NotUtf8, decode_text, is_content, may_quote, read_yaml_file
from raftkv.config.data_mark import DATA_MARK
from raftkv.config.node_config import Limits, NodeConfig
from raftkv.config.settings_table import SETTINGS
from raftkv.config.yaml_document import FileMistake, YamlDocument, expand_variables
from raftkv.errors import ConfigurationError

_TYPOGRAPHIC_QUOTES: Final = "\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb"
#: Settings that :func:`resolve_directory` expands.
PATH_KEYS: Final = (
    "controlSocket",
    "tls.dir",
    "auth.initial",
    "raft.dataDir",
    "raft.archiveDir",
    "audit.file",
    "encryption.keyFile",
    "discovery.tokenFile",
    "discovery.caFile",
    "discovery.certFile",
    "discovery.keyFile",
)
_CREATED_KEYS: Final = ("controlSocket", "raft.dataDir", "raft.archiveDir", "audit.file")
HEARTBEATS_PER_ELECTION: Final = 5  #: with fewer, one lost packet could depose a leader


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedFile:
    """The content of a configuration file with all its mistakes.

    :ivar config: ``None`` if there are mistakes.
    :ivar lines: the line of each setting in the file, by key.
    """

    config: NodeConfig | None
    mistakes: tuple[ConfigurationError, ...] = ()
    lines: Mapping[str, int] = field(default_factory=dict)


def load_config(path: str) -> NodeConfig:
    """Load the configuration of a node from a YAML file.

    :raises raftkv.errors.ConfigurationError: with one line that contains the place, the found and the expected value.
    """
    return _without_mistakes(check_file(path), path)


def parse_config(text: bytes | str, name: str) -> NodeConfig:
    """Load the configuration of a node from the text of a YAML file.

    :param name: of the file, for messages.
    :raises raftkv.errors.ConfigurationError: as for :func:`load_config`.
    """
    try:
        decoded = decode_text(text) if isinstance(text, bytes) else text
    except NotUtf8 as error:
        raise ConfigurationError(f"{name}: {error.strerror}") from None
    return _without_mistakes(_check_text(decoded, name), name)


def check_file(path: str) -> CheckedFile:
    """Return the content of a configuration file with all its mistakes."""
    if is_content(path):
        return CheckedFile(config=None, mistakes=(ConfigurationError(f"configuration: expected {NOT_CONTENT}"),))
    try:
        text, found = read_yaml_file(path, "configuration")
    except OSError as error:
        mistake = ConfigurationError(f"{path}: the configuration file cannot be read: {error.strerror}")
        return CheckedFile(config=None, mistakes=(mistake,))
    if found:
        return CheckedFile(config=None, mistakes=(ConfigurationError(f"{path}: {found}"),))
    checked = _check_text(text, path)
    if checked.mistakes and not may_quote(text, "configuration"):
        mistake = FileMistake(path, 1, found="no section 'raft'", expected="the configuration of a node")
        return CheckedFile(config=None, mistakes=(mistake,))
    mark = os.path.join(os.path.dirname(os.path.abspath(path)), DATA_MARK)
    return replace(checked, config=checked.config and replace(checked.config, data_mark_path=mark))


def _without_mistakes(checked: CheckedFile, name: str) -> NodeConfig:
    if checked.config is not None:
        return checked.config
    first, *others = checked.mistakes
    if not others:
        raise first
    more = f"{len(others)} more {'error' if len(others) == 1 else 'errors'}"
    raise ConfigurationError(f"{first} ({more}; to list all: raftkv config check {name})")


def _check_text(text: str, name: str) -> CheckedFile:
    try:
        document = YamlDocument.compose(text, name)
    except ConfigurationError as mistake:
        return CheckedFile(config=None, mistakes=(mistake,))
    return check_document(document)


def check_document(document: YamlDocument) -> CheckedFile:
    """Return the content of a parsed file with all its mistakes."""
    values = document.values(paths=PATH_KEYS, created=_CREATED_KEYS)
    warnings = []
    for key in PATH_KEYS:
        if key in values:
            try:
                values[key], warning = resolve_directory(values[key])
            except ValueError as expected:
                document.refuse(key, str(expected))
            else:
                if warning:
                    warnings.append(f"{key}: {warning}")
    found = [setting for setting in SETTINGS if setting.key in values]
    limits = {setting.field: values[setting.key] for setting in found if setting.is_limit}
    settings: dict[str, Any] = {setting.field: values[setting.key] for setting in found if not setting.is_limit}
    if any(key.startswith("history.") for key in values):
        settings.setdefault("history_ceiling_bytes", 0)
    settings["states_history_bytes"] = "history_max_bytes" in settings
    if limits.get("max_watchers") == Limits().max_watchers:  # Limits cannot know that this value was set
        limits.setdefault("max_http_watchers", limits["max_watchers"])
    if "max_body_bytes" in limits:
        limits.setdefault("max_value_bytes", min(Limits().max_value_bytes, limits["max_body_bytes"]))
    required = {setting.field: "" for setting in SETTINGS if setting.required}  # for the checks, if they are missing
    config = NodeConfig(**{**required, **settings}, limits=Limits(**limits), warnings=tuple(warnings))
    _check(config, document)
    mistakes = tuple(document.mistakes)
    return CheckedFile(config=None if mistakes else config, mistakes=mistakes, lines=document.lines)


def expand_path(path: str) -> str:
    """Replace a ``~`` at the start, and environment variables.

    :raises ValueError: with the expected value.
    """
    if path[0] in _TYPOGRAPHIC_QUOTES:
        raise ValueError("a path in straight quotes, or without quotes")
    if path[0] != "~":
        return expand_variables(path)
    user, _, rest = path.partition("/")
    home = os.path.expanduser(user)
    if home == user:
        raise ValueError(f"the home directory of an existing user; write ./{user} for a folder with this name")
    return os.path.join(home, expand_variables(rest)) if rest else home


def resolve_directory(path: str) -> tuple[str, str]:
    """Return the directory for a path in the configuration, and a warning or an empty text.

    Earlier versions did not expand paths, and created directories with names such as ``~`` or ``$HOME``. If such a
    directory exists, it contains data and is used.

    :raises ValueError: with the expected value.
    """
    if not os.path.isdir(path):
        return expand_path(path), ""
    warning = f"the existing directory {os.path.abspath(path)} is used, and its name is not expanded"
    try:
        expanded = expand_path(path)
    except ValueError:
        return path, warning
    if expanded == path:
        return path, ""
    return path, f"{warning}; to use {os.path.abspath(expanded)}, stop the node and move the directory there"


def _check(config: NodeConfig, document: YamlDocument) -> None:
    """Check settings that depend on each other."""
    _check_addresses(config, document)
    _check_cluster(config, document)
    _check_discovery(config, document)
    _check_proportions(config, document)
    if config.encryption_gap and not config.readable_key_names:
        document.refuse("encryption.readableKeyNames", f"true, to accept that {config.encryption_gap}", "raft.engine")
    if 0 < config.limits.max_memory_bytes < 16 * 2**20:  # a forgotten unit would stop all writes
        document.refuse("limits.maxMemoryBytes", "0, or at least 16MiB")
    if config.has_tls and not config.tls_dir:
        document.refuse("tls.dir", f"the directory with the certificates, as tls.mode is {config.tls_mode}", "tls.dir")
    if config.tls_requires_client_cert and config.tls_mode != "required":
        document.refuse("tls.requireClientCert", "it only with tls.dir and without tls.mode, since plain text has none")


def _check_addresses(config: NodeConfig, document: YamlDocument) -> None:
    listeners = (
        ("rpcAddr", config.rpc_addr),
        ("httpAddr", config.http_addr),
        ("raft.bindAddr", config.raft_bind_addr),
    )
    for position, (key, address) in enumerate(listeners):
        for other, taken in listeners[:position]:
            shared = address.host == taken.host or address.is_wildcard or taken.is_wildcard
            if shared and address.port == taken.port:
                blamed, against = (key, other) if document.has(key) else (other, key)
                expected = f"an address that differs from {against} ({dict(listeners)[against]})"
                document.refuse(blamed, expected, against)


def _check_cluster(config: NodeConfig, document: YamlDocument) -> None:
    empty = [key for key in ("raft.peers", "raft.join") if document.has(key)]
    if empty and not (config.peers or config.join or config.discovery_source) and not _holds_data(config.data_dir):
        # A template variable may be empty on all nodes; each would then start its own cluster.
        expected = "the members of the cluster; for a cluster with only this node, remove the key"
        document.refuse(empty[0], expected, *empty, "raft.dataDir")
    if config.join and config.peers:
        document.refuse("raft.join", "either raft.peers or raft.join, not both")
    if config.peers and config.node_id not in config.peers:
        document.refuse("raft.peers", f"an entry for this node, {config.node_id}", "raft.nodeID")
    if not config.is_alone and config.raft_bind_addr.is_wildcard and not document.has("raft.advertisedAddr"):
        document.refuse(
            "raft.advertisedAddr",
            f"the address that other nodes use for this one, as raft.bindAddr ({config.raft_bind_addr}) names no host",
            "raft.bindAddr",
        )


def _check_discovery(config: NodeConfig, document: YamlDocument) -> None:
    files = [f"discovery.{name}File" for name in ("token", "ca", "cert", "key")]
    for key in ("discovery.expect", "discovery.voters", *files):
        if document.has(key) and not config.discovery_source:
            document.refuse("discovery.source", f"a source, as {key} is set")
    if config.discovery_expect and (config.peers or config.join):
        other = "raft.peers" if config.peers else "raft.join"
        document.refuse("discovery.expect", f"either discovery.expect or {other}, not both")
    for key in filter(document.has, files if config.discovery_source.startswith("dns:") else ()):
        document.refuse(key, "it only with an etcd or Consul source")


def _holds_data(data_dir: str) -> bool:
    """Return whether a directory contains the data of a node."""
    return os.path.exists(os.path.join(data_dir, "meta"))


def _check_proportions(config: NodeConfig, document: YamlDocument) -> None:
    limits = config.limits
    election, heartbeat = config.election_timeout_seconds, config.heartbeat_interval_seconds
    reserve, segment = config.disk_reserve_bytes, config.log_segment_bytes
    wait, timeout = limits.leader_wait_seconds, limits.request_timeout_seconds
    body, value = limits.max_body_bytes, limits.max_value_bytes
    ratio = HEARTBEATS_PER_ELECTION
    elects, reserves = election >= ratio * heartbeat - 1e-9, reserve == 0 or reserve >= 2 * segment
    for is_right, key, found, expected, other, bound in (
        (elects, "raft.electionTimeout", election, f"at least {ratio} times", "raft.heartbeatInterval", heartbeat),
        (reserves, "raft.diskReserve", reserve, "0, or at least twice", "raft.logSegmentBytes", segment),
        (wait <= timeout, "limits.leaderWait", wait, "at most", "limits.requestTimeout", timeout),
        (body >= value, "limits.maxBodyBytes", body, "at least", "limits.maxValueBytes", value),
    ):
        if not is_right:
            values = [str(each).removesuffix(".0") for each in (found, bound)]
            text = f"{key} ({values[0]}) to be {expected} {other} ({values[1]})"
            document.refuse(key if document.has(key) else other, text, key, other)
