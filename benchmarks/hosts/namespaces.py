"""Hosts in network namespaces, connected by a router that delays and drops their packets.

No host has a route to this machine's network. Packets are dropped in the router, so that their sender gets no error.
"""

import itertools
import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

_ROUTER: Final = "router"
_SUBNET: Final = "198.18.8"  # reserved for benchmarks by RFC 2544
_GATEWAY: Final = f"{_SUBNET}.254"


def missing() -> str:
    """Return why this process cannot make a network; empty if it can."""
    if sys.platform != "linux" or os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc", "ss", "nft"))):
        return "network namespaces need Linux, root, iproute2 and nftables"
    return ""


def _run(*command: str, lines: Iterable[str] = ()) -> str:
    done = subprocess.run(command, input="\n".join([*lines, ""]), capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


class Network:
    """A router and its hosts. A fault between two groups of hosts affects both directions.

    :ivar addresses: the IP address of each host.
    """

    def __init__(self) -> None:
        self.addresses: dict[str, str] = {}
        self._host_numbers = itertools.count(1)
        self._table_numbers = itertools.count(1)
        self._cleanups = ExitStack()
        self._add_namespace(_ROUTER)
        self._ip(_ROUTER, f"address add {_GATEWAY} dev lo")
        # A delayed packet returns through another device than its sender's, which rp_filter would refuse.
        settings = "echo 1 > ip_forward; echo 0 > conf/all/rp_filter; echo 0 > conf/default/rp_filter"
        self.run(_ROUTER, "sh", "-ec", f"cd /proc/sys/net/ipv4; {settings}")
        self._nft("add table faults", "add chain faults drops { type filter hook prerouting priority 0; }")

    def close(self) -> None:
        """Remove the namespaces. The caller ends the processes that it has started in them."""
        self._cleanups.close()

    def add_host(self, host: str, *, pid: int | None = None) -> str:
        """Add a host, and return its address.

        :param pid: a process whose network namespace becomes the host; ``None``: a new namespace.
        """
        address = self.addresses[host] = f"{_SUBNET}.{next(self._host_numbers)}"
        self._add_namespace(host, pid)
        cable = f"link add name {host} up type veth peer name eth netns {self._namespace(host)}"
        self._ip(_ROUTER, cable, f"route add {address} dev {host}")
        # Reno, whatever this machine uses. BBR hides most effects of loss, and CUBIC takes the jitter of a busy
        # machine for congestion, which makes the rate of a transfer a matter of chance.
        route = f"route add {_SUBNET}.0/24 via {_GATEWAY} dev eth onlink congctl reno"
        self._ip(host, f"address add {address} dev eth", "link set eth up", route)
        return address

    def wrapper(self, host: str) -> tuple[str, ...]:
        """Return the words that run the command after them on a host."""
        return ("ip", "netns", "exec", self._namespace(host))

    def run(self, host: str, *command: str) -> str:
        """Run a command on a host, and return its output."""
        return _run(*self.wrapper(host), *command)

    def delay(self, some: Collection[str], others: Collection[str], round_trip_seconds: float) -> None:
        """Set the round trip between two groups."""
        table = next(self._table_numbers)
        program = (sys.executable, "-I", str(Path(__file__).with_name("delay_line.py")))
        command = [*self.wrapper(_ROUTER), *program, f"line{table}", str(round_trip_seconds / 2)]
        line = self._cleanups.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True))
        self._cleanups.callback(line.kill)
        if line.stdout is None or not line.stdout.readline():
            raise RuntimeError("the delay line did not start; it needs /dev/net/tun")
        self._ip(
            _ROUTER,
            f"link set line{table} txqueuelen 10000 up",
            f"route add default dev line{table} table {table}",
            *(f"rule add iif {source} to {target} table {table}" for source, target in self._paths(some, others)),
        )

    def limit(self, hosts: Collection[str], megabits: float) -> None:
        """Limit what each of these hosts sends per second. The queue holds the packets of 50 ms."""
        for host in hosts:
            self.run(host, *f"tc qdisc replace dev eth root tbf rate {megabits}mbit burst 16k latency 50ms".split())

    def lose(self, some: Collection[str], others: Collection[str], percent: int) -> None:
        """Drop a random part of the packets between two groups."""
        for host in {*some, *others}:
            self._ip(host, "link set eth gso_max_segs 1")  # otherwise, bundles of packets would be dropped
        self._drop(some, others, f"numgen random mod 100 < {percent}")

    def cut(self, some: Collection[str], others: Collection[str]) -> None:
        """Drop all packets between two groups."""
        self._drop(some, others, "")

    def silence(self, *hosts: str) -> None:
        """Drop all packets from and to these hosts, as after a power failure."""
        self.cut(hosts, self.addresses)

    def forget(self, some: Collection[str], others: Collection[str]) -> None:
        """Drop the packets of the present connections between two groups, as a restarted firewall does."""
        ports = set()
        for host in some:
            for line in self.run(host, "ss", "-Htn").splitlines():
                near, far = (address.rpartition(":")[2] for address in line.split()[3:5])
                ports |= {f"{near} . {far}", f"{far} . {near}"}
        self._drop(some, others, f"tcp sport . tcp dport {{ {', '.join(ports)} }}")

    def heal(self) -> None:
        """Drop no more packets. Delays and limits stay."""
        self._nft("flush chain faults drops")

    def dials(self, hosts: Collection[str]) -> int:
        """Return how many connections these hosts have tried to open."""
        total = 0
        for host in hosts:
            lines = self.run(host, "cat", "/proc/net/snmp").splitlines()
            names, values = (line.split() for line in lines if line.startswith("Tcp:"))
            total += int(values[names.index("ActiveOpens")])
        return total

    def _paths(self, some: Collection[str], others: Collection[str]) -> set[tuple[str, str]]:
        """Return the sending host and the receiving address of each direction between two groups."""
        pairs = (*itertools.product(some, others), *itertools.product(others, some))
        return {(source, self.addresses[target]) for source, target in pairs if source != target}

    def _drop(self, some: Collection[str], others: Collection[str], condition: str) -> None:
        paths = ", ".join(f'"{source}" . {target}' for source, target in self._paths(some, others))
        self._nft(f"add rule faults drops iifname . ip daddr {{ {paths} }} {condition} drop")

    def _namespace(self, host: str) -> str:
        return f"raftkv{os.getpid()}{host}"

    def _add_namespace(self, host: str, pid: int | None = None) -> None:
        name = self._namespace(host)
        _run("ip", "netns", *(("add", name) if pid is None else ("attach", name, str(pid))))
        self._cleanups.callback(_run, "ip", "netns", "delete", name)
        self._ip(host, "link set lo up")

    def _ip(self, host: str, *lines: str) -> None:
        _run("ip", "-n", self._namespace(host), "-batch", "-", lines=lines)

    def _nft(self, *lines: str) -> None:
        _run(*self.wrapper(_ROUTER), "nft", "-f", "-", lines=lines)
