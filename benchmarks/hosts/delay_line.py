"""A program that returns each packet of a TUN device after a fixed time. Unlike netem, it works with any kernel.

Its arguments are the name of the device and the seconds. It prints a line when the device exists.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from typing import Final

# From linux/if_tun.h. With these offloads, TCP's packets pass in bundles of up to 64 KiB, so Python is fast enough.
_TUNSETIFF: Final = 0x400454CA
_TUNSETOFFLOAD: Final = 0x400454D0
_FLAGS: Final = 0x0001 | 0x1000 | 0x4000  # IFF_TUN, IFF_NO_PI, IFF_VNET_HDR
_OFFLOADS: Final = 0x01 | 0x02  # TUN_F_CSUM, TUN_F_TSO4
_MAX_PACKET_BYTES: Final = 66_000


def main(name: str, seconds: float) -> None:
    """Run until the process is killed."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _FLAGS))
    fcntl.ioctl(device, _TUNSETOFFLOAD, _OFFLOADS)
    print("ready", flush=True)
    packets: deque[tuple[float, bytes]] = deque()
    while True:
        if select.select([device], [], [], max(packets[0][0] - time.monotonic(), 0) if packets else None)[0]:
            packets.append((time.monotonic() + seconds, os.read(device, _MAX_PACKET_BYTES)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(device, packets.popleft()[1])


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
