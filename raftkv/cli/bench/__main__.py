"""The generator process that ``raftkv.cli.bench.generator_process`` starts: ``python -m raftkv.cli.bench LOAD``."""

import gc
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from raftkv.cli.bench.codecs import UnexpectedProtocol
from raftkv.cli.bench.generator_process import LoadMonitor, PipeMonitor
from raftkv.cli.bench.load import TOKEN_VARIABLE, Load
from raftkv.cli.bench.measurements import Measurements
from raftkv.cli.bench.socket_load import run_at_rate, run_closed_loop


def _native(load: Load, monitor: LoadMonitor) -> Measurements:
    from raftkv.cli.bench.client_load import run_client_load  # imports the reactor, which the others do without

    return run_client_load(load, monitor)


_GENERATORS: Final[Mapping[str, Callable[[Load, LoadMonitor], Measurements]]] = {
    "closed": run_closed_loop,
    "evenpace": run_at_rate,
    "native": _native,
}


def main() -> None:
    """Run the generator that the load names."""
    load = replace(Load.from_json(sys.argv[1]), token=os.environ.get(TOKEN_VARIABLE) or None)
    monitor = PipeMonitor()
    gc.freeze()
    if load.generator != "native":
        gc.disable()  # no cycles are created, and a collection here would look like a slow server
    try:
        rest = _GENERATORS[load.generator](load, monitor)
    except (OSError, UnexpectedProtocol) as error:
        monitor.failed(f"{load.addresses[0]}: {error}")
        raise SystemExit(1) from None
    monitor.report(rest)


if __name__ == "__main__":
    main()
