"""A JSON file with the keys of a prefix."""

import json
import os
import subprocess
import time
from pathlib import Path

from raftkv.client import StaleCache


def follow(client, prefix, path, reload_command):
    with client.cache(prefix) as cache:
        while True:
            try:
                snapshot = cache.snapshot()
            except StaleCache:  # the client is refused, as with an expired token
                time.sleep(5)
                continue
            Path(f"{path}.new").write_text(json.dumps(dict(snapshot)))
            os.replace(f"{path}.new", path)  # readers never see half a file
            has_failed = subprocess.call(reload_command) != 0
            cache.wait_for_change(snapshot, timeout=5 if has_failed else None)
