"""Generates HTTP load with ``wrk``, with one outstanding request on each keep-alive connection.

A Lua script makes the requests, with the same keys as the other generators, and prints the figures. It counts the
responses after the warm-up, so that the rate does not include handshakes. Latencies and errors are of the whole run.
"""

import json
import math
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from benchmarks.load.interfaces import request
from raftkv.cli.bench.load import Load

_MAX_PREPARED: Final = 10_000  # requests that the script holds

_SCRIPT: Final = """
local ffi = require("ffi")
ffi.cdef("int clock_gettime(int, long *)")
local MONOTONIC, time = 1, ffi.new("long[2]")
local requests = {}
local sent, warm_at, began, sent_before, is_over = 0
function init()
  io.stdout:setvbuf("line")
  %(requests)s
end
function request()
  ffi.C.clock_gettime(MONOTONIC, time)
  local now = tonumber(time[0]) + tonumber(time[1]) / 1e9
  warm_at = warm_at or now + %(warmup)f
  if not began and now >= warm_at and sent > %(connections)d then
    began, sent_before = now, sent
    print("begin")
  elseif began and not is_over and now >= began + %(seconds)f then
    is_over = true
    print("end", sent - sent_before, now - began)
  end
  sent = sent + 1
  return requests[sent %% #requests + 1]
end
function done(summary, latency)
  local e = summary.errors
  io.write(string.format('\\n{"p50":%%d,"p99":%%d,"p999":%%d,"errors":%%d}\\n',
    latency:percentile(50), latency:percentile(99), latency:percentile(99.9),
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
        fields = ",".join(f"[{json.dumps(name)}]={json.dumps(value)}" for name, value in made.headers.items())
        headers = f"{{{fields}}}" if fields else "nil"
        body = json.dumps(made.body.decode()) if made.body else "nil"
        lines.append(
            f"requests[#requests+1] = wrk.format({json.dumps(made.method)}, {json.dumps(made.path)}, {headers}, {body})"
        )
    return _SCRIPT % {
        "requests": "\n  ".join(lines),
        "warmup": load.warmup_seconds,
        "connections": load.outstanding,
        "seconds": load.seconds,
    }


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run wrk, and return its figures."""
    with tempfile.TemporaryDirectory(prefix="raftkv-wrk-") as folder:
        path = Path(folder) / "load.lua"
        path.write_text(script(load))
        result = _wrk(load, str(path), begun)
    seconds = result["seconds"]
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


def _wrk(load: Load, path: str, begun: Callable[[], None]) -> dict[str, Any]:
    limit_seconds = math.ceil(load.warmup_seconds + load.seconds) + 20
    command = ["wrk", "-t1", f"-c{load.outstanding}", f"-d{limit_seconds}s", "--timeout", "10s", "-s", path]
    command.append(f"{'https' if load.tls else 'http'}://{load.addresses[0]}/")
    result: dict[str, Any] = {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            match line.split():
                case ["begin"]:
                    begun()
                case ["end", requests, seconds]:
                    result |= {"requests": int(requests), "seconds": float(seconds)}
                    process.send_signal(signal.SIGINT)  # wrk prints its figures, and exits
                case [text] if text.startswith("{"):
                    result |= json.loads(text)
    if process.returncode or "seconds" not in result:
        raise RuntimeError(f"wrk: ended with status {process.returncode} before the measurement was complete")
    return result
