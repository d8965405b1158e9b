"""Generates HTTP load with ``wrk``, with one outstanding request on each keep-alive connection.

A Lua script makes the requests, with the same keys as the other generators, and prints the figures. The warm-up is a
separate run.
"""

from __future__ import annotations

import json
import math
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from benchmarks.load.interfaces import request
from raftkv.bench.load import Load

_MAX_PREPARED: Final = 10_000  # requests that the script holds

_SCRIPT: Final = """
local requests = {}
local next_request = 0
function init()
  %s
end
function request()
  next_request = next_request %% #requests + 1
  return requests[next_request]
end
function done(summary, latency)
  local e = summary.errors
  io.write(string.format('\\n{"requests":%%d,"microseconds":%%d,"p50":%%d,"p99":%%d,"p999":%%d,"errors":%%d}\\n',
    summary.requests, summary.duration, latency:percentile(50), latency:percentile(99), latency:percentile(99.9),
    e.connect + e.read + e.write + e.status + e.timeout))
end
"""


def is_installed() -> bool:
    """Return whether ``wrk`` is installed."""
    return shutil.which("wrk") is not None


def script(load: Load) -> str:
    """Return the Lua script for a load."""
    lines = []
    for number in range(min(load.keys, _MAX_PREPARED)):
        made = request(load, load.key(number))
        kind = f'{{["Content-Type"]={json.dumps(made.content_type)}}}' if made.content_type else "nil"
        body = json.dumps(made.body.decode()) if made.body else "nil"
        lines.append(
            f"requests[#requests+1] = wrk.format({json.dumps(made.method)}, {json.dumps(made.path)}, {kind}, {body})"
        )
    return _SCRIPT % "\n  ".join(lines)


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run wrk for the warm-up, and again for the figures."""
    with tempfile.TemporaryDirectory(prefix="raftkv-wrk-") as folder:
        path = Path(folder) / "load.lua"
        path.write_text(script(load))
        if load.warmup_seconds:
            _wrk(load, str(path), load.warmup_seconds)
        begun()
        result = _wrk(load, str(path), load.seconds)
    seconds = result["microseconds"] / 1e6
    good = result["requests"] - result["errors"]
    if good <= 0:
        raise RuntimeError("wrk: no request has succeeded")
    return {
        "requests": good,
        "seconds": seconds,
        "per_second": good / seconds,
        "p50_ms": result["p50"] / 1000,
        "p99_ms": result["p99"] / 1000,
        "p999_ms": result["p999"] / 1000,
        "errors": result["errors"],
    }


def _wrk(load: Load, path: str, seconds: float) -> dict[str, Any]:
    whole = max(1, math.ceil(seconds))  # wrk knows whole seconds only
    command = ["wrk", "-t1", f"-c{load.outstanding}", f"-d{whole}s", "--timeout", "10s", "-s", path]
    command.append(f"http://{load.addresses[0]}/")
    ended = subprocess.run(command, capture_output=True, text=True, timeout=whole + 60)
    if ended.returncode:
        raise RuntimeError(f"wrk: {ended.stderr.strip()}")
    result: dict[str, Any] = json.loads(ended.stdout.strip().splitlines()[-1])
    return result
