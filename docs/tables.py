"""Writes the example programs and the tables of settings, alarms and metrics into the manual.

Run it as ``python docs/tables.py``. A test checks that the pages are up to date.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from raftkv.alarms import ALARMS
from raftkv.config import SETTINGS, Setting
from raftkv.config.value_text import number_text
from raftkv.web.metric_descriptions import METRICS

DOCS = Path(__file__).resolve().parent
BEGIN = "<!-- the table below is written by docs/tables.py -->\n"
END = "<!-- end of the table -->\n"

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


_VALUES = {
    "NodeId": "1 to 128 letters, digits, `.`, `_` or `-`",
    "ListenAddress": "`host:port` or `:port`",
    "ReachableAddress": "`host:port`",
}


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


def values_text(setting: Setting) -> str:
    """Return which values a setting accepts."""
    kind: Any = setting.kind
    if hasattr(kind, "low"):
        return f"{number_text(setting, kind.low)} to {number_text(setting, kind.high)}"
    return _VALUES.get(type(kind).__name__, str(kind.expected))


def configuration_table() -> str:
    """Return the tables of the configuration page."""
    parts = []
    for prefix, title in _SECTIONS:
        keys = [s for s in SETTINGS if s.key.rpartition(".")[0] == prefix.rstrip(".")]
        parts.append(f"\n## {title}\n\n| key | meaning | values | default |\n| --- | --- | --- | --- |\n")
        parts.extend(f"| `{s.key}` | {s.doc} | {values_text(s)} | {default_text(s)} |\n" for s in keys)
    return "".join(parts) + "\n"


def as_code(text: str) -> str:
    """Return a text with its settings, metrics, alarms and paths marked as code."""
    names = "|".join(alarm.name for alarm in ALARMS if "_" in alarm.name)
    return re.sub(
        rf"(?<!\w)(?:(?:raft|limits|tls|audit)\.\w+|(?:raftkv|process)_\w+|/health/\w+|{names})", r"`\g<0>`", text
    )


def alarm_table() -> str:
    """Return the table of all alarms."""
    rows = (
        f"| `{alarm.name}` | {as_code(alarm.meaning)} | {as_code(alarm.advice)} ([details]({alarm.page})) |\n"
        for alarm in ALARMS
    )
    return "\n| alarm | meaning | what to do |\n| --- | --- | --- |\n" + "".join(rows) + "\n"


def metric_table() -> str:
    """Return the table of all metrics."""
    rows = (
        f"| `{name}{{{','.join(metric.labels)}}}` | ".replace("{}", "") + f"{metric.kind} | {as_code(metric.help)} |\n"
        for name, metric in METRICS.items()
    )
    return "\n| metric | type | meaning |\n| --- | --- | --- |\n" + "".join(rows) + "\n"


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
TABLES = {"configuration.md": (configuration_table,), "monitoring.md": (alarm_table, metric_table)}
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
