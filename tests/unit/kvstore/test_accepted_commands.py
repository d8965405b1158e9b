"""Every command that the RPC port accepts can be applied. One that cannot would stop all nodes, again at each start."""

import random
from collections.abc import Iterator
from typing import Any

from raftkv.errors import BadRequest, TooLarge
from raftkv.kvstore import account_commands, commands
from raftkv.kvstore.commands import Command
from raftkv.kvstore.store_restorer import Restorer
from raftkv.protocols.rpc_port.command_rules import CommandRules
from tests import marks
from tests.unit.kvstore.accounts_test_case import CONTROL, AccountsTestCase, on_prefix

TIER = marks.long

ELEMENTS = (*range(-2, 10), 1000, 2**63 - 1, 2**64 - 1, -(2**63), 1.0, -1.0, None, True, False, b"", b"b", "a", (), {})
OPERATIONS = (
    commands.put(b"a", b"1", ttl_ms=1000),
    commands.put(b"a", b"1", lease=5),
    commands.put(b"a", None, commands.EXISTS, lease=commands.KEEP_LEASE),
    commands.delete(b"a", 1),
    commands.delete_range(b"a", b"c", commands.PREVIOUS),
    commands.increment(b"a", 1, 1000),
    commands.get(b"a", 1),
    commands.range_of(b"a", b"c", 1, 0, 1),
    commands.sorted_range(b"a", b"c", 1, sort_by=commands.TARGET_VALUE),
    commands.transaction([commands.compare(commands.TARGET_VALUE, commands.LESS, b"a", b"1")], []),
    commands.transaction([commands.compare(commands.TARGET_LEASE, commands.LESS, b"a", 1, end=b"c")], []),
)
COMMANDS = (
    *OPERATIONS,
    *(commands.transaction([], [each], flags=flags) for each in OPERATIONS for flags in (0, commands.ETCD_RULES)),
    *(commands.grant(1000, 5), commands.keepalive(5), commands.revoke(5), commands.compact(1), commands.expire(1)),
    commands.lock(b"a", ttl_ms=1000, wait_ms=1000, key=b"a", value=b"1"),
    commands.lock(b"a", lease=5, wait_ms=1000),
    commands.unlock(b"a"),
    commands.in_session(b"a", 1, commands.fenced(b"a", 1, commands.delete(b"a"))),
    commands.set_alarm(1, 1, active=True),
    account_commands.set_role("a", [on_prefix(b"a")], ["monitor"]),
    account_commands.set_user("a", roles=["a"], certificates=["dns:a"], requests_per_second=1, disabled=False),
    account_commands.add_token(bytes(32), 1, ["all"], 1, "a", 0),
    account_commands.set_namespace("a", max_keys=1, max_bytes=9),
    *(account_commands.expire_tokens(1), account_commands.free_namespace(1)),
)


def variants(value: Any) -> Iterator[Any]:
    """Yield a value with one change at any depth: an element is replaced or added, or a tuple is shortened."""
    yield from ELEMENTS
    if type(value) is tuple:
        yield from ((*value, each) for each in ELEMENTS)
        for place, part in enumerate(value):
            yield value[:place]
            yield from ((*value[:place], each, *value[place + 1 :]) for each in variants(part))


def accepted_commands() -> Iterator[Command]:
    """Yield the variants of all commands that pass the checks."""
    rules = CommandRules()
    for command in (each for original in COMMANDS for each in variants(original)):
        try:
            rules.check((command,), from_node=True)
        except BadRequest, TooLarge:
            continue
        yield command


class AcceptedCommandTests(AccountsTestCase):
    seed = 0

    def test_applied(self) -> None:
        """They are applied in any order, and a store that is often restored from snapshots has the same results."""
        rng, accepted = random.Random(self.seed), list(accepted_commands())
        rng.shuffle(accepted)
        self.assertGreater(len(accepted), 1000)
        outcomes = []
        for restores in (False, True):
            self.setUp()
            callers = (CONTROL, self.user("b", on_prefix(b"")), CONTROL._replace(namespace="a"))
            results = []
            for number, command in enumerate(accepted):
                self.now_ms += 5
                results.append((self.result(command, callers[number % 3]), self.store.digest()))
                if restores and number % 50 == 0:
                    restorer = Restorer()
                    for chunk in self.store.capture():
                        restorer.feed(chunk)
                    self.store = restorer.finish()
            outcomes.append(results)
        self.assertEqual(*outcomes)
