"""An application that writes until its input ends: ``writer.py CA TOKEN_FILE ADDRESS...``.

It prints each key whose write was acknowledged. It reads the CA again after a failure, as after a restart.
"""

import itertools
import select
import sys
import uuid
from pathlib import Path

from raftkv.client.sync import KVClient
from raftkv.errors import RaftKVError


def main(ca: str, token_file: str, *addresses: str) -> None:
    keys = (f"written/{run}/{number}" for run in [uuid.uuid4().hex[:6]] for number in itertools.count())
    while True:
        try:
            with KVClient(*addresses, ca=ca, token=Path(token_file).read_text().strip(), timeout=30) as client:
                for key in keys:
                    client.set(key, "x")
                    print(key, flush=True)
                    if select.select([sys.stdin], [], [], 0.25)[0]:
                        return
        except RaftKVError as error:
            print(f"failed: {error!r}", flush=True)
            if select.select([sys.stdin], [], [], 0.5)[0]:
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
