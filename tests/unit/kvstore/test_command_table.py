"""The table of commands: it is complete, agrees with the constructors, and decides for those that read it."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest
from raftkv.kvstore import Store
from raftkv.kvstore import account_commands as a
from raftkv.kvstore import commands as c
from raftkv.kvstore.authorization import required_rights
from raftkv.kvstore.command_table import ROWS, Row, Table, Use, leases_of
from raftkv.kvstore.namespaces import Namespace, stored_command
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.server.requests.write_batches import must_be_alone, needs_room

#: Each command with all its fields. Keys, bounds and names of locks begin with ``k``, and nothing else does.
LONGEST = (
    c.put(b"k", b"v", ttl_ms=1000),
    c.delete(b"k", 1),
    c.increment(b"k", 1, 1000),
    c.delete_range(b"k1", b"k2", c.PREVIOUS),
    c.get(b"k", 1),
    c.sorted_range(b"k1", b"k2", sort_by=c.TARGET_VALUE),
    c.grant(1000, 7),
    c.keepalive(7),
    c.revoke(7),
    c.with_label(c.lock(b"k1", ttl_ms=1000, key=b"k2", value=b"v"), b"label"),
    c.unlock(b"k"),
    (c.SESSION, b"client", 0, bytes(8), c.put(b"k", b"v")),
    c.fenced(b"k1", 1, c.put(b"k2", b"v")),
    c.transaction([c.compare(c.TARGET_VALUE, c.EQUAL, b"k", b"v")], [c.get(b"k")], [c.delete(b"k")], c.ETCD_RULES),
    *(c.compact(1), c.expire(1), c.expire_sessions(1), c.set_feature_level(1), c.set_alarm(1, 1, active=True)),
    c.begin_history("id", revision=1, last_number=1),
    *(a.if_unchanged(a.set_role("r"), None), a.if_unchanged(a.set_user("u"), None)),
    *(a.add_token(bytes(32), 9), a.set_namespace("n"), a.set_open(True)),
    *(a.revoke_token("t"), a.expire_tokens(1), a.free_namespace(1, with_sessions=True), c.forget_answers(b"c", 0)),
)
TEAM = Namespace("team", 3)


def keys_in(part: Any, beginning: bytes) -> list[bytes]:
    """Return the elements of a command, at any depth, that begin with these bytes."""
    if type(part) is tuple:
        return [key for each in part for key in keys_in(each, beginning)]
    return [part] if type(part) is bytes and part.startswith(beginning) else []


def row(fields: str, **changes: Any) -> Row:
    """Return a row without any property but these."""
    nothing = dict.fromkeys(("cluster_right", "lease", "new_value", "makes_lease", "returns_records", "needs_space"))
    return Row(fields, **{**nothing, "use": Use.CLIENTS, "keys": {}, **changes})


class CompletenessTests(SynchronousTestCase):
    def test_code_without_a_row(self) -> None:
        """The table cannot be created if a code has no row, or a row no code."""
        self.assertIn("99", str(self.assertRaises(ValueError, Table, {*c.CODES, 99}, ROWS)))
        self.assertRaises(ValueError, Table, c.CODES, {**ROWS, 99: ROWS[c.PUT]})

    def test_contradictions(self) -> None:
        """A row must name existing fields and all its keys, and the new value of a key that it can make larger."""
        row("ns key", keys={"key": ("write",)})
        self.assertRaises(ValueError, row, "ns key")
        self.assertRaises(ValueError, row, "ns", lease="lease")
        self.assertRaises(ValueError, row, "ns key", keys={"key": ("write",)}, needs_space=True)

    def test_unknown_code(self) -> None:
        """No reader of the table assumes anything about an unknown command, alone or inside another one."""
        unknown = (99, 0, b"k")
        for command in (unknown, c.fenced(b"k", 1, unknown), c.transaction([], [], [unknown])):
            for reader in (required_rights, leases_of, Store().holdings.added_lease):
                self.assertRaises(ValueError, reader, command)
            self.assertRaises(ValueError, stored_command, TEAM, 0, command)
            self.assertRaises(ValueError, needs_room, [command])

    def test_fields(self) -> None:
        """Each row has the fields of its constructor."""
        lengths = {code: len(each.places) + 1 for code, each in ROWS.items()}
        self.assertEqual(
            {command[0]: len(command) for command in LONGEST},
            lengths,
            "each row needs an example with all its fields in LONGEST of tests/unit/kvstore/test_command_table.py",
        )


class ReaderTests(SynchronousTestCase):
    def test_senders(self) -> None:
        """The RPC port accepts a command from those who may send it, and only from them."""
        for command in LONGEST:
            use, is_leaders = ROWS[command[0]].use, command[0] in (c.SET_FEATURE_LEVEL, c.BEGIN_HISTORY)
            for from_node in (False, True):
                if use is Use.CLIENTS or (from_node and use is not Use.TRANSACTIONS and not is_leaders):
                    CommandRules().check((command,), from_node=from_node)
                else:
                    self.assertRaises(BadRequest, CommandRules().check, (command,), from_node=from_node)

    def test_only_for_nodes(self) -> None:
        """The only command without keys that a client may send, besides those for leases, is a compaction."""
        of_clients = ROWS.codes(lambda each: each.cluster_right and each.use is Use.CLIENTS)
        self.assertEqual(of_clients, {c.COMPACT})

    def test_every_key_is_in_the_namespace(self) -> None:
        """Each key, bound and name of a lock gets the prefix of the namespace, and needs a right."""
        for command in LONGEST:
            keys = keys_in(command, b"k")
            stored = keys_in(stored_command(TEAM, 0, command), TEAM.prefix)
            self.assertEqual(stored, [TEAM.prefix + key for key in keys], command)
            self.assertLessEqual(set(keys), set(keys_in(tuple(required_rights(command)), b"k")), command)

    def test_leases(self) -> None:
        """A command either names an existing lease, or creates one, or has none."""
        naming = (c.put(b"k", b"", lease=7), c.keepalive(7), c.revoke(7), c.lock(b"k", lease=7))
        making = (c.put(b"k", b"", ttl_ms=7), c.increment(b"k", 1, 7), c.grant(7, 7), c.lock(b"k", ttl_ms=7))
        others = (c.put(b"k", b""), c.put(b"k", b"", lease=c.KEEP_LEASE), c.increment(b"k", 7), c.unlock(b"k", token=7))
        for group, expected in ((naming, ([7], False)), (making, ([], True)), (others, ([], False))):
            for command in group:
                self.assertEqual(
                    (leases_of(command), Store().holdings.added_lease(command) is not None), expected, command
                )

    def test_large_results(self) -> None:
        """A write is forwarded alone if its result has records."""
        reads = (c.get(b"k"), c.range_of(b"", b"", 1))
        for command in (c.delete_range(b"", b"", c.PREVIOUS), *(c.transaction([], [], [each]) for each in reads)):
            self.assertTrue(must_be_alone([command]), command)
        for command in (c.delete_range(b"", b""), c.transaction([], [c.increment(b"k", 1)]), c.lock(b"k", ttl_ms=1)):
            self.assertFalse(must_be_alone([command]), command)
