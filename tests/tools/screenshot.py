"""Makes a picture of the dashboard of three nodes under a light load: ``python -m tests.tools.screenshot FILE``."""

import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from raftkv.testing import ProcessCluster
from tests.functional.browser import CHROMIUM, Browser

_WIDTH = 1280
_LOAD_SECONDS = 60  # fills the charts


def main(file: str) -> None:
    """Write the picture as PNG."""
    if CHROMIUM is None:
        raise SystemExit("chromium is not installed")
    with (
        TemporaryDirectory(ignore_cleanup_errors=True) as folder,  # the browser's children may still write to it
        ProcessCluster(3) as cluster,
        closing(Browser(Path(folder, "browser"), cluster.leader().address + "/")) as browser,
    ):
        client, rng = cluster.client(), Random(0)
        end = time.monotonic() + _LOAD_SECONDS
        while time.monotonic() < end:
            client.set(f"orders/{rng.randrange(5000)}", "paid")
            client.get(f"orders/{rng.randrange(5000)}")
            time.sleep(rng.expovariate(20))
        if browser.run("document.querySelectorAll('.members .state.good').length") != 3:
            raise SystemExit("a member is not healthy; try again on an idle machine")
        browser.show(_WIDTH, 2000)
        height = browser.run("Math.ceil(document.querySelector('main').getBoundingClientRect().bottom)")
        browser.show(_WIDTH, height, scale=1.5)
        Path(file).write_bytes(browser.picture())


if __name__ == "__main__":
    main(*sys.argv[1:])
