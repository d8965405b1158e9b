"""Users of etcd's API with equal keys in two namespaces, one of whom is moved between them.

The log says which namespace each user has, and what each namespace holds. Every write must be in the namespace that its
user has at that place of the log, and every response must be that of a namespace which the user had during the call.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha256
from itertools import count
from typing import Any, Final

from raftkv.etcd.etcd_errors import FAILED_PRECONDITION, EtcdError
from raftkv.etcd.etcd_messages import METHODS
from raftkv.interfaces import Command, Result
from raftkv.kvstore import account_commands, commands
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import CONTROL_USER, DEFAULT_NAMESPACE, Caller
from raftkv.kvstore.namespaces import ETCD_NAMESPACE, PREFIX_BYTES, number_of
from raftkv.kvstore.rights import ALL_ROLE, RANGE_RIGHTS, Grant
from raftkv.raft.messages import Entry, EntryKind
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.replica import Replica
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.ports.grpc_client import ClientCall, ClientConnection
from tests.simulator.ports.node_connections import NodeConnections
from tests.simulator.program_changes import run_in

_MAX_KEYS: Final = {"small": 3, "large": 0}  # by namespace
#: Their first namespaces. All have the role ``all``, so only the field separates them. A user's token is its name.
_USERS: Final = {"t-small": "small", "t-large": "large", "t-moved": "large"}
_KEYS: Final = [b"tenant/%d" % number for number in range(6)]
_END: Final = b"tenant0"

_Change = tuple[int, bytes, bytes]  # revision, key and value


def _setup(accounts: Accounts) -> list[Command]:
    """Return the next commands that create the tenants. Anonymous clients keep their rights in the closed cluster."""
    if users := [*filter(None, map(accounts.user, _USERS))]:
        lacking = (each for each in users if not accounts.token_count(each.number))
        return [account_commands.add_token(sha256(each.name.encode()).digest(), each.number) for each in lacking]
    set_user = partial(account_commands.set_user, disabled=False)
    return [
        *(account_commands.set_namespace(name, max_keys=most) for name, most in _MAX_KEYS.items()),
        account_commands.set_role("guest", [Grant(DEFAULT_NAMESPACE, b"", b"", RANGE_RIGHTS)], ALL_ROLE.cluster),
        set_user("t-admin", roles=["admin"]),
        set_user("anonymous", roles=["guest"]),
        *(set_user(name, roles=["all"], etcd_namespace=namespace) for name, namespace in _USERS.items()),
    ]


class EtcdTenantWorkload(ClusterObserver):
    """The users, who call any node over gRPC, and their administrator."""

    def __init__(self, cluster: CheckedCluster, rng: random.Random, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._rng = rng
        self._counts = counts
        self._nodes: dict[str, NodeConnections] = {}
        self._numbers = count()
        self._index = 0
        self._is_over = False
        self._namespaces: dict[str, list[str]] = {user: [] for user in _USERS}  # all that each has had
        self._changes: dict[str, list[_Change]] = {name: [] for name in _MAX_KEYS}
        # Responses are judged in the end: one may show a part of an entry that no node has finished.
        self._responses: list[tuple[object, list[str], Callable[[str], bool]]] = []
        cluster.observers.append(self)

    def step(self) -> None:
        """Send some calls to any node, and continue until :meth:`stop`."""
        if not self._is_over:
            self._cluster.clock.callLater(self._rng.expovariate(5), self.step)
            name = self._rng.choice(self._cluster.names)
            run_in(self._cluster, name, partial(self._send, name))

    def stop(self) -> None:
        """Send no more calls."""
        self._is_over = True

    def _send(self, name: str, replica: Replica) -> None:
        rng, administer = self._rng, partial(replica.write, done=lambda outcome: None, caller=Caller(CONTROL_USER))
        if setup := _setup(replica.state_machine.store.accounts):
            administer(setup)
            return
        if rng.random() < 0.2:
            administer([account_commands.set_user("t-moved", disabled=False, etcd_namespace=rng.choice([*_MAX_KEYS]))])
        node, key = self._node(name, replica), rng.choice(_KEYS)
        action = rng.choices((self._put, self._list, self._watch), (5, 3, 1))[0]
        for user in _USERS:
            self._cluster.clock.callLater(0, lambda user=user: action(node.grpc(), user, key))

    def _node(self, name: str, replica: Replica) -> NodeConnections:
        life = self._cluster.nodes[name].life
        assert life is not None  # for mypy
        if name not in self._nodes or self._nodes[name].clock is not life.clock:
            rng = random.Random(self._rng.random())
            environment = PortEnvironment(clock=life.clock, wall_seconds=self._cluster.wall_seconds, random=rng)
            ports = client_ports(replica, self._cluster.config(name), environment)
            ports.authorizer.startService()
            self._nodes[name] = NodeConnections(ports, life.clock, rng)
        return self._nodes[name]

    # -- the calls ---------------------------------------------------------------------------------------------------

    def _put(self, connection: ClientConnection, user: str, key: bytes) -> None:
        value = b"%b %d" % (user.encode(), next(self._numbers))

        def received(response: Any) -> Callable[[str], bool]:
            return lambda namespace: (response.header.revision, key, value) in self._changes[namespace]

        self._open(connection, user, "KV/Put", received).send(key=key, value=value)

    def _list(self, connection: ClientConnection, user: str, start: bytes, revision: int = 0) -> None:
        """Read the keys from one on, in pages of one."""

        def received(page: Any) -> Callable[[str], bool]:
            at = revision or page.header.revision
            if page.more:
                self._list(connection, user, page.kvs[-1].key + b"\0", at)

            def fits(namespace: str) -> bool:
                values = {key: value for when, key, value in self._changes[namespace] if when <= at and key >= start}
                items = [(each.key, each.value) for each in page.kvs]
                return (page.count, items) == (len(values), sorted(values.items())[:1])

            return fits

        self._open(connection, user, "KV/Range", received).send(key=start, range_end=_END, limit=1, revision=revision)

    def _watch(self, connection: ClientConnection, user: str, start: bytes) -> None:
        responses: list[Any] = []

        def fits(namespace: str) -> bool:
            seen = [(each.kv.mod_revision, each.kv.key, each.kv.value) for one in responses for each in one.events]
            since = responses[0].header.revision
            return (
                seen == [each for each in self._changes[namespace] if each[0] > since and each[1] >= start][: len(seen)]
            )

        def received(response: Any) -> Callable[[str], bool]:
            responses.append(response)
            self._counts["tenant_events"] += len(response.events)
            return fits

        call = self._open(connection, user, "Watch/Watch", received)
        call.send(create_request={"key": start, "range_end": _END})
        self._cluster.clock.callLater(2, call.cancel)

    def _open(
        self, connection: ClientConnection, user: str, method: str, received: Callable[[Any], Callable[[str], bool]]
    ) -> ClientCall:
        """Begin a call.

        :param received: takes a response, and returns a function that says whether it fits a namespace.
        """
        # A watch also begins on a node without a leader, which may not know of a move.
        first = 0 if method == "Watch/Watch" else max(len(self._namespaces[user]) - 1, 0)

        def note(what: object, fits: Callable[[str], bool]) -> None:
            self._responses.append(((user, method, what), self._namespaces[user][first:], fits))

        def ended(error: EtcdError | None) -> None:
            if error is not None and error.code == FAILED_PRECONDITION:
                self._counts["tenant_calls_ended_by_moves"] += 1
                note(error, lambda namespace: user == "t-moved")
            elif error is not None and "max_keys" in error.limit:
                self._counts["tenant_writes_over_quota"] += 1
                note(error, lambda namespace: _MAX_KEYS[namespace] > 0)

        path = f"/etcdserverpb.{method}"
        return connection.open(METHODS[path], lambda response: note(response, received(response)), ended, token=user)

    # -- the checks --------------------------------------------------------------------------------------------------

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """Follow the moves and the writes."""
        life = self._cluster.nodes[name].life
        if entry.index <= self._index or entry.kind is not EntryKind.COMMANDS or life is None or life.replica is None:
            return
        self._index = entry.index
        for command, result in zip(commands.unpack_batch(entry.payload)[1], results, strict=True):
            match command if result[0] == commands.OK else None:
                case (commands.SET_USER, user, fields) if user in _USERS:
                    self._namespaces[user].append(dict(fields)[ETCD_NAMESPACE])
                case (commands.PUT, _, key, value) if key.endswith((*_KEYS,)):
                    found = life.replica.state_machine.store.accounts.namespace_by_number(number_of(key))
                    if found is None or found.name != self._namespaces[value.split()[0].decode()][-1]:
                        raise Violation("tenants mixed", f"entry {entry.index} writes {value!r} in {found}")
                    self._changes[found.name].append((result[1], key[PREFIX_BYTES:], value))

    def check(self) -> None:
        """Compare all responses with the log."""
        self._counts["tenant_responses"] = len(self._responses)
        for what, namespaces, fits in self._responses:
            if not any(map(fits, dict.fromkeys(namespaces))):
                raise Violation("tenants mixed", f"no namespace of {namespaces} explains {what}")
