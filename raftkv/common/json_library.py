"""Imports ``orjson`` safely; the node and the commands take it from here. ``raftkv-client`` lacks both.

It imports some modules while it initializes, and crashes the process if Ctrl-C interrupts one of those imports.
"""

from importlib import import_module

for _module in ("dataclasses", "datetime", "enum", "json", "uuid"):
    import_module(_module)

import orjson  # noqa: E402 (after its dependencies)

__all__ = ["orjson"]
