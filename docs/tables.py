"""Writes the example programs and the tables of settings, routes, errors, commands, alarms and metrics into the manual.

Run it as ``python docs/tables.py``. A test checks that the pages are up to date.
"""

import re
from pathlib import Path
from typing import Any

import raftkv.web.http_api  # noqa: F401  # declares all routes
from raftkv.cli import COMMANDS
from raftkv.config import SETTINGS, Limits, Setting
from raftkv.config.value_text import number_text
from raftkv.errors import BY_CODE
from raftkv.monitoring.alarms import ALARMS, Alarm
from raftkv.web.api_schemas import document_schemas, parameter_schemas
from raftkv.web.cluster_routes import NotReady
from raftkv.web.http.error_responses import STATUS_CODES
from raftkv.web.klein_app import app
from raftkv.web.metric_descriptions import METRICS

DOCS = Path(__file__).resolve().parent
BEGIN = "<!-- the table below is written by docs/tables.py -->\n"
END = "<!-- end of the table -->\n"

#: etcd's version, the dashboard's files, and a range that is written like an empty key.
_UNLISTED_PATHS = ("/version", "/dashboard/{name}", "/v1/kv/")
_SECTIONS = (
    ("", "Listeners"),
    ("tls.", "TLS"),
    ("auth.", "Accounts"),
    ("audit.", "Audit"),
    ("encryption.", "Encryption"),
    ("raft.", "Raft"),
    ("discovery.", "Discovery"),
    ("history.", "History"),
    ("limits.", "Limits"),
)


def default_text(setting: Setting) -> str:
    """Return the default of a setting."""
    if setting.derived:
        return setting.derived
    if setting.required:
        return "required"
    value: Any = setting.default
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    return f"`{number_text(setting, value) if isinstance(value, int | float) else value}`"


def meaning_text(setting: Setting) -> str:
    """Return the description of a setting, with its choices if it does not name them."""
    _, _, listed = str(getattr(setting.kind, "expected", "")).partition("one of ")
    choices = [f"`{each}`" for each in listed.split(", ") if each]
    return (
        setting.doc if all(each in setting.doc for each in choices) else f"{setting.doc} Values: {', '.join(choices)}."
    )


def configuration_table() -> str:
    """Return the tables of the configuration page."""
    parts = []
    for prefix, title in _SECTIONS:
        keys = [s for s in SETTINGS if s.key.rpartition(".")[0] == prefix.rstrip(".")]
        parts.append(f"\n## {title}\n\n| key | meaning | default |\n| --- | --- | --- |\n")
        parts.extend(f"| `{s.key}` | {meaning_text(s)} | {default_text(s)} |\n" for s in keys)
    return "".join(parts) + "\n"


def as_code(text: str) -> str:
    """Return a text with its settings, metrics, alarms and paths marked as code."""
    names = "|".join(alarm.name for alarm in ALARMS if "_" in alarm.name)
    return re.sub(
        rf"(?<!\w)(?:(?:raft|limits|tls|audit|history|encryption|discovery)\.\w+|(?:raftkv|process)_\w+|/health/\w+|{names})",
        r"`\g<0>`",
        text,
    )


def advice_text(alarm: Alarm) -> str:
    """Return what to do about an alarm: only a link if Troubleshooting has the remedy."""
    page, _, anchor = alarm.page.partition("#")
    if page == "troubleshooting.md":
        return f"see [{anchor.replace('-', ' ').capitalize()}]({alarm.page})"
    return f"{as_code(alarm.advice)} ([details]({alarm.page}))"


def alarm_table() -> str:
    """Return the table of all alarms."""
    rows = (f"| `{alarm.name}` | {as_code(alarm.meaning)} | {advice_text(alarm)} |\n" for alarm in ALARMS)
    return "\n| alarm | meaning | what to do |\n| --- | --- | --- |\n" + "".join(rows) + "\n"


def metric_table() -> str:
    """Return the table of all metrics."""
    rows = (
        f"| `{name}{{{','.join(metric.labels)}}}` | ".replace("{}", "") + f"{metric.kind} | {as_code(metric.help)} |\n"
        for name, metric in METRICS.items()
    )
    return "\n| metric | type | meaning |\n| --- | --- | --- |\n" + "".join(rows) + "\n"


def body_fields(document: str) -> list[str]:
    """Return the fields of a request's document, without their forms in Base64."""
    schemas = document_schemas(Limits())
    schema = schemas.get(document, {})
    variants = [schemas[each["$ref"].rpartition("/")[2]] for each in schema.get("oneOf", ())] or [schema]
    fields = {name: field for each in variants for name, field in each.get("properties", {}).items()}
    return [name for name, field in fields.items() if not name.endswith("_base64") and not field.get("readOnly")]


def route_table() -> str:
    """Return the table of raftkv's own routes: first those for keys, and then the others."""
    rows = []
    for path, method, operation in sorted(app.operations(), key=lambda each: (each[2].right != "keys", each[0])):
        if method != b"OPTIONS" and operation.checks_query and path not in _UNLISTED_PATHS:
            query = [f"`?{name}`" for name in sorted(operation.query)]
            names = ", ".join([*query, *(f"`{name}`" for name in body_fields(operation.document))])
            rows.append(f"| `{method.decode()} {path}` | {operation.summary} | {names} | {operation.right} |\n")
    return "\n| request | effect | parameters and fields | right |\n| --- | --- | --- | --- |\n" + "".join(rows) + "\n"


def parameter_table() -> str:
    """Return the table of the query parameters."""
    rows = (f"| `?{name}` | {meaning} |\n" for name, (meaning, _) in sorted(parameter_schemas(Limits()).items()))
    return "\n| parameter | meaning |\n| --- | --- |\n" + "".join(rows) + "\n"


def error_table() -> str:
    """Return the table of the HTTP API's errors, each with the summary of its class."""
    classes = {code: error for (code, kind), error in BY_CODE.items() if not kind} | {NotReady.code: NotReady}
    rows = []
    for code, status in sorted(STATUS_CODES.items(), key=lambda each: each[1]):
        summary = str(classes[code].__doc__).splitlines()[0].replace("``", "`")
        rows.append(f"| {status} | `{code}` | {summary} |\n")
    return "\n| status | `code` | meaning |\n| --- | --- | --- |\n" + "".join(rows) + "\n"


def command_table() -> str:
    """Return the table of the commands, in the order of ``raftkv --help``."""
    rows = (f"| {section} | `{'`, `'.join(names)}` |\n" for section, names in COMMANDS.items())
    return "\n| subject | `raftkv …` |\n| --- | --- |\n" + "".join(rows) + "\n"


def with_tables(page: str, *tables: str) -> str:
    """Return a page with its tables, in order, replaced by these."""
    head, *parts = page.split(BEGIN)
    parts = [BEGIN + table + END + part.partition(END)[2] for table, part in zip(tables, parts, strict=True)]
    return head + "".join(parts)


def with_examples(page: str) -> str:
    """Return a page with the current content of the files that it shows."""
    block = r"(<!-- docs/tables.py copies (\S+) -->\n```\w+\n).*?^(?=```$)"
    return re.sub(block, lambda found: found[1] + (DOCS / found[2]).read_text(), page, flags=re.DOTALL | re.MULTILINE)


#: The pages with their tables.
TABLES = {
    "alarms.md": (alarm_table, metric_table),
    "commands.md": (command_table,),
    "configuration.md": (configuration_table,),
    "http-api.md": (route_table, parameter_table, error_table),
}
PAGES = sorted(path.name for path in DOCS.glob("*.md"))


def updated(name: str) -> str:
    """Return a page of the manual with its tables and examples updated."""
    return with_examples(with_tables((DOCS / name).read_text(), *(table() for table in TABLES.get(name, ()))))


def main() -> None:
    """Write the pages."""
    for name in PAGES:
        (DOCS / name).write_text(updated(name))


if __name__ == "__main__":
    main()
