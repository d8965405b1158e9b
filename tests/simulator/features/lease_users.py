"""A user who renews and revokes leases, also with a token for fewer roles, while one of its roles comes and goes.

No command in the log may keep or delete a key that its caller may not write, except that renewals keep the keys of an
administrator. No request may be refused if its caller had the rights to all keys all the time.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import account_commands, commands
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import CONTROL_USER, Caller
from raftkv.kvstore.commands import FOREIGN_LEASE, GRANT, KEEPALIVE, OK, REVOKE
from raftkv.kvstore.rights import RANGE_RIGHTS, Grant
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.program_changes import run_in

_OWNER, _ADMIN = "tenant", "boss"  # users
# Roles, each for the keys that begin with its name; none is for those of _ADMIN. No other client deletes such keys.
_FIRST, _SECOND = "hold-1", "hold-2"
_SECRET: Final = bytes(32)  # of the token for the role _FIRST
_CONTROL: Final = Caller(CONTROL_USER)


@dataclass(slots=True)
class _Lease:
    """The kinds of keys of a lease: ``_FIRST``, ``_SECOND`` or ``_ADMIN``. No key leaves it.

    :ivar sent: for each kind that it may have, the number of changes of the owner before the first put was sent.
    :ivar attached: the kinds with a put that was answered.
    """

    number: int
    sent: dict[str, int] = field(default_factory=dict)
    attached: set[str] = field(default_factory=set)


class LeaseWorkload(ClusterObserver):
    """The owner of the leases, and an administrator who changes its roles and attaches keys; each at any node."""

    def __init__(self, cluster: CheckedCluster, rng: random.Random, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._rng = rng
        self._counts = counts
        self._has_second_role: list[bool] = []  # after each change of the owner in the log
        self._users: dict[str, Caller] = {}
        self._is_prepared = self._is_over = False
        self._leases: list[_Lease] = []
        self._needed: dict[str, set[str]] = {}  # the roles that a request needs, by its unique address
        self._grants: Counter[int] = Counter()  # by lease; another client may choose the number of an ended one
        self._index = 0
        cluster.observers.append(self)

    def step(self) -> None:
        """Send a request, and continue until :meth:`stop`."""
        if self._is_over:
            return
        rng = self._rng
        self._cluster.clock.callLater(rng.expovariate(10) if self._is_prepared else 0.5, self.step)
        if not self._is_prepared:
            self._prepare()
        elif not self._leases or rng.random() < 0.1:
            self._send([commands.grant(2000)], self._users[_OWNER], self._granted)
        else:
            rng.choices((self._attach, self._use, self._change_roles), (4, 6, 1))[0]()

    def stop(self) -> None:
        """Send no more requests."""
        self._is_over = True

    def _send(self, batch: list[Command], caller: Caller, done: Callable[[Result], None] = lambda _: None) -> None:
        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            if not isinstance(outcome, RaftKVError):
                self._cluster.clock.callLater(0, done, outcome[0])  # outside the node, which would catch a violation

        name = self._rng.choice(self._cluster.names)
        run_in(self._cluster, name, lambda replica: replica.write(batch, answered, caller=caller))

    def _prepare(self) -> None:
        if self._users:
            self._send([account_commands.add_token(_SECRET, self._users[_OWNER].user, [_FIRST], note=_OWNER)], _CONTROL)
            return
        roles = [
            account_commands.set_role(name, [Grant("default", *commands.prefix_range(name.encode()), RANGE_RIGHTS)])
            for name in (_FIRST, _SECOND)
        ]
        admin = account_commands.set_user(_ADMIN, roles=["admin"], disabled=False)
        owner = account_commands.set_user(_OWNER, roles=[_FIRST, _SECOND], disabled=False)
        self._send([*roles, admin, owner], _CONTROL)

    def _granted(self, result: Result) -> None:
        if result[0] == OK:
            self._leases = [*self._leases[-2:], _Lease(result[1])]

    def _change_roles(self) -> None:
        roles = [_FIRST, _SECOND][: self._rng.choice((1, 2))]
        self._send([account_commands.set_user(_OWNER, roles=roles, disabled=False)], self._users[_ADMIN])

    def _attach(self) -> None:
        lease, kind = self._rng.choice(self._leases), self._rng.choice((_FIRST, _SECOND, _ADMIN))
        lease.sent.setdefault(kind, len(self._has_second_role))

        def answered(result: Result) -> None:
            if result[0] == OK:
                lease.attached.add(kind)

        put = commands.put(b"%b/%d" % (kind.encode(), self._rng.getrandbits(48)), b"", lease=lease.number)
        self._send([put], self._users[_ADMIN if kind == _ADMIN else _OWNER], answered)

    def _use(self) -> None:
        rng, first_state = self._rng, len(self._has_second_role) - 1
        lease, address = rng.choice(self._leases), f"lease{len(self._needed)}"
        caller = self._users[_OWNER]._replace(address=address, token=rng.choice(("", token_id(_SECRET))))
        command = commands.revoke(lease.number) if rng.random() < 0.2 else commands.keepalive(lease.number)
        self._needed[address] = lease.attached - ({_ADMIN} if command[0] == KEEPALIVE else set())
        has_admin_key = _ADMIN in lease.attached

        def answered(result: Result) -> None:
            self._counts["renewals_with_keys_of_administrators"] += result[0] == OK and has_admin_key
            if result[0] != FOREIGN_LEASE or self._grants[lease.number] > 1:
                return
            self._counts["lease_requests_refused"] += 1
            lacks_role = _SECOND in lease.sent and (caller.token or not all(self._has_second_role[first_state:]))
            # After a change of the owner, only the history proves who has attached a key, and it may be compacted.
            is_in_doubt = _ADMIN in lease.sent and (
                command[0] == REVOKE or lease.sent[_ADMIN] < len(self._has_second_role)
            )
            if not lacks_role and not is_in_doubt:
                raise Violation("refused with the right", f"{caller} got {result} for {command} with {lease}")

        self._send([command], caller, answered)

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """Follow the accounts, and check each renewal and revocation against them."""
        if entry.index <= self._index or entry.kind is not EntryKind.COMMANDS:
            return
        self._index = entry.index
        _, _, batch, runs = commands.unpack_payload(entry.payload)
        authors = [author for author, count in runs for _ in range(count)]
        for command, (_, token, address, _, _), result in zip(batch, authors, results, strict=False):  # or no authors
            if result[0] != OK:
                continue
            if command[:2] == (commands.SET_USER, _OWNER):
                self._has_second_role.append(_SECOND in dict(command[2])["roles"])
                self._note_users(name)
            elif command[:2] == (commands.ADD_TOKEN, _SECRET):
                self._is_prepared = True
            elif commands.innermost(command)[0] == GRANT:
                self._grants[result[1]] += 1
            elif address in self._needed and self._grants[command[2]] <= 1:
                self._counts["lease_requests_authorized"] += 1
                held = {_FIRST, _SECOND} if self._has_second_role[-1] and not token else {_FIRST}
                if missing := self._needed[address] - held:
                    raise Violation("lease used without the right", f"entry {entry.index} has {command} for {missing}")

    def _note_users(self, name: str) -> None:
        life = self._cluster.nodes[name].life
        if life is not None and life.replica is not None:
            users = life.replica.state_machine.store.accounts.users()
            self._users = {user.name: Caller(user.number) for user in users}
