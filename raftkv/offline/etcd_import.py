"""Turns the content of etcd's database into a state for a new cluster.

Leases and accounts are created by ordinary commands. The records keep their revisions, which no command can do, and
stay in etcd's file until the snapshot of the new cluster is written.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Final

from raftkv.config import Limits
from raftkv.errors import BadRequest, ConfigurationError, TooLarge
from raftkv.etcd.etcd_permissions import grant_of
from raftkv.kvstore import Store, digest
from raftkv.kvstore.account_commands import set_open, set_role, set_user
from raftkv.kvstore.accounts import OPEN_ANONYMOUS
from raftkv.kvstore.callers import ANONYMOUS_USER, NODE_AUTHOR
from raftkv.kvstore.command_checks import CommandChecker
from raftkv.kvstore.commands import OK, Command, grant, pack_batch, put, set_feature_level
from raftkv.kvstore.digest import Record
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.records import Records
from raftkv.kvstore.rights import ADMIN_ROLE
from raftkv.offline.archive_replay import RebuiltState
from raftkv.offline.etcd_snapshot import EtcdSnapshot

_ROOT_ROLE: Final = b"root"  # has all rights in etcd, whatever its permissions are
_ENTRY_COMMANDS: Final = 1000
_LEASE_OWNER: Final = (ANONYMOUS_USER, "", "", 0, False)  # the leases of etcd have no owner

Unsupported = Callable[
    [str], None
]  #: called for each key, role and user that is left out, with its name and the reason


@dataclass(slots=True, kw_only=True)
class _KeySums:
    count: int = 0
    weight: int = 0  # in the digest


@dataclass(slots=True, kw_only=True)
class ImportedState(RebuiltState):
    """A state from etcd. Its records can only be captured, and only while the file is open.

    :ivar without_login: the users that have neither a password nor a certificate.
    """

    without_login: list[str] = field(default_factory=list)
    keeps_holders: ClassVar[bool] = True  # a migration stops the writers first


def import_state(
    source: EtcdSnapshot, *, limits: Limits, unsupported: Unsupported, initial_accounts: Sequence[Command] = ()
) -> ImportedState:
    """Return the state with everything that raftkv can store.

    :param initial_accounts: the commands of ``auth.initial``, which change and add to etcd's accounts.
    :raises raftkv.errors.ConfigurationError: the source is closed, but no administrator can be imported.
    :raises raftkv.errors.CorruptData: the file is damaged.
    """
    sums = _KeySums()
    for key, record in _storable(source, limits, "checking the keys", unsupported):
        sums.count += 1
        sums.weight += digest.token(key) * digest.weight(record)

    class ImportedRecords(Records):
        def __init__(self, leases: Leases) -> None:
            super().__init__(leases)
            self.begin_anew(source.revision)
            self.weight = sums.weight

        def __len__(self) -> int:
            return sums.count

        def capture(self) -> Iterator[tuple[bytes, Record]]:
            return _storable(source, limits, "writing the keys", lambda _: None)

    commands = [*_account_commands(source, unsupported), *initial_accounts]
    commands += [set_open(False)] if source.is_closed else []
    commands.insert(0, set_feature_level(HIGHEST_LEVEL))
    grants = [grant(ttl_seconds * 1000, lease) for lease, ttl_seconds in source.leases.items() if lease > 0]
    store = Store(ImportedRecords)
    for author, its_commands in ((NODE_AUTHOR, commands), (_LEASE_OWNER, grants)):
        for first in range(0, len(its_commands), _ENTRY_COMMANDS):
            batch = its_commands[first : first + _ENTRY_COMMANDS]
            for result in store.apply(store.applied_index + 1, pack_batch(0, 0, batch, [(author, len(batch))])):
                if result[0] != OK:
                    raise ConfigurationError(f"{source.path}: the accounts cannot be imported: {result[1]}")
    users = [user for user in store.accounts.users() if user.name != OPEN_ANONYMOUS.name]
    return ImportedState(
        store=store,
        cluster_id=source.checksum[:32],  # etcd has its id only in its log
        term=1,
        base=source.path,
        without_login=[user.name for user in users if not user.password_hash and not user.certificates],
    )


def _storable(
    source: EtcdSnapshot, limits: Limits, stage: str, unsupported: Unsupported
) -> Iterator[tuple[bytes, Record]]:
    """Yield the records that a node would accept from a client."""
    checker = CommandChecker(limits)
    for key, record in source.records(stage):
        lease = record[4]
        try:
            checker.check(put(key, record[0]))
            if lease < 0:
                raise BadRequest(f"lease: expected a positive id, got {lease}")
        except TooLarge as error:
            unsupported(f"key {quoted(key)}: {error}")
        except BadRequest as error:
            unsupported(f"key {quoted(key)}: {str(error).removeprefix('key: ')}")
        else:
            # A key whose lease is missing never expires in etcd either.
            yield key, record if not lease or lease in source.leases else (*record[:4], 0)


def _account_commands(source: EtcdSnapshot, unsupported: Unsupported) -> Iterator[Command]:
    """Yield the roles and users. Passwords are left out: etcd's hashes are bcrypt, and raftkv's are Argon2."""
    # By etcd's name. A role that is left out must not turn into a built-in one of the same name.
    roles = {_ROOT_ROLE: ADMIN_ROLE.name}
    for role in source.roles:
        if role.name != _ROOT_ROLE:
            name = role.name.decode(errors="replace")
            try:
                yield set_role(name, filter(None, map(grant_of, role.permissions)))
                roles[role.name] = name
            except BadRequest as error:
                unsupported(f"role {quoted(role.name)}: {error}")
    for user in source.users:
        name = user.name.decode(errors="replace")
        try:
            if name == OPEN_ANONYMOUS.name:  # its roles would be given to all clients
                raise BadRequest(f"name: the user {name} is built in")
            yield set_user(name, roles=[roles[role] for role in user.roles if role in roles])
        except BadRequest as error:
            unsupported(f"user {quoted(user.name)}: {error}")


def quoted(name: bytes) -> str:
    """Return a key or name for a message."""
    return repr(name[:200].decode(errors="backslashreplace")).replace("\\\\x", "\\x") + "..." * (len(name) > 200)
