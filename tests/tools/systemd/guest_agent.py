"""Runs in the virtual machine: executes each script that arrives on a serial port, and returns its result."""

import json
import subprocess

PORT = "/dev/virtio-ports/commands"

if __name__ == "__main__":
    with open(PORT, "r+b", buffering=0) as port, open(port.fileno(), "w", closefd=False) as results:
        print("null", file=results, flush=True)
        for line in open(port.fileno(), closefd=False):  # noqa: SIM115 # the port owns the descriptor
            command = ["bash", "-e", "-o", "pipefail", "-O", "expand_aliases", "-c", json.loads(line)]
            done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
            print(json.dumps([done.returncode, done.stdout.decode(errors="replace")]), file=results, flush=True)
