"""The processor time that accounts add to a put on the leader: authorization, its author in the entry, and usage.

``python -m benchmarks.authorized_put [--json]``. A put is submitted, proposed, applied and answered, without Raft, disk
and network. Times are CPU time per put, the best of several rounds in which the cases alternate.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from time import process_time_ns
from typing import Any, cast

from twisted.internet.task import Clock

from benchmarks.store_apply import BATCH, VALUE_BYTES, key_of
from raftkv.config import Limits
from raftkv.kvstore import Store
from raftkv.kvstore.account_commands import add_token, set_namespace, set_role, set_user
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import ANONYMOUS, NODE, Caller
from raftkv.kvstore.commands import OK, Command, in_session, prefix_range, put
from raftkv.kvstore.rights import WRITE, Grant
from raftkv.raft.messages import Entry, EntryKind
from raftkv.raft.ready import Role
from raftkv.server.requests.proposals import ClusterClock, Proposals

ROUNDS = 200
_USER = Caller(1, token_id(bytes(32)), "192.0.2.1")
#: The callers of each case, who take turns.
CASES = {
    "no accounts": [ANONYMOUS],
    "one client with a token": [_USER],
    "64 clients with tokens": [_USER._replace(address=f"192.0.2.{n}") for n in range(BATCH)],
    "in a namespace": [_USER._replace(namespace="plain")],
    "with a quota and a rate": [_USER._replace(namespace="limited")],
}


class InstantLeader:
    """Stands in for a Raft node that commits each entry at once."""

    role, current_term, last_index, cluster_lacks_room = Role.LEADER, 1, 0, False

    def __init__(self, *, has_accounts: bool) -> None:
        self._store = Store()
        self._entries: list[Entry] = []
        self._proposals = Proposals(
            node=cast(Any, self),
            store=lambda: self._store,
            forwarder=cast(Any, None),
            leader_rpc_addr=str,
            cluster_clock=ClusterClock(monotonic=float, wall=float, applied_ms=int),
            clock=Clock(),
            wake=lambda: None,
            limits=Limits(),
        )
        if has_accounts:
            prefixes = [b"/registry/", *(b"/other/%d/" % n for n in range(100))]
            grants = [Grant(n, *prefix_range(p), (WRITE,)) for n in ("default", "plain", "limited") for p in prefixes]
            for command in (
                *(set_role("app", grants), set_user("app", roles=["app"]), add_token(bytes(32), 1)),
                *(set_namespace("plain"), set_namespace("limited", max_keys=10**6, requests_per_second=10**9)),
            ):
                self.write([(command, NODE)])

    def propose(self, payload: bytes, *, needs_room: bool) -> Entry:
        """Append an entry."""
        self.last_index += 1
        self._entries.append(Entry(index=self.last_index, term=1, kind=EntryKind.COMMANDS, payload=payload))
        return self._entries[-1]

    def write(self, requests: Sequence[tuple[Command, Caller]]) -> float:
        """Execute the writes of one turn, and return the microseconds for each."""
        results: list[Any] = []
        began = process_time_ns()
        for command, caller in requests:
            self._proposals.submit((command,), results.append, caller=caller)
        self._proposals.gather()
        entry = self._entries.pop()
        self._proposals.applied(entry, self._store.apply(entry.index, entry.payload))
        spent_ns = process_time_ns() - began
        if [result[0][0] for result in results] != [OK] * len(requests):
            raise RuntimeError(f"writes have failed: {results}")
        return spent_ns / 1000 / len(requests)


def measure(*, has_sessions: bool) -> dict[str, float]:
    """Return the microseconds of a put in each case."""
    leaders = {case: InstantLeader(has_accounts=callers != [ANONYMOUS]) for case, callers in CASES.items()}
    best = dict.fromkeys(CASES, float("inf"))
    for sequence in range(ROUNDS):
        puts = [put(key_of(n), bytes(VALUE_BYTES)) for n in range(BATCH)]
        if has_sessions:
            puts = [in_session(b"client %d" % n, sequence, each) for n, each in enumerate(puts)]
        for case, callers in CASES.items():
            requests = [(each, callers[n % len(callers)]) for n, each in enumerate(puts)]
            best[case] = min(best[case], round(leaders[case].write(requests), 2))
    return best


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    columns = {"plain": measure(has_sessions=False), "in sessions": measure(has_sessions=True)}
    if options.json:
        print(json.dumps(columns))
        return
    print(f"{'µs per put':26}" + "".join(f"{name:>12}{'added':>8}" for name in columns))
    for case in CASES:
        print(f"{case:26}" + "".join(f"{c[case]:12.1f}{c[case] - c['no accounts']:8.1f}" for c in columns.values()))


if __name__ == "__main__":
    main()
