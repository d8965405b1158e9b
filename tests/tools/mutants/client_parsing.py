"""Violations of the rules by which the clients read responses and lists of events."""

from tests.tools.mutants.mutant import Edit, Mutant

PARSER = "raftkv/common/dialing/response_parser.py"
WIRE = "raftkv/client/operations/wire_types.py"


def _mutant(name: str, rule: str, edit: Edit, test: str = "client.test_strict_parsing") -> Mutant:
    return Mutant(name=name, rule=rule, reference="our design", edits=(edit,), hints=(f"tests.unit.{test}",))


MUTANTS = (
    _mutant(
        "endless-informational-responses",
        "Informational responses count towards the limit of a head.",
        Edit(PARSER, "self._framing_bytes += end", "pass"),
    ),
    _mutant(
        "endless-trailers",
        "Chunk extensions and trailers are limited.",
        Edit(PARSER, "if self._framing_bytes > MAX_HEAD_BYTES:", "if False:"),
    ),
    _mutant(
        "connection-with-surplus-is-reused",
        "Bytes after a response never count as the next one.",
        Edit(PARSER, "and len(data) == missing", "and len(data) >= missing"),
    ),
    _mutant(
        "threads-share-a-buffer",
        "A connection receives into the buffer of the thread that runs its loop.",
        Edit("raftkv/client/aio/runtime.py", "class _ThreadState(threading.local):", "class _ThreadState:"),
        "client.test_loops",
    ),
    _mutant(
        "waiting-reader-is-paused",
        "A connection is not paused while a reader waits, since uvloop would drop its end.",
        Edit("raftkv/client/aio/runtime.py", "_HELD_BYTES and self._reader is None:", "_HELD_BYTES:"),
        "client.test_loops",
    ),
    Mutant(
        name="cut-value-is-returned",
        rule="A raw value that ends only with its connection is not returned.",
        reference="our design",
        edits=(Edit("raftkv/client/operations/key_operations.py", "if answer.may_be_cut:", "if False:"),),
        hints=("tests.functional.test_cut_values",),
    ),
    _mutant(
        "deep-json-is-accepted",
        "JSON has at most 1,024 levels.",
        Edit("raftkv/client/operations/json_codec.py", "if len(data) > 2 * _MAX_DEPTH and", "if False and"),
    ),
    _mutant(
        "unknown-fields-are-refused",
        "A field that a later node adds is skipped.",
        Edit(WIRE, "class _Wire(Struct, gc=False):", "class _Wire(Struct, gc=False, forbid_unknown_fields=True):"),
    ),
    _mutant(
        "cached-headers-are-mutable",
        "The headers that equal responses share cannot be changed.",
        Edit(PARSER, "MappingProxyType(dict(fields))", "dict(fields)"),
    ),
    _mutant(
        "each-list-ends-a-revision",
        "Only a list with an id ends its revision.",
        Edit(WIRE, "None if is_whole or not changes else", "None if True else"),
    ),
    _mutant(
        "first-list-of-a-revision-has-an-id",
        "Only the last list of a revision has its id.",
        Edit("raftkv/web/event_stream.py", "*map(_list_text, lists)", "*(_list_text(each, 1) for each in lists)"),
        "web.test_watch_routes",
    ),
    _mutant(
        "cache-skips-a-malformed-page",
        "A cache does not start without the records of a page.",
        Edit(
            "raftkv/client/recipes/sized_pages.py",
            "for each in pages[0].kvs})\n            del pages[0]",
            "for each in pages.pop(0).kvs})",
        ),
        "client.test_page_sizes",
    ),
)
