"""A store with accounts for tests, and random commands for it."""

import random
from itertools import groupby
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest
from raftkv.kvstore import Store, commands
from raftkv.kvstore.account_commands import set_namespace, set_role, set_user
from raftkv.kvstore.callers import CONTROL_USER, Caller
from raftkv.kvstore.command_checks import CommandChecker, CommandLimits
from raftkv.kvstore.commands import OK, Command, Result, error_of_result, pack_batch, prefix_range, set_feature_level
from raftkv.kvstore.rights import RANGE_RIGHTS, Grant
from raftkv.server.requests.write_authorization import WriteAuthorization
from raftkv.server.requests.write_batches import PendingWrite, measure

CONTROL = Caller(CONTROL_USER)
PASSWORD_HASH = "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ$aGFzaGhhc2g"


class AccountsTestCase(SynchronousTestCase):
    """A store whose writes are authorized as a leader does it."""

    def setUp(self) -> None:
        self.store = Store()
        self.now_ms = 1000
        self.authorization = WriteAuthorization(
            store=lambda: self.store,
            seconds=lambda: self.now_ms / 1000,
            wall_ms=lambda: self.now_ms,
            last_index=lambda: self.store.applied_index,
        )
        self.do(set_feature_level(7))

    def together(self, *requests: tuple[Command, Caller]) -> list[Result]:
        """Authorize commands against the same state, and apply the allowed ones as one entry."""
        batch = [command for command, _ in requests]
        write = PendingWrite(
            commands=batch,
            proposed=batch,
            callers=[(caller, len([*run])) for caller, run in groupby(caller for _, caller in requests)],
            done=lambda outcome: None,
            forwarded=True,
            size_bytes=0,
            weight_bytes=0,
            changes_accounts=measure(batch)[2],
            arrived=0,
        )
        self.authorization.decide([write])
        payload = pack_batch(self.now_ms, self.now_ms, write.proposed, write.authors)
        results = self.store.apply(self.store.applied_index + 1, payload)
        return list(write.client_results(results)) if write.client_results else results

    def result(self, command: Command, caller: Caller = CONTROL) -> Result:
        """Return the result of one command."""
        return self.together((command, caller))[0]

    def do(self, command: Command, caller: Caller = CONTROL) -> Result:
        """Return the result of a command that must succeed."""
        result = self.result(command, caller)
        self.assertEqual(result[0], OK, (command, result))
        return result

    def refused(self, command: Command, caller: Caller = CONTROL) -> str:
        """Return code and message of the error of a command that must fail without any effect on the keys."""
        revision = self.store.revision
        error = error_of_result(command, self.result(command, caller))
        assert error is not None, command
        self.assertEqual(self.store.revision, revision)
        return f"{error.code}: {error}"

    def user(self, name: str, *grants: Grant, cluster: tuple[str, ...] = (), **fields: Any) -> Caller:
        """Create a user with a role of the same name."""
        self.do(set_role(name, grants, cluster))
        self.do(set_user(name, roles=[name], **fields))
        user = self.store.accounts.user(name)
        assert user is not None
        return Caller(user.number, address="192.0.2.1")

    def namespace(self, name: str, **quotas: Any) -> Caller:
        """Create a namespace, and return an anonymous caller in it."""
        self.do(set_namespace(name, **quotas))
        return Caller(0, namespace=name)


def on_prefix(prefix: bytes, *rights: str) -> Grant:
    """Return a grant in ``default``; without ``rights``, of all of them."""
    return Grant("default", *prefix_range(prefix), rights or RANGE_RIGHTS)


KEYS = (b"\x00", b"a", b"a\x00", b"a/1", b"b", b"b/1", b"c", "\U0010ffff".encode())
BOUNDS = (b"", b"", *KEYS, b"\xff", b"\xff\x00\x00\x00\x01", b"\xff\x00\x00\x00\x02a", b"\xff\xff")


def draw_command(rng: random.Random) -> Command:
    """Draw a valid command for keys or locks, with any bounds of ranges."""
    while True:
        key = rng.choice(KEYS)
        command = rng.choice(
            (
                *(_draw_operation(rng, 0) for _ in range(6)),
                commands.lock(key, ttl_ms=1000, key=rng.choice((b"", *KEYS)), value=b"1"),
                commands.unlock(key),
            )
        )
        if command[0] == commands.TXN and rng.random() < 0.3:
            command = (*command, commands.ETCD_RULES)
        try:
            CommandChecker(CommandLimits()).check(command)
        except BadRequest:
            continue  # it only reads, or writes a key twice
        return command


def _draw_operation(rng: random.Random, depth: int) -> Command:
    key, start, end = rng.choice(KEYS), rng.choice(BOUNDS), rng.choice(BOUNDS)
    if depth < 3 and rng.random() < 0.5 / (1 + depth):
        compare = commands.compare(commands.TARGET_VALUE, rng.randrange(4), key, b"5", end=rng.choice((None, end)))
        success, failure = ([_draw_operation(rng, depth + 1) for _ in range(rng.randrange(3))] for _ in range(2))
        return commands.transaction([compare] * rng.randrange(2), success, failure)
    return rng.choice(
        (
            *[commands.put(key, b"%d" % rng.randrange(120))] * 4,
            commands.delete(key),
            commands.increment(key, 7),
            commands.delete_range(start, end, rng.randrange(2)),
            commands.get(key),
            commands.range_of(start, end, 2, rng.randrange(8)),
            commands.sorted_range(start, end, rng.randrange(3), sort_by=commands.TARGET_VALUE),
        )
    )
