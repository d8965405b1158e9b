"""Writes the values of settings as text that the parser reads as the same values."""

import json
from collections.abc import Mapping
from typing import Any

from raftkv.config.setting_kinds import Integer
from raftkv.config.settings_table import Setting


def value_text(setting: Setting, value: Any) -> str:
    """Return a value in YAML; an empty text if there is none, since the file cannot say that."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(setting.kind, Integer) and value < setting.kind.low:
        return ""  # the default of an optional number
    if isinstance(value, int | float):
        return number_text(setting, value)
    if isinstance(value, Mapping | tuple):
        return json.dumps(dict(value) if isinstance(value, Mapping) else value) if value else ""
    text = str(value).replace("$", "$$")
    return json.dumps(text, ensure_ascii=False) if text else ""


def size_text(value: int) -> str:
    """Return a size as it can be written in the file: ``64MiB``."""
    for unit, factor in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= factor and value % (factor // 4) == 0:
            return f"{value / factor:g}{unit}"
    return str(value)


def time_text(seconds: float) -> str:
    """Return a time as it can be written in the file: ``100ms``."""
    if seconds < 1:
        return f"{seconds * 1000:g}ms" if seconds else "0"
    for unit, factor in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds % factor == 0:
            return f"{seconds / factor:g}{unit}"
    return f"{seconds:g}s"


def number_text(setting: Setting, value: Any) -> str:
    """Return a number with its unit, as it can be written in the file."""
    kind = type(setting.kind).__name__
    return {"Size": size_text, "Seconds": time_text}.get(kind, "{:g}".format if kind == "Fraction" else str)(value)
