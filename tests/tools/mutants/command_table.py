"""Wrong rows in the table of commands, and readers that ignore a row."""

from tests.tools.mutants.mutant import Edit, Mutant

TABLE = "raftkv/kvstore/command_table.py"
RIGHTS = "raftkv/kvstore/authorization.py"
NAMESPACES = "raftkv/kvstore/namespaces.py"

TABLE_TESTS = ("tests.unit.kvstore.test_command_table",)
ACCOUNT_TESTS = ("tests.unit.kvstore.test_authorization", "tests.unit.kvstore.test_namespaces")

MUTANTS = (
    Mutant(
        name="code-without-a-row",
        rule="A code without a row fails at import.",
        reference="our design, B90",
        edits=(Edit(TABLE, "if differing := set(codes) ^ rows.keys():", "if differing := rows.keys() - set(codes):"),),
        hints=TABLE_TESTS,
    ),
    Mutant(
        name="unknown-command-has-a-row",
        rule="An unknown command has no default properties.",
        reference="our design, B90",
        edits=(Edit(TABLE, 'raise ValueError(f"the table has no command {code!r}")', "return self[commands.COMPACT]"),),
        hints=TABLE_TESTS,
    ),
    Mutant(
        name="second-key-outside-the-namespace",
        rule="Every key of a command gets the prefix of its namespace.",
        reference="our design, B90",
        edits=(Edit(NAMESPACES, "for place, is_range, _ in keys:", "for place, is_range, _ in keys[:1]:"),),
        hints=TABLE_TESTS,
    ),
    Mutant(
        name="candidate-writes-any-key",
        rule="A candidate needs the right to write the key that it sets.",
        reference="our design, B90",
        edits=(Edit(TABLE, '{"name": (LOCK,), "key": (WRITE,)}', '{"name": (LOCK,), "key": ()}'),),
        hints=TABLE_TESTS,
    ),
    Mutant(
        name="increment-without-reading",
        rule="An increment needs the right to read, since it returns the value.",
        reference="our design, B90",
        edits=(Edit(TABLE, '{"key": (WRITE, READ)}', '{"key": (WRITE,)}'),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="deleted-records-without-reading",
        rule="A command that returns records needs the right to read them.",
        reference="our design, B90",
        edits=(Edit(RIGHTS, "if row.returns_records and READ not in rights and", "if False and"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="increment-beyond-the-quota",
        rule="An increment counts against the quota of its namespace.",
        reference="our design, B90",
        edits=(Edit(TABLE, "new_value=_incremented,", "new_value=lambda command, record: None,"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="lease-of-a-ttl-is-not-counted",
        rule="A write with a time to live counts against the limit of leases.",
        reference="our design, B90",
        edits=(
            Edit(TABLE, "self.field(command, condition) if type(condition) is str else condition", "condition is True"),
        ),
        hints=TABLE_TESTS,
    ),
    Mutant(
        name="client-expires-sessions",
        rule="Only nodes may send the commands of the leader's clean-ups.",
        reference="our design, B90",
        edits=(Edit(TABLE, '"before_ms", use=Use.NODES', '"before_ms", use=Use.CLIENTS'),),
        hints=TABLE_TESTS,
    ),
)
