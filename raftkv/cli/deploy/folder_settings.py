"""Reads ``settings.yaml``, and makes the ``node.yaml`` of each host from it.

Values stay nodes of YAML, so they keep their spelling, and a mistake has its line in the user's file.
"""

import json
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

import yaml

from raftkv.cli.deploy.folder_record import checked_host, node_id_of
from raftkv.cli.deploy.machine.installer import DATA_ADVICE
from raftkv.config import Address, NodeConfig
from raftkv.config.config_file import PATH_KEYS, check_document
from raftkv.config.setting_kinds import describe, is_empty
from raftkv.config.yaml_document import FileMistake, YamlDocument, compose_yaml
from raftkv.errors import ConfigurationError

Settings = dict[str, yaml.Node]  #: by key with dots

SETTINGS_FILE: Final = "settings.yaml"
_RAFT_PORT: Final = 8082
_MEMBERS: Final = ("raft.peers", "raft.join")
_FIXED: Final = (*_MEMBERS, "raft.nodeID", "raft.dataDir", "tls.dir", "auth.initial", "controlSocket", "discovery.")
_PLAIN: Final = """\
httpAddr: ":8080"
rpcAddr: ":8081"
tls:
  dir: /etc/raftkv/tls
auth:
  initial: /etc/raftkv/accounts.yaml
raft:
  nodeID: "{node_id}"
  bindAddr: ":8082"
  advertisedAddr: "{address}"
  dataDir: /var/lib/raftkv
"""
_NODE_HEADER: Final = f"# Generated. Make changes in {SETTINGS_FILE} of the cluster's folder, and run: raftkv deploy\n"
_SETTINGS_HEADER: Final = """\
# The settings of all nodes, as in a node.yaml; see docs/configuration.md. After a change, run: raftkv deploy
# Those below "hosts" are for one host, and take precedence. For example:
#
# audit.file: /var/log/raftkv/audit.log
# hosts:
#   node3.example:
#     raft.leaderPriority: 10
"""


def plain_config(host: str, raft_port: int = _RAFT_PORT) -> str:
    """Return the file of a node without settings and members."""
    return _PLAIN.format(node_id=node_id_of(host), address=Address(host, raft_port))


def settings_in(text: str, name: str) -> Settings:
    """Return the settings in a node's file. Unknown ones are mistakes."""
    return _flattened(compose_yaml(text, name), name)


def read_settings(text: str, name: str, hosts: Collection[str], retired: Collection[str]) -> dict[str, Settings]:
    """Return all settings of each host except the members, from the text of ``settings.yaml``."""
    entries = _entries(compose_yaml(text, name), name)
    shared = _changeable(_flattened(_mapping([each for each in entries if each[0].value != "hosts"]), name), name)
    own: dict[str, Settings] = {}
    for key, section in (each for key, value in entries if key.value == "hosts" for each in _entries(value, name)):
        try:
            host = checked_host(key.value if isinstance(key, yaml.ScalarNode) else "")
        except ConfigurationError:
            host = ""
        if host in own or host not in (*hosts, *retired):
            expected = f"each host at most once: {', '.join(hosts)}"
            raise FileMistake(name, key.start_mark.line + 1, key="hosts", found=describe(key), expected=expected)
        own[host] = _changeable(_flattened(section, name), name)
    found = {}
    for host in hosts:
        given = shared | own.get(host, {})
        port = checked_config(settings_in(plain_config(host), name) | given, name).raft_bind_addr.port
        found[host] = settings_in(plain_config(host, port), name) | given
    return found


def checked_config(settings: Settings, name: str) -> NodeConfig:
    """Return the configuration for some settings, or raise an error with all their mistakes."""
    keys = [yaml.ScalarNode("tag:yaml.org,2002:str", key, value.start_mark) for key, value in settings.items()]
    document = YamlDocument(name, _mapping(list(zip(keys, settings.values(), strict=True))))
    checked = check_document(document)
    if checked.config is None:
        raise ConfigurationError("\n".join(map(str, checked.mistakes)))
    for key in settings.keys() & PATH_KEYS:
        if not (settings[key].value.startswith("/") and settings[key].value.isprintable()):
            document.refuse(key, "an absolute path on the node's machine")
            raise document.mistakes[0]
    return checked.config


def config_text(settings: Settings, peers: Mapping[str, str]) -> str:
    """Return the text of a ``node.yaml``, with these peers in place of any members in the settings."""
    listed = "".join(f"\n  {json.dumps(name)}: {json.dumps(address)}" for name, address in peers.items())
    others = {key: value for key, value in settings.items() if key not in _MEMBERS}
    return _NODE_HEADER + _text(_nested(others | settings_in(f"raft.peers:{listed}", "")))


def first_settings(configs: Mapping[str, tuple[Path, str]]) -> str:
    """Return the text of a new ``settings.yaml``, with the edits in the files that 0.11.0 has written for some hosts.

    :param configs: path and text, by host.
    """
    edits = {}
    for host, (path, text) in configs.items():
        plain, found = settings_in(plain_config(host), ""), settings_in(text, str(path))
        differing = {key: each for key, each in found.items() if key not in plain or plain[key].value != each.value}
        edits[host] = _changeable({key: each for key, each in differing.items() if key not in _MEMBERS}, str(path))
    first = next(iter(edits.values()), {})
    shared = {
        key: value
        for key, value in first.items()
        if all(key in each and _text(each[key]) == _text(value) for each in edits.values())
    }
    own = {host: {key: each[key] for key in each if key not in shared} for host, each in edits.items()}
    sections = [(_key(host), _nested(each)) for host, each in own.items() if each]
    entries = _nested(shared).value + ([(_key("hosts"), _mapping(sections))] if sections else [])
    return _SETTINGS_HEADER + (_text(_mapping(entries)) if entries else "")


def _entries(node: yaml.Node | None, name: str) -> list[tuple[yaml.Node, yaml.Node]]:
    if node is None or is_empty(node):
        return []
    if not isinstance(node, yaml.MappingNode):
        found = "text" if isinstance(node, yaml.ScalarNode) else describe(node)  # it may be a key or a token
        raise FileMistake(name, node.start_mark.line + 1, found=found, expected="a mapping")
    return list(node.value)


def _flattened(node: yaml.Node | None, name: str) -> Settings:
    document = YamlDocument(name, _mapping(_entries(node, name)))
    settings = document.nodes()
    if document.mistakes:
        raise ConfigurationError("\n".join(map(str, document.mistakes)))
    return settings


def _changeable(settings: Settings, name: str) -> Settings:
    """Return settings that the user has written, unless one of them could start a node without its data."""
    for key, value in settings.items():
        if key.startswith(_FIXED):
            expected = "none, since raftkv init decides the identity of each node, the members and these paths"
            expected += f". {DATA_ADVICE}" if key == "raft.dataDir" and not name.endswith(SETTINGS_FILE) else ""
            raise FileMistake(name, value.start_mark.line + 1, key=key, found="a value", expected=expected)
    return settings


def _nested(settings: Settings) -> yaml.MappingNode:
    top: Settings = {}
    for key, value in settings.items():
        section, dot, name = key.partition(".")
        if dot:
            top.setdefault(section, _mapping([])).value.append((_key(name), value))
        else:
            top[key] = value
    return _mapping([(_key(name), value) for name, value in top.items()])


def _key(text: str) -> yaml.ScalarNode:
    return yaml.ScalarNode("tag:yaml.org,2002:str", text)


def _mapping(entries: Sequence[tuple[yaml.Node, yaml.Node]]) -> yaml.MappingNode:
    return yaml.MappingNode("tag:yaml.org,2002:map", entries, entries[0][0].start_mark if entries else None)


def _text(node: yaml.Node) -> str:
    return str(yaml.serialize(node, allow_unicode=True, width=sys.maxsize))
