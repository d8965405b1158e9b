"""Says what the first row of ``deploy/grafana/raftkv.json`` would show, by the rules of Grafana's stat panel."""

import json
import re
from collections.abc import Callable
from typing import Any

from tests.functional.processes import ROOT

PAGE = json.loads((ROOT / "deploy" / "grafana" / "raftkv.json").read_text())

Samples = list[tuple[dict[str, str], float]]


def filled_in(query: str, job: str, namespace: str) -> str:
    """Return a query with the page's variables. One without any choice is empty."""
    return query.replace("$job", job).replace("$namespace", namespace).replace("$__rate_interval", "1m")


def tiles(samples: Callable[[str], Samples], job: str, namespace: str) -> dict[str, dict[str, str]]:
    """Return the color of each text, by the title of its tile. A number is shown as ``N``."""
    return {
        panel["title"]: fields(panel, samples(filled_in(panel["targets"][0]["expr"], job, namespace)))
        for panel in PAGE["panels"]
        if panel["type"] == "stat"
    }


def fields(panel: Any, samples: Samples) -> dict[str, str]:
    """Return the color of each text of one tile."""
    defaults, mode = panel["fieldConfig"]["defaults"], panel["options"]["textMode"]
    lowest, *steps = defaults["thresholds"]["steps"]
    if not samples:
        return {"" if mode == "name" else defaults.get("noValue", "No data"): lowest["color"]}
    texts = {float(key): to["text"] for each in defaults.get("mappings", ()) for key, to in each["options"].items()}
    shown = {}
    for labels, value in samples:
        name = re.sub(r"{{(\w+)}}", r"{\1}", panel["targets"][0]["legendFormat"]).format_map(labels)
        text = texts.get(value, "N")
        reached = [lowest, *(step for step in steps if value >= step["value"])]
        shown[{"name": name, "value": text, "value_and_name": f"{name} {text}"}[mode]] = reached[-1]["color"]
    return shown
