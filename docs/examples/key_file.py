"""A JSON file with the keys of a prefix."""

import json
import os
import subprocess
import threading
from pathlib import Path

from raftkv.client import StaleCache


def follow(client, prefix, path, reload_command):
    changed = threading.Event()
    with client.cache(prefix) as cache:
        cache.on_change(lambda events: changed.set())
        while True:
            changed.clear()
            try:
                Path(f"{path}.new").write_text(json.dumps(dict(cache.snapshot())))
            except StaleCache:  # the client is refused, as with an expired token
                changed.wait(5)
                continue
            os.replace(f"{path}.new", path)  # readers never see half a file
            has_failed = subprocess.call(reload_command) != 0
            changed.wait(5 if has_failed else None)
