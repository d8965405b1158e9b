"""``raftkv config`` and ``reload``: the errors and settings of a configuration file, and its reload by a node."""

import json
from typing import Any

import click

from raftkv.cli.argument_parsing import InputFile
from raftkv.cli.client_calls import ClusterCalls, cluster_command, json_option
from raftkv.cli.file_checks import all_warnings
from raftkv.config import SETTINGS, NodeConfig, Setting, check_file
from raftkv.config.file_warnings import more_nodes_advice, refused_anonymous, refused_machines
from raftkv.config.value_text import value_text
from raftkv.config.yaml_document import FileMistake
from raftkv.errors import ConfigurationError

_file = click.argument("file", type=InputFile())


@click.group()
def config() -> None:
    """Check a configuration file, or show the settings that a node would use."""


@config.command(short_help="List all errors and warnings in FILE.")
@_file
@json_option
def check(file: str, as_json: bool) -> None:
    """List all errors in the configuration FILE, with their lines, and warnings, also about the files that it names.

    The exit status is 1 if there are errors. Nothing is started, and no address is contacted.
    """
    checked = check_file(file)
    mistakes = sorted(checked.mistakes, key=lambda mistake: getattr(mistake, "line", None) or 0)
    warnings = [] if checked.config is None else list(all_warnings(checked.config))
    notes = []
    # Not a mistake of the file for other commands: "certs create" reads it before there are certificates.
    if checked.config is not None and (expected := checked.config.missing_tls()):
        mistakes.append(FileMistake(file, None, key="tls.dir", found="nothing", expected=expected))
    elif checked.config is not None and (note := refused_machines(checked.config)):
        notes.append(note)
    if checked.config is not None and (note := refused_anonymous(checked.config)):
        notes.append(note)
    if checked.config is not None and checked.config.is_alone:
        advice = more_nodes_advice(checked.config)
        notes.append(f"with an empty data directory, this node founds a cluster of one; {advice}")
    if as_json:
        report = {
            "file": file,
            "errors": [_facts(mistake) for mistake in mistakes],
            "warnings": [{"line": checked.lines.get(key), "key": key, "message": text} for key, text in warnings],
            "notes": notes,
        }
        click.echo(json.dumps(report, indent=2, ensure_ascii=False))
    else:
        for mistake in mistakes:
            click.echo(str(mistake))
        for key, text in warnings:
            line = f", line {checked.lines[key]}" if key in checked.lines else ""
            click.echo(f"{file}{line}: warning: {key}: {text}")
        for note in notes:
            click.echo(f"{file}: note: {note}")
        click.echo(f"{_count(len(mistakes), 'error')}, {_count(len(warnings), 'warning')}")
    if mistakes:
        raise SystemExit(1)


@config.command(short_help="Print the settings that a node uses with FILE.")
@_file
@json_option
def show(file: str, as_json: bool) -> None:
    """Print all settings that a node uses with the configuration FILE, and where each value comes from.

    The output is a valid configuration file.
    """
    checked = check_file(file)
    if checked.config is None:
        raise click.ClickException("\nError: ".join(map(str, checked.mistakes)))
    rows = [(setting, _value(setting, checked.config), checked.lines.get(setting.key)) for setting in SETTINGS]
    if as_json:
        values = {
            setting.key: {"value": _plain(value), "source": _source(setting, line), "line": line}
            for setting, value, line in rows
        }
        click.echo(json.dumps(values, indent=2, ensure_ascii=False))
        return
    for setting, value, line in rows:
        text = value_text(setting, value)
        entry = f"{setting.key}: {text}" if text else f"# {setting.key} is not set"
        origin = f"line {line}" if line else setting.derived.partition(". ")[0].replace("`", "") or "default"
        click.echo(f"{entry:<50}  # {origin}" if text else entry)


def _facts(mistake: ConfigurationError) -> dict[str, Any]:
    places = {name: getattr(mistake, name, None) for name in ("line", "key", "found", "expected")}
    return {**places, "message": str(mistake)}


def _value(setting: Setting, config: NodeConfig) -> Any:
    return getattr(config.limits if setting.is_limit else config, setting.field)


def _plain(value: Any) -> Any:
    """Return a value that JSON has: a number in bytes or seconds, a text, a list or an object."""
    if isinstance(value, bool | int | float | tuple):
        return value
    return dict(value) if hasattr(value, "keys") else str(value)


def _source(setting: Setting, line: int | None) -> str:
    return "file" if line else "derived" if setting.derived else "default"


def _count(number: int, noun: str) -> str:
    return f"{number or 'no'} {noun if number == 1 else f'{noun}s'}"


@click.command()
@cluster_command
def reload(calls: ClusterCalls) -> None:
    """Make one node read its configuration file, certificates and keys again: the first one that answers.

    Changes of tls.*, limits.*, audit.*, encryption.*, auth.anonymous, httpHosts, raft.leaderPriority and raft.logLevel
    take effect at once; the others are listed. An invalid file changes nothing.
    """
    node = calls.connect()
    node.close()
    with calls.client_of([node.url], follow_leader=False) as client:
        changes = client.request("POST", "/v1/reload")
    text = f"{node.url} has reloaded; applied: {', '.join(changes['applied']) or 'no change'}"
    if changes["restart"]:
        text += f"; only after a restart: {', '.join(changes['restart'])}"
    calls.show({"address": node.url, **changes}, text)
