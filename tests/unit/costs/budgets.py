"""The recorded costs of the nodes and the clients. ``python -m tests.unit.costs.budgets`` records them again.

``budgets.csv`` and ``batch_budgets.csv`` have a column for each request, and ``client_budgets.csv`` for each call.
Their first rows are the budgets; the others are the instructions of each function, and only serve to explain a failure.
A commit that raises a budget gives the reason.
"""

import csv
import sys
from collections import Counter
from pathlib import Path

from tests.unit.costs import batched_requests, client_calls, ordinary_requests
from tests.unit.costs.ordinary_requests import TOTALS

PYTHON = (3, 14)  #: other versions compile the same code to other instructions
_TOLERANCE = 1.03
_FILES = {
    Path(__file__).with_name("budgets.csv"): ordinary_requests.measure,
    Path(__file__).with_name("batch_budgets.csv"): batched_requests.measure,
    Path(__file__).with_name("client_budgets.csv"): client_calls.measure,
}
_NAMED_FUNCTIONS = 8


def measure():
    """Return, by the name of each request or call, its ``TOTALS`` and the instructions of each function."""
    return {name: cost for measure_part in _FILES.values() for name, cost in measure_part().items()}


def load():
    """Return the recorded costs, in the form of :func:`measure`."""
    return {name: cost for path in _FILES for name, cost in _read(path).items()}


def _read(path):
    (_, *requests), *rows = csv.reader(path.read_text().splitlines())
    return {
        request: Counter({name: float(cells[column] or 0) for name, *cells in rows})
        for column, request in enumerate(requests)
    }


def excesses(costs, budgets, total):
    """Return a description of each request that exceeds its budget for one of the ``TOTALS``."""
    found = []
    for request, cost in costs.items():
        budget = budgets[request]
        if cost[total] > budget[total] * _TOLERANCE:
            found.append(f"{request}: {cost[total]:g} {total}, the budget is {budget[total]:g}")
            grown = [(name, count) for name, count in (cost - budget).most_common() if name not in TOTALS]
            found += [f"    +{count:.0f} instructions in {name}" for name, count in grown[:_NAMED_FUNCTIONS]]
    return found


def main():
    """Measure all requests, print the changes, and write the files."""
    if sys.version_info[:2] != PYTHON:
        sys.exit("the budgets are recorded with Python {}.{}".format(*PYTHON))
    for path, measure_part in _FILES.items():
        _record(path, measure_part())


def _record(path, costs):
    before = _read(path)
    for request, cost in costs.items():
        old = before.get(request, Counter())
        print(f"{request:22}", *(f"{total} {old[total]:7g} -> {cost[total]:<7g}" for total in TOTALS))
    functions = sorted({name for cost in costs.values() for name in +cost}.difference(TOTALS))
    with path.open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["", *costs])
        for name in (*TOTALS, *functions):
            writer.writerow([name, *(f"{cost[name]:g}" if cost[name] else "" for cost in costs.values())])


if __name__ == "__main__":
    main()
