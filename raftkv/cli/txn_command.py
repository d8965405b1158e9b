"""``raftkv txn``: translates conditions and operations from text into the document of ``POST /v1/txn``."""

import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import IO, Any

import click

from raftkv.cli.argument_parsing import OpenedFile, check_text, read_standard_input
from raftkv.cli.client_calls import ClusterCalls, cluster_command, lock_option
from raftkv.cli.failures import CONDITION_STATUS, Failure
from raftkv.cli.printing import one_line, value_of
from raftkv.client import Fence
from raftkv.client.fences.fencing import chosen_fence
from raftkv.client.operations.answers import document_of
from raftkv.client.operations.operation import JSON_HEADERS, Operation, fence_headers
from raftkv.client.sync.runtime import run
from raftkv.common.file_kinds import NotUtf8, decode_text, read_input

_QUOTED = r""""(?:[^"\\]|\\.)*"|'[^']*'"""
_WORD = rf"""(?:{_QUOTED}|[^\s"']\S*)"""
_CONDITION = re.compile(rf"""(\w+)\(\s*({_QUOTED}|[^\s"')]+)\s*\)(?:\s*(==?|!=|<|>)(?![=<>])\s*({_WORD}))?""")
_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)")
_TARGETS = {
    **dict.fromkeys(("value", "val"), "value"),
    **dict.fromkeys(("version", "ver"), "version"),
    **dict.fromkeys(("create_revision", "create", "c"), "create_revision"),
    **dict.fromkeys(("mod_revision", "mod", "m"), "mod_revision"),
    "lease": "lease",
}

_Item = tuple[str, str]  #: how an error names a condition or an operation, and its text


@click.command()
@click.argument("file", type=OpenedFile("rb"), required=False)
@click.option(
    "--if",
    "compare",
    multiple=True,
    callback=check_text,
    metavar="CONDITION",
    help="Can be repeated, like the next two.",
)
@click.option(
    "--then", "success", multiple=True, callback=check_text, metavar="OPERATION", help="Runs if all conditions hold."
)
@click.option("--else", "failure", multiple=True, callback=check_text, metavar="OPERATION", help="Runs otherwise.")
@lock_option
@cluster_command
def txn(
    calls: ClusterCalls,
    file: IO[bytes] | None,
    compare: Sequence[str],
    success: Sequence[str],
    failure: Sequence[str],
    lock: Fence | None,
) -> None:
    """Run operations atomically. The exit status is 3 if a condition does not hold.

    \b
    CONDITION  exists(KEY), missing(KEY), value(KEY) = TEXT, or a number:
               mod(KEY), create(KEY), version(KEY), lease(KEY) with =, !=, < or >
    OPERATION  set KEY VALUE [--lease ID], incr KEY [BY],
               get KEY [--prefix], delete KEY [--prefix]

    Values are ordered by their bytes. Quote words with spaces. Double quotes have the escapes of JSON.

    Without these options, FILE or standard input has the JSON of POST /v1/txn, or the input of etcdctl txn: conditions,
    operations, and operations for the other case, one in each line, with an empty line after each part.
    """
    if compare or success or failure:
        if file is not None:
            raise click.UsageError("Give either FILE, or --if, --then and --else. Quote each condition and operation.")
        document = _document(*([(repr(text), text) for text in part] for part in (compare, success, failure)))
    elif file is None and sys.stdin.isatty():
        raise click.UsageError("Expected a transaction, such as: raftkv txn --if 'missing(a)' --then 'set a 1'")
    else:
        document = parse_transaction(read_input(file, file.name) if file else read_standard_input())
    # The node checks the document. The client's own method would need it as objects, and return no keys.
    fence = chosen_fence(lock, (), None, None)
    operation = Operation(
        method="POST",
        target="/v1/txn",
        headers={**JSON_HEADERS, **fence_headers(fence)},
        body=document.encode(),
        read=document_of,
        is_write=True,
        sessioned=True,
        fence=fence,
    )
    with calls.client() as client:
        result = run(client._runner, lambda: client._runner.call(operation))
    outcome = "succeeded" if result["succeeded"] else "a condition does not hold"
    calls.show(result, "\n".join([f"{outcome}, revision {result['revision']}", *_values(result)]))
    if not result["succeeded"]:
        raise SystemExit(CONDITION_STATUS)


def parse_transaction(data: bytes) -> str:
    """Return the JSON for the content of a file.

    :raises click.ClickException: it is invalid.
    """
    try:
        text = decode_text(data)
    except NotUtf8 as error:
        raise click.UsageError(f"the transaction cannot be read: {error.strerror}") from None
    if text.lstrip().startswith("{"):
        if not re.search("compare|success|failure", text):  # it may be a secret, and a node quotes malformed JSON
            try:
                json.loads(text)
            except ValueError, RecursionError:
                raise Failure("expected JSON with compare, success or failure", "bad_request") from None
        return text
    parts: list[list[_Item]] = [[], [], []]
    empty_lines = 0
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if not line:
            empty_lines += 1
        elif not line.startswith("#"):
            if empty_lines >= len(parts):
                raise click.UsageError(f"line {number}: expected nothing after the third empty line")
            parts[empty_lines].append((f"line {number}", line))  # not quoted, since a wrong file may have a secret
    if not any(parts):
        raise click.UsageError("the transaction is empty")
    return _document(*parts)


def _document(compare: Iterable[_Item], success: Iterable[_Item], failure: Iterable[_Item]) -> str:
    return json.dumps(
        {
            "compare": list(_parsed(_condition, compare)),
            "success": list(_parsed(_operation, success)),
            "failure": list(_parsed(_operation, failure)),
        }
    )


def _parsed(parse: Callable[[str], dict[str, Any]], items: Iterable[_Item]) -> Iterator[dict[str, Any]]:
    for name, text in items:
        try:
            yield parse(text)
        except ValueError as problem:
            raise click.UsageError(f"{name} {problem}") from None


def _condition(text: str) -> dict[str, Any]:
    if found := _CONDITION.fullmatch(text.strip()):
        name, key, operator, operand = found.groups()
        if name in ("exists", "missing") and operator is None:
            return {"key": _text(key), "target": "version", "op": ">" if name == "exists" else "=", "value": 0}
        if name in _TARGETS and operator is not None:
            if _TARGETS[name] == "value" and operator in "<>" and _NUMBER.fullmatch(operand):
                raise ValueError(
                    "compares values by their bytes, so 9 is more than 50. If that is intended, quote the text; "
                    "otherwise read the number, and compare mod(KEY)"
                )
            value = _text(operand) if _TARGETS[name] == "value" else _number(operand)
            return {"key": _text(key), "target": _TARGETS[name], "op": operator.replace("==", "="), "value": value}
    raise ValueError("is not a condition, such as exists(KEY), value(KEY) = TEXT or mod(KEY) < 7")


def _operation(text: str) -> dict[str, Any]:
    is_well_quoted = re.fullmatch(rf"(?:{_WORD}\s+)+", f"{text.strip()} ")
    words: list[str] = []
    options: list[str] = []
    rest = iter(re.findall(_WORD, text) if is_well_quoted else ())
    for word in rest:
        if word == "--lease":
            options += [word, next(rest, "")]
        elif word.startswith("--"):
            options += word.split("=", 1)
        else:
            words.append(_text(word))
    match words, options:
        case ["set" | "put", key, value], []:
            return {"op": "put", "key": key, "value": value}
        case ["set" | "put", key, value], ["--lease", lease]:
            return {"op": "put", "key": key, "value": value, "lease": _number(lease)}
        case ["incr", key, *by], [] if len(by) <= 1:
            return {"op": "increment", "key": key, "by": _number(by[0]) if by else 1}
        case ["get", key], [] | ["--prefix"]:
            return {"op": "range", "prefix": key} if options else {"op": "get", "key": key}
        case ["delete" | "del", key], [] | ["--prefix"]:
            if options and not key:  # such as an unset variable of a script
                raise ValueError("has an empty prefix; to delete all keys, run: raftkv delete '' --prefix --yes")
            return {"op": "delete", "prefix" if options else "key": key}
    raise ValueError("is not an operation, such as set KEY 'A VALUE', get KEY or delete KEY --prefix")


def _text(word: str) -> str:
    if not word.startswith('"'):
        return word[1:-1] if word.startswith("'") else word
    try:
        return str(json.loads(word, strict=False))
    except ValueError:
        raise ValueError("has an invalid escape; double the backslash, or use single quotes") from None


def _number(word: str) -> int:
    text = _text(word)
    try:
        return int(text)
    except ValueError:
        raise click.UsageError(f"expected a number, found {word!r}") from None


def _values(result: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each key that a transaction, or one of its operations, has read or incremented."""
    for inner in filter(None, result.get("results", result.get("kvs", ()))):
        yield from _values(inner)
    if "version" in result or "value" in result:
        yield f"{one_line(value_of(result, 'key'))}\t{one_line(value_of(result))}"
    elif "count" in result and (omitted := result["count"] - len(result.get("kvs", ()))):
        yield f"({omitted:,} not shown)"
