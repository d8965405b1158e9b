"""Warnings about a configuration, and about the files that it names.

The latter are no errors, since the file may be meant for another machine.
"""

import os
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

from raftkv.config import NodeConfig
from raftkv.config.file_warnings import file_warnings
from raftkv.errors import ConfigurationError


def all_warnings(config: NodeConfig) -> Iterator[tuple[str, str]]:
    """Yield the key of a setting and a message for each warning. Reads files, and changes none."""
    yield from file_warnings(config)
    checks: dict[str, tuple[object, Callable[[NodeConfig], object]]] = {
        "tls.dir": (config.has_tls, _certificates),
        "encryption.keyFile": (config.encryption_key_file, _keys),
        "auth.initial": (config.auth_initial, _accounts),
        "discovery.tokenFile": _readable(config.discovery_token_file),
        "discovery.caFile": _readable(config.discovery_ca_file),
        "discovery.certFile": _readable(config.discovery_cert_file),
        "discovery.keyFile": _readable(config.discovery_key_file),
        "audit.file": (config.audit_file, lambda config: os.listdir(Path(config.audit_file).parent)),
    }
    for key, (is_used, check) in checks.items():
        try:
            if is_used:
                check(config)
        except ConfigurationError as error:
            yield key, str(error).removeprefix(f"{key}: ")
        except OSError as error:
            yield key, f"{error.filename}: {error.strerror}"


def _readable(path: str) -> tuple[str, Callable[[NodeConfig], object]]:
    return path, lambda _: Path(path).open("rb").close()


# Each imports what the node uses, which would slow down the start of all commands.


def _certificates(config: NodeConfig) -> None:
    from raftkv.transport.tls_contexts import TlsContexts

    now = datetime.now(UTC)
    contexts = TlsContexts(config, now=now)
    if problem := contexts.problem(now):
        raise ConfigurationError(problem)


def _keys(config: NodeConfig) -> None:
    from raftkv.persistence.key_file import load_keys

    load_keys(config.encryption_key_file)


def _accounts(config: NodeConfig) -> None:
    from raftkv.offline.accounts_file import initial_commands

    warnings: list[str] = []
    initial_commands(config.auth_initial, warnings.append)
    if warnings:
        raise ConfigurationError("; ".join(warnings))
