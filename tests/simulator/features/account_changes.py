"""Changes the accounts and namespaces of a cluster while its users write.

A small model follows the log. No write may be in the log at a place where the model forbids it, and none may be refused
if the model allowed it during the whole request (B77). The checks of the cluster compare the digests (B76).
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Final

from raftkv.access.credentials import new_token
from raftkv.errors import RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store, account_commands, commands
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import CONTROL_USER, Caller
from raftkv.kvstore.command_table import ACCOUNT_CODES
from raftkv.kvstore.commands import FORBIDDEN, NAMESPACE_NOT_FOUND, OK, UNAUTHENTICATED
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.rights import RANGE_RIGHTS, Grant
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.features.etcd_logins import LoginWorkload
from tests.simulator.features.etcd_tenants import EtcdTenantWorkload
from tests.simulator.features.feature import Feature, Run
from tests.simulator.features.lease_users import LeaseWorkload
from tests.simulator.features.port_clients import Ports
from tests.simulator.features.tenant_shares import MeteredWorkload, TenantWorkload
from tests.simulator.ports.http_requests import error_of
from tests.simulator.ports.node_connections import NodeConnections
from tests.simulator.program_changes import run_in

_USERS: Final = ("u1", "u2")  # each has the role with its name
_ETCD_USERS: Final = ("u1", "system:U2")
_NAMESPACES: Final = ("default", "a", "b")
_READS: Final = ("kv/own/1", "kv?prefix=own/", "kv?prefix=own/&count_only=true", "locks/own/lock", "locks?prefix=own/")
_MAX_KEYS: Final = 3
_TENANT_SHARE: Final = 0.5  # of the runs
_ETCD_TENANT_SHARE: Final = 0.7  # of those runs; these close the cluster
_METERED_SHARE: Final = 0.4  # of those runs as well
_CONTROL: Final = Caller(CONTROL_USER)


class RightsModel:
    """Which token may write in which namespace, after each change in the log.

    :ivar tokens: the name of the user by id.
    :ivar allowed: for each state so far, the pairs of token and namespace.
    """

    def __init__(self) -> None:
        self.tokens: dict[str, str] = {}
        self.allowed: list[set[tuple[str, str]]] = [set()]
        self._granted: dict[str, set[str]] = {}
        self._is_enabled: dict[str, bool] = {}
        self._namespaces = {"default"}

    def change(self, command: Command) -> None:
        """Follow a successful change of the accounts."""
        code, name, *rest = command
        if code == commands.SET_ROLE:
            self._granted[name] = {grant[0] for grant in rest[0][0]}
        elif code == commands.SET_USER and rest[0] is None:
            self.tokens = {token: user for token, user in self.tokens.items() if user != name}
        elif code == commands.SET_USER:
            self._is_enabled[name] = not dict(rest[0])["disabled"]
        elif code == commands.ADD_TOKEN and command[6] is None:  # logins have a model of their own
            self.tokens[token_id(name)] = command[5]  # the note
        elif code == commands.REVOKE_TOKEN:
            self.tokens.pop(name, None)
        elif code == commands.SET_NAMESPACE:
            if rest[0] is None and name in self._namespaces.intersection(chain(*self._granted.values())):
                raise Violation("wrong state", f"the namespace {name} is removed while roles have {self._granted}")
            (self._namespaces.discard if rest[0] is None else self._namespaces.add)(name)
        self.allowed.append(
            {
                (token, namespace)
                for token, user in self.tokens.items()
                for namespace in self._granted.get(user, set()) & self._namespaces
                if self._is_enabled[user]
            }
        )


class AccountWorkload(ClusterObserver):
    """An administrator who changes accounts, and users who write, each at any node.

    :ivar counts: number of changes, and of writes by outcome.
    :ivar users: their names.
    :ivar ports: if the run has them, the users also read over HTTP.
    """

    def __init__(self, cluster: CheckedCluster, rng: random.Random) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._rng = rng
        self.users = _USERS
        self.ports: Ports | None = None
        self._secrets: dict[str, str] = {}  # by the id of their token
        self._model = RightsModel()
        self._index = 0
        self._is_over = False
        self._callers: list[Caller] = []  # with the tokens that the administrator has received
        self._writes: dict[str, Caller] = {}  # by a unique address, which the log has as a part of the author
        self._logged: set[str] = set()
        self._refused: set[str] = set()
        cluster.observers.append(self)

    def step(self) -> None:
        """Send a change between some writes, and continue until :meth:`stop`."""
        if not self._is_over:
            self._write()
            self._change()
            self._write()
            self._cluster.clock.callLater(self._rng.expovariate(10), self.step)

    def stop(self) -> None:
        """Send no more requests."""
        self._is_over = True

    def _send(self, command: Command, caller: Caller, done: Callable[[Result], None]) -> None:
        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            if not isinstance(outcome, RaftKVError):
                self._cluster.clock.callLater(0, done, outcome[0])  # outside the node, which would catch a violation

        name = self._rng.choice(self._cluster.names)
        run_in(self._cluster, name, lambda replica: replica.write([command], answered, caller=caller))

    def _change(self) -> None:
        rng = self._rng
        name, namespace = rng.choice(self.users), rng.choice(_NAMESPACES[1:])
        store = self._store(rng.choice(self._cluster.names))
        user = None if store is None else store.accounts.user(name)
        grants = [Grant(each, b"own/", b"own0", RANGE_RIGHTS) for each in _NAMESPACES if rng.random() < 0.7]
        setting = account_commands.set_namespace(namespace, max_keys=_MAX_KEYS)
        seen = None if store is None else store.accounts.namespace(namespace)
        conditional = account_commands.if_unchanged(setting, seen)
        removal = account_commands.remove_namespace(namespace, force=True)
        weights = {
            account_commands.set_role(name, grants): 10.0,
            account_commands.set_user(name, roles=[name], disabled=rng.random() < 0.15): 5,
            account_commands.remove_user(name): 0.3,
            setting: 1,
            conditional: 2,
            removal: 0.5,
        }
        if user is not None:
            secret, secret_hash = new_token(rng.randbytes)
            self._secrets[token_id(secret_hash)] = secret
            weights[account_commands.add_token(secret_hash, user.number, note=name)] = 4
        if self._callers:
            weights[account_commands.revoke_token(rng.choice(self._callers[-3:]).token)] = 1
        (command,) = rng.choices(list(weights), list(weights.values()))

        def changed(result: Result) -> None:
            if command[0] == commands.ADD_TOKEN and result[0] == OK:
                self._callers.append(Caller(command[2], token_id(command[1])))
            elif command is conditional and result[0] == OK and result[1] != (seen is not None):
                raise Violation("wrong answer", f"{result} for {command}")
            self._write()  # a new right must work at once, at any node
            self._read_at_any_node()

        if command is removal:  # the removal may overtake these changes, and must then be refused
            for each in self.users:
                others = [grant for grant in grants if grant.namespace != namespace]
                self._send(account_commands.set_role(each, others), _CONTROL, lambda result: None)
            self._cluster.clock.callLater(rng.uniform(0, 0.1), self._send, command, _CONTROL, changed)
        else:
            self._send(command, _CONTROL, changed)

    def _write(self) -> None:
        if not self._callers or self._is_over:
            return
        rng, model, address = self._rng, self._model, f"w{len(self._writes)}"
        caller = rng.choice(self._callers[-3:])._replace(address=address, namespace=rng.choice(_NAMESPACES))
        self._writes[address], first_state = caller, len(model.allowed) - 1
        key, other = (b"own/%d" % number for number in rng.sample(range(5), 2))
        command = rng.choice(
            (
                commands.put(key, b"v"),
                commands.in_session(b"c", len(self._writes), commands.put(key, b"v")),
                commands.put(key, b"leased", ttl_ms=1000),
                commands.delete(key),
                commands.transaction([], [commands.put(key, b"t"), commands.put(other, b"t")]),
                commands.lock(b"own/lock", ttl_ms=1000, wait_ms=2000, key=key, value=b"holder"),
            )
        )

        def answered(result: Result) -> None:
            if result[0] in (FORBIDDEN, UNAUTHENTICATED, NAMESPACE_NOT_FOUND):
                self.counts["writes_refused"] += 1
                self._refused.add(address)
                if all((caller.token, caller.namespace) in state for state in model.allowed[first_state:]):
                    raise Violation("refused with the right", f"{caller} got {result} for {command}")
            elif address not in self._logged:
                raise Violation("wrong answer", f"{caller} got {result} for {command}, which is not in the log")
            self.counts["writes_over_quota"] += result[0] == commands.QUOTA_EXCEEDED

        self._send(command, caller, answered)

    def _read_at_any_node(self) -> None:
        if self.ports is None or not self._callers or self._rng.random() < 0.5:
            return
        life = self._cluster.nodes[self._rng.choice(self._cluster.names)].life
        if life is not None and life.replica is not None:
            node = self.ports.connections(life.replica, life.clock)
            life.clock.run(lambda: node.start(self._read(node), lambda error: None))

    async def _read(self, node: NodeConnections) -> None:
        """Read with a token, and compare the response with the rights that it had meanwhile."""
        rng, first_state = self._rng, len(self._model.allowed) - 1
        token, namespace = rng.choice(self._callers[-3:]).token, rng.choice(_NAMESPACES)
        route = f"GET /ns/{namespace}/v1/{rng.choice(_READS)}"
        status, document = await node.http().request(route, [f"Authorization: Bearer {self._secrets[token]}"])
        is_served = status == 200 or document["error"]["code"] == "key_not_found"
        if not is_served and status not in (401, 403, 404):
            raise error_of(status, document, route)
        self.counts["reads_authorized" if is_served else "reads_refused"] += 1
        if all(((token, namespace) in state) != is_served for state in self._model.allowed[first_state:]):
            if is_served:
                raise Violation("read without the right", f"token {token} got {document} for {route}")
            raise Violation("refused with the right", f"token {token} got {document} for {route}")

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """Check each new entry against the model, and the usage of the namespaces after it."""
        if entry.index <= self._index or entry.kind is not EntryKind.COMMANDS:
            return
        self._index = entry.index
        _, _, batch, authors = commands.unpack_payload(entry.payload)
        addresses = [author[2] for author, count in authors for _ in range(count)] or [""] * len(batch)
        for command, address, result in zip(batch, addresses, results, strict=True):
            if command[0] in ACCOUNT_CODES and result[0] == OK:
                self.counts["account_changes"] += 1
                self._model.change(command)
            elif address in self._writes:
                self.counts["writes_authorized"] += 1
                self._logged.add(address)
                caller = self._writes[address]
                if (caller.token, caller.namespace) not in self._model.allowed[-1]:
                    raise Violation("written without the right", f"entry {entry.index} has {command} of {caller}")
        self._cluster.applied_writes.note(entry, results)
        if (store := self._store(name)) is not None:
            self._cluster.applied_writes.note_ends(store, self._cluster.clock.seconds())
        self._check_usage(name)

    def check(self) -> None:
        """Check an idle cluster: refused writes are not in the log, and each member has all valid tokens (B78)."""
        if both := self._refused & self._logged:
            raise Violation("applied after all", f"the log has the refused write of {self._writes[min(both)]}")
        for name in sorted(self._cluster.committed_configuration().members):
            store = self._store(name)
            tokens = None if store is None else {token.id for token in store.accounts.tokens() if not token.is_login}
            if tokens is not None and tokens != set(self._model.tokens):
                raise Violation("wrong state", f"{name} has {sorted(tokens)}, not {self._model.tokens}")
            self._check_usage(name)

    def has_freed_namespaces(self) -> bool:
        """Return whether all keys of the leader belong to existing namespaces."""
        leader = self._cluster.leader()
        store = None if leader is None else self._store(leader)
        return store is not None and len(store) == sum(store.usage(each)[0] for each in store.accounts.namespaces())

    def _check_usage(self, name: str) -> None:
        store = self._store(name)
        if store is None:
            return
        for namespace in store.accounts.namespaces():
            try:
                items = list(store.scan(*namespace.range(b"", b""), len(store)))
            except BaseUnreadable:
                return  # a fault of the engine, after which the node replaces its state
            usage = (len(items), sum(len(namespace.strip(key)) + len(record[0]) for key, record in items))
            if store.usage(namespace) != usage or 0 < namespace.max_keys < len(items):
                raise Violation("quota", f"{namespace} of {name} has {usage}, and reports {store.usage(namespace)}")

    def _store(self, name: str) -> Store | None:
        life = self._cluster.nodes[name].life
        return None if life is None or life.replica is None else life.replica.state_machine.store


class Accounts(Feature):
    """Change accounts and namespaces while users write and keep their logins and leases alive.

    The reference store knows no accounts. So the run has neither watchers nor corrupted states, and of the other
    clients' results only those for plain keys are checked.
    """

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._accounts = AccountWorkload(self.cluster, random.Random(f"accounts {simulation.seed}"))
        self.counts = self._accounts.counts
        rng = random.Random(f"tenants {simulation.seed}")
        self._tenants = TenantWorkload(self.cluster, rng, self.counts) if rng.random() < _TENANT_SHARE else None
        if self._tenants is not None and random.Random(f"names {simulation.seed}").random() < 0.5:
            self._accounts.users = _ETCD_USERS
        rng = random.Random(f"etcd tenants {simulation.seed}")
        self.closes_cluster = self._tenants is not None and rng.random() < _ETCD_TENANT_SHARE
        self._etcd_tenants = EtcdTenantWorkload(self.cluster, rng, self.counts) if self.closes_cluster else None
        rng = random.Random(f"write limits {simulation.seed}")
        is_metered = self._tenants is not None and rng.random() < _METERED_SHARE
        self._metered = MeteredWorkload(self.cluster, rng, self.counts) if is_metered else None
        self._logins = LoginWorkload(self.cluster, random.Random(f"logins {simulation.seed}"), self.counts)
        self._leases = LeaseWorkload(self.cluster, random.Random(f"leases {simulation.seed}"), self.counts)

    def prepare(self) -> None:
        self.cluster.starts_empty = False
        if isinstance(ports := self.simulation.features.get("ports"), Ports):
            self._accounts.ports = ports
        self.simulation.workload.has_foreign_leases = True
        self.simulation.corruption.end()
        if self._tenants is not None:
            self._tenants.prepare()

    def start(self) -> None:
        self._accounts.step()
        if self._tenants is not None:
            self._tenants.step()
        if self._etcd_tenants is not None:
            self._etcd_tenants.step()
        if self._metered is not None:
            self._metered.step()
        self._logins.step()
        self._leases.step()

    def recover(self) -> None:
        self.simulation.workload.stop()
        if self._tenants is not None:
            self._tenants.stop()
        if self._metered is not None:
            self._metered.stop()
        self.cluster.clock.run_until(self.simulation.fault_seconds + 2 * self.cluster.settings.request_timeout_seconds)
        self._accounts.stop()
        self._leases.stop()
        if self._etcd_tenants is not None:
            self._etcd_tenants.stop()

    def settle(self) -> None:
        live = self.simulation.liveness
        live.require(self._accounts.has_freed_namespaces, "the keys of removed namespaces are deleted")
        live.require(live.is_in_sync, "all nodes have the same leader and the same log")
        self._logins.settle(live)
        live.require(live.is_in_sync, "the cluster is idle")

    def check(self) -> None:
        self._accounts.check()
        if self._etcd_tenants is not None:
            self._etcd_tenants.check()
