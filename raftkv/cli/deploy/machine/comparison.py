"""Compares the folder of a host with its machine, where that needs raftkv's parsers. It changes nothing.

The installer runs this file with the Python of an installed release, so it uses only names that the previous release
has too. It reads a request in JSON, and prints its findings in JSON.
"""

import json
import os
import sys
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cryptography.hazmat.primitives.serialization import load_pem_private_key

from raftkv.config.config_file import PATH_KEYS, check_file
from raftkv.config.settings_table import SETTINGS
from raftkv.config.value_text import value_text
from raftkv.config.yaml_document import YamlDocument
from raftkv.errors import ConfigurationError
from raftkv.persistence.key_file import load_keys
from raftkv.transport.certificate_files import read_certificates, read_revocation_lists, revoked_serials

if TYPE_CHECKING:
    from raftkv.cli.deploy.machine.installer import Change, Comparison, Findings

_SETTINGS: Final = {each.key: each for each in SETTINGS}


@cache
def _values(text: str, name: str) -> dict[str, str]:
    """Return the settings of a file in one spelling, without the members."""
    document = YamlDocument.compose(text, name)
    found = document.values(paths=PATH_KEYS, created=PATH_KEYS)
    if "raft.dataDir" in found:
        found["raft.dataDir"] = os.path.normpath(str(found["raft.dataDir"]))
    values = {key: value_text(_SETTINGS[key], value) for key, value in found.items()}
    values |= {each.key: f"({each.found})" for each in document.mistakes}
    return {key: value for key, value in values.items() if key not in ("raft.peers", "raft.join")}


def _needs_restart(key: str) -> bool:
    return key not in _SETTINGS or not _SETTINGS[key].is_reloadable


def _certificate_problems(given: Path, installed: Path, *, is_known: bool) -> Iterator[str]:
    """Yield the reasons not to install the certificates of a folder.

    :param is_known: whether this folder has installed the machine. It may have replaced the CA since.
    """
    authorities = read_certificates(given / "ca.crt")
    if not is_known and (installed / "ca.crt").exists():
        lacking = [each for each in read_certificates(installed / "ca.crt") if each not in authorities]
        if lacking:
            yield (
                f"the folder's ca.crt lacks {lacking[0].subject.rfc4514_string()} of {installed}/ca.crt; "
                "the machine has a node of another cluster. If that is not needed, see 'Remove raftkv' in the manual"
            )
    if (installed / "tls.crt").exists():
        new, old = (read_certificates(each / "tls.crt")[0] for each in (given, installed))
        if new.subject != old.subject:
            name = old.subject.rfc4514_string()
            yield f"this is the machine of another node: {installed}/tls.crt is for {name}; check the host's name"
        elif new.not_valid_before_utc < old.not_valid_before_utc:
            yield f"{installed}/tls.crt is newer than the folder's; use the newest folder, or renew its certificates"
    new_serials, old_serials = (revoked_serials(read_revocation_lists(each / "crl.pem")) for each in (given, installed))
    if any(issuer == each.subject for issuer, _ in old_serials - new_serials for each in authorities):
        yield f"{installed}/crl.pem revokes more than the folder's; use the newest folder, or copy that file into it"


def _is_key_of(key: Path, certificate: Path) -> bool:
    try:
        found = load_pem_private_key(key.read_bytes(), None)
    except FileNotFoundError, ValueError, TypeError:
        return False
    return found.public_key() == read_certificates(certificate)[0].public_key()


def _last_times(key: str, changes: list[Change]) -> dict[str | None, int]:
    """Return when a copy of the folder can last show each value of a setting. ``None`` stands for no value."""
    found: dict[str | None, int] = {}
    for change in sorted(changes, key=lambda each: each["time"]):
        values = [_values(text, "node.yaml").get(key) for text in (change["old"], change["new"]) if text is not None]
        if len(set(values)) == len(values):  # a branch that changes other settings says nothing about this one
            found |= dict.fromkeys(values, change["time"])
    return found


def _listed(keys: list[str], present: dict[str, str], wanted: dict[str, str]) -> str:
    return "".join(
        f"\n  {key}: {present.get(key, '(not set)')}   # the folder has {wanted.get(key, 'none')}" for key in keys
    )


def compare(request: Comparison) -> Findings:
    """Return the findings for a request of the installer."""
    given, etc = Path(request["folder"]), Path(request["etc"])
    problems = list(_certificate_problems(given, etc / "tls", is_known=request["is_known"]))
    present = wanted = _values((given / "node.yaml").read_text(), "node.yaml")
    if (path := etc / "node.yaml").exists():
        present = _values(path.read_text(errors="replace"), str(path))
    changed = sorted(key for key in present.keys() | wanted.keys() if present.get(key) != wanted.get(key))
    earlier = [_values(text, "node.yaml") for text in request["installed_texts"]]
    keys = sorted({*present, *(key for each in earlier for key in each)}) if path.exists() else []
    edited = [key for key in keys if all(present.get(key) != each.get(key) for each in earlier)]
    if "raft.dataDir" in edited:  # undoing this edit would start the node without its data
        problems.append(f"{path} has another raft.dataDir. {request['data_advice']}")
    elif edits := [key for key in edited if key in changed]:
        lines = _listed(edits, present, wanted)
        problems.append(f"{path} was edited on the machine. Put these values into settings.yaml, or undo that:{lines}")
    times, newer = dict(request["times"]), []
    for key in sorted({*keys, *wanted}) if request["is_known"] and path.exists() else ():
        if any(each.get(key) != wanted.get(key) for each in earlier):  # also in a change that was killed
            had = _last_times(key, request["changes"])
            if key in changed and key not in edited and had.get(present.get(key), -1) < times.get(key, 0):
                newer.append(key)
            last = max((each for value, each in had.items() if value != wanted.get(key)), default=0)
            # The time of a copy with a fast clock would refuse all others, even with --adopt.
            times[key] = max(times.get(key, 0), min(last, int(time.time())))
    if newer:
        problems.append(
            f"this copy of the folder would undo settings that may be newer:{_listed(newer, present, wanted)}\n"
            "Pull them, or push them from the copy that has deployed them. A job needs git's history, as with "
            "'fetch-depth: 0'. To replace them anyway, run 'raftkv deploy --adopt'"
            + (f" ({request['git_problem']})" if request["git_problem"] else "")
        )
    only_here = []
    if request["key_file"] and Path(request["key_file"]).exists() and (given / "raftkv.keys").exists():
        new_keys, old_keys = (load_keys(str(each)).by_id for each in (given / "raftkv.keys", request["key_file"]))
        only_here = [name for name, key in old_keys.items() if new_keys.get(name) != key]
    issuers = {each.subject for each in read_certificates(given / "ca.crt")}
    return {
        "problems": problems,
        "mistakes": [str(each) for each in check_file(str(given / "node.yaml")).mistakes],
        "settings": {key: [each.get(key) or "not set" for each in (present, wanted)] for key in changed},
        "unconfirmed": [key for key in edited if key not in changed and _needs_restart(key)],
        "needs_restart": any(map(_needs_restart, changed)),
        "times": times,
        "keys_only_here": only_here,
        "other_private_keys": [
            name
            for name in request["kept"]
            if name.endswith(".key") and not _is_key_of(etc / "tls" / name, (given / name).with_suffix(".crt"))
        ],
        "has_list_of_old_ca": any(each.issuer not in issuers for each in read_revocation_lists(etc / "tls/crl.pem")),
    }


if __name__ == "__main__":
    try:
        print(json.dumps(compare(json.load(sys.stdin))))
    except ConfigurationError as error:
        print(json.dumps({"problems": [str(error)]}))
