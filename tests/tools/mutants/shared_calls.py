"""Violations of the rules by which concurrent calls share a request."""

from tests.tools.mutants.mutant import Edit, Mutant

CLIENT = "raftkv/client/sending/shared_calls.py"
ROUTE = "raftkv/web/call_routes.py"
HINTS = ("tests.unit.client.test_shared_calls",)

MUTANTS = (
    Mutant(
        name="read-joins-sent-group",
        rule="A read gets no result of a request that was sent before it began.",
        reference="our design",
        edits=(
            Edit(CLIENT, "        self.pending = 0\n", "        self.pending = 0\n        self._last = {}\n"),
            Edit(
                CLIENT,
                "        group = self._open.get(kind)\n",
                """\
        same = operation.description, tuple(operation.headers.items())
        sent, its_group = self._last.get(same, (None, None))
        if not operation.is_write and sent and its_group.request and not sent.is_set:
            await runtime.wait(sent, 1.0)
            if sent.has_result:
                return sent
        group = self._open.get(kind)
""",
            ),
            Edit(
                CLIENT,
                "        self.pending += 1\n",
                "        self.pending += 1\n        self._last[same] = member, group\n",
            ),
        ),
        hints=HINTS,
    ),
    Mutant(
        name="shared-write-has-no-number",
        rule="A write that is repeated alone has the sequence number of its shared attempt.",
        reference="B63",
        edits=(Edit(CLIENT, "continue_after(group.request, member.number)", "continue_after(group.request, None)"),),
        hints=HINTS,
    ),
    Mutant(
        name="shared-write-loses-fence",
        rule="Each call of a shared request has its own fence.",
        reference="our design",
        edits=(
            Edit(
                ROUTE,
                "            if name in _HEADER_NAMES\n",
                '            if name in _HEADER_NAMES and name != "X-Lock"\n',
            ),
        ),
        hints=("tests.unit.web.test_call_routes",),
    ),
    Mutant(
        name="cancelled-call-ends-group",
        rule="A shared request continues while any of its calls waits.",
        reference="our design",
        edits=(Edit(CLIENT, "elif not group.members:", "else:"),),
        hints=HINTS,
    ),
    Mutant(
        name="group-goes-to-proxy",
        rule="Only an advertised address gets shared requests.",
        reference="our design",
        edits=(Edit(CLIENT, "leader = route.leader\n", "leader = route.preferred\n"),),
        hints=HINTS,
    ),
    Mutant(
        name="declined-read-shows-size",
        rule="A caller without the right to a key does not learn whether its value is large.",
        reference="our design",
        edits=(
            Edit("raftkv/access/caller_access.py", ' and not self.rights.range_refusal(READ, key, key + b"\\0")', ""),
        ),
        hints=HINTS,
    ),
)
