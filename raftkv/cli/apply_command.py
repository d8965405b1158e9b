"""``raftkv apply``: makes the keys of a prefix equal to a file, which :mod:`.apply_file` reads.

A key beside the prefix, the *record*, has a digest of each applied value; see ``docs/decisions/apply.md``.

- The record and the prefix are read at one revision.
- One transaction has all changes and the record. It compares the revision of the record, so applies take effect one
  after the other, and that of each changed key, so no other write is lost.
"""

import difflib
import hashlib
import operator
import re
import shlex
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import pairwise, takewhile
from typing import IO, Any, Final, NamedTuple

import click
import msgspec

from raftkv.cli.apply_file import values_in
from raftkv.cli.argument_parsing import OpenedFile, check_text
from raftkv.cli.client_calls import ClusterCalls, cluster_command, lock_option, typed_cluster_options
from raftkv.cli.completion_command import complete_key
from raftkv.cli.failures import CONDITION_STATUS, Failure, failure_of
from raftkv.cli.printing import counted, fields_of_key, one_line
from raftkv.client import Compare, Delete, Fence, Put, Record
from raftkv.client.operations.operation import value_fields
from raftkv.client.sync import KVClient
from raftkv.common.file_kinds import read_input
from raftkv.errors import AnswerNotKept, BadRequest, Compacted, MissingRight, RaftKVError, TooLarge

_ATTEMPTS: Final = 10
_LISTED_KEYS: Final = 100  # of those that are not from the file
_SIGNS: Final = {"add": "+", "replace": "~", "delete": "-"}
_SHORT_BYTES: Final = 60  # of a value that is always shown whole
_CONTEXT_PARTS: Final = 2  # lines or items that are shown around a difference
# The time of difflib grows with the number of parts times that of edits. Beyond these limits, values are shown whole.
_MAX_PARTS: Final = 10_000  # of both values, from the first to the last difference
_MAX_EDITED_PARTS: Final = 2_000  # likewise, with more than a few edits
_FEW_EDITS: Final = 100


class _Change(NamedTuple):
    """A key that differs from the file.

    :ivar new: ``None`` if it has left the file.
    :ivar is_conflict: whether it also differs from the last apply, or has a lease.
    :ivar can_be_kept: whether it is a conflict for which the file has the applied value, or none.
    """

    key: str
    old: Record | None
    new: bytes | None
    is_conflict: bool
    can_be_kept: bool

    @property
    def action(self) -> str:
        """What an apply does with the key."""
        return "delete" if self.new is None else "add" if self.old is None else "replace"

    def fields(self, shows_values: bool) -> dict[str, Any]:
        """Return it for ``--json``."""
        old = value_fields(self.old.value, "old") if shows_values and self.old is not None else {}
        new = value_fields(self.new, "new") if shows_values and self.new is not None else {}
        return {"key": self.key, "action": self.action, **old, **new, "conflict": self.is_conflict}

    def lines(self, shows_values: bool) -> Iterator[str]:
        """Yield it as a diff. Of a long value, that has only the lines or items around each difference."""
        sign = "!" if self.is_conflict else _SIGNS[self.action]
        head = f"{sign} {one_line(self.key)}{' (has a lease)' if self.old and self.old.lease else ''}:"
        old = None if self.old is None else self.old.value
        if not shows_values:
            yield head.removesuffix(":")
        elif old and self.new and (diff := _diff(_parts(old), _parts(self.new))):
            yield head
            yield from ("      ..." if line.startswith("@") else f"    {line[0]} {line[1:]}" for line in diff)
        else:
            yield f"{head} {_shown(old)} -> {_shown(self.new)}"


def _parts(value: bytes) -> list[bytes]:
    boundary = rb"(?<=\n)(?!\Z)" if b"\n" in value else rb"(?<=, )"
    return re.split(boundary, value) if len(value) > _SHORT_BYTES else [value]


def _diff(before: list[bytes], after: list[bytes]) -> list[str]:
    """Return the lines of a unified diff; none for values of one part each, or if that would take long."""
    if before == after or len(before) + len(after) <= 2:
        return []
    start = max(0, _shared(before, after) - _CONTEXT_PARTS)
    before, after = before[start:], after[start:]
    end = max(0, _shared(before[_CONTEXT_PARTS:][::-1], after[_CONTEXT_PARTS:][::-1]) - _CONTEXT_PARTS)
    before, after = before[: len(before) - end], after[: len(after) - end]
    size = len(before) + len(after)
    if size > _MAX_PARTS:
        return []
    # An edit of any kind, also a move, makes parts neighbours that were none.
    if size > _MAX_EDITED_PARTS and (Counter(pairwise(after)) - Counter(pairwise(before))).total() > _FEW_EDITS:
        return []
    return list(difflib.unified_diff([*map(one_line, before)], [*map(one_line, after)], n=_CONTEXT_PARTS))[3:]


def _shared(first: list[bytes], second: list[bytes]) -> int:
    """Return the length of the common beginning."""
    return sum(takewhile(bool, map(operator.eq, first, second)))


def _shown(value: bytes | None) -> str:
    if value is None:
        return "(none)"
    return one_line(value) if value and value == value.strip() else f'"{one_line(value)}"'


def _digest(value: bytes) -> str:
    return hashlib.sha256(value).hexdigest()[:16]


def _digests_in(record: Record) -> dict[str, str]:
    """Return the digest of each applied value, by name."""
    try:
        document = msgspec.json.decode(record.value)
    except msgspec.DecodeError, RecursionError:
        document = None
    match document:
        case {"sha256": dict(digests), **rest} if not rest and all(isinstance(each, str) for each in digests.values()):
            return digests
    problem = f"the key {record.key!r} is needed for the record of applied keys, but has other content"
    raise Failure(problem, "bad_record", advice="move that content, or choose another prefix")


class _Plan:
    """The difference between a file and a prefix at one revision.

    :ivar kept: the conflicts that ``--keep`` leaves; they are not among the changes.
    :ivar others: the first keys of the prefix that are neither in the file nor applied.
    :ivar adopted: the number of keys that had changed in another way, and equal the file.
    """

    def __init__(self, client: KVClient, prefix: str, values: Mapping[str, bytes], *, keep: bool) -> None:
        self._record_key = f"{prefix.removesuffix('/')}.applied"
        page = client.page(start=self._record_key, end=f"{self._record_key}\0")  # unlike get, it has a revision
        self.revision = page.revision
        self.record_revision = page.records[0].mod_revision if page.records else 0
        applied = _digests_in(page.records[0]) if page.records else {}
        self._digests = {name: _digest(value) for name, value in values.items()}
        self._record_differs = self._digests != applied
        stored: dict[str, Record] = {}
        self.others: list[str] = []
        self.other_count = self.adopted = 0
        for record in client.range(prefix=prefix, revision=self.revision) if self.revision else ():
            if (name := record.key.removeprefix(prefix)) in values or name in applied:
                stored[name] = record
            else:
                self.other_count += 1
                self.others += [record.key] if self.other_count <= _LISTED_KEYS else []
        self.changes: list[_Change] = []
        self.kept: list[_Change] = []
        for name in sorted(values.keys() | applied.keys()):
            old, new = stored.get(name), values.get(name)
            digest = None if old is None else _digest(old.value)
            has_lease = old is not None and bool(old.lease)
            if has_lease or new != (None if old is None else old.value):
                is_conflict = has_lease or digest != applied.get(name)
                can_be_kept = is_conflict and (new is None or self._digests[name] == applied.get(name))
                change = _Change(key=prefix + name, old=old, new=new, is_conflict=is_conflict, can_be_kept=can_be_kept)
                (self.kept if keep and can_be_kept else self.changes).append(change)
            elif digest != applied.get(name):
                self.adopted += 1

    def write(self, client: KVClient, lock: Fence | None) -> bool:
        """Write the changes and the record; return false if one of these keys has changed since the read."""
        if not self.changes and not self._record_differs:
            return True
        revisions = {each.key: each.old.mod_revision if each.old else 0 for each in self.changes}
        revisions[self._record_key] = self.record_revision
        writes = [Delete(each.key) if each.new is None else Put(each.key, each.new) for each in self.changes]
        writes.append(Put(self._record_key, msgspec.json.encode({"sha256": self._digests}, order="sorted")))
        compare = [Compare(key, "mod_revision", "=", revision) for key, revision in revisions.items()]
        try:
            result = client.transaction(compare=compare, success=writes, lock=lock)
        except AnswerNotKept as error:  # to a retry; the result of a failed comparison is small, and always kept
            self.revision = error.revision
            return True
        except (BadRequest, TooLarge) as error:
            raise _limit_failure(error, list(revisions)) from None
        self.revision = result.revision
        return result.succeeded

    def fields(self, shows_values: bool) -> dict[str, Any]:
        """Return it for ``--json``."""
        return {
            "changes": [each.fields(shows_values) for each in self.changes],
            "kept": [each.fields(shows_values) for each in self.kept],
            "adopted": self.adopted,
            "others": [fields_of_key(key) for key in self.others],
            "other_count": self.other_count,
        }

    def diff(self, shows_values: bool) -> str:
        """Return it for people."""
        lines = [line for change in self.changes for line in change.lines(shows_values)]
        for each in self.kept:
            reason = "has a lease" if each.old and each.old.lease else "changed in another way"
            lines.append(f"= {one_line(each.key)}: {reason}, kept")
        lines += [f"? {one_line(key)}: not from the file, kept" for key in self.others]
        if unlisted := self.other_count - len(self.others):
            lines.append(f"? and {counted(unlisted, 'more key')}")
        return "".join(f"{line}\n" for line in lines)


@click.command()
@click.argument("file", type=OpenedFile("rb"))
@click.argument("prefix", callback=check_text, shell_complete=complete_key)
@click.option("--dry-run", is_flag=True, help="Only print the changes. It checks no limit, quota or right to write.")
@click.option("--keep", is_flag=True, help="Leave each key with a ! as it is, unless the file has a new value for it.")
@click.option("--force", is_flag=True, help="Also reset all keys that were changed in another way (!).")
@click.option("--prune", is_flag=True, help="Delete the keys that have left the file (-).")
@click.option("--show-values", is_flag=True, help="Print the values also if the output is not a terminal.")
@lock_option
@cluster_command
def apply(
    calls: ClusterCalls,
    file: IO[bytes],
    prefix: str,
    dry_run: bool,
    keep: bool,
    force: bool,
    prune: bool,
    show_values: bool,
    lock: Fence | None,
) -> None:
    """Make the keys below PREFIX equal to FILE, in one revision. FILE is a map in YAML or JSON; - is standard input.

    \b
    Each name becomes a key, and the changes are printed:
      +  added
      ~  replaced
      -  deleted, since it has left the file
      !  changed in another way since the last apply, or has a lease
      =  likewise, and left as it is by --keep
      ?  never applied, and so never deleted

    If a key has a !, or a - without --prune, nothing is written, and the exit status is 3. After any error, the command
    can be repeated. The nodes' default limits allow 1,023 changes.

    A scalar is stored as written, but ~, Null and NULL as null. A list or map becomes one JSON value. A PREFIX has one
    file.

    The record of the applied keys is beside the prefix: for shop/settings/, in the key shop/settings.applied. So an
    export must include it, as that of shop/ does, and the user needs the rights to read and write it.
    """
    if not prefix.endswith("/"):
        raise click.UsageError("PREFIX must end with a slash, such as shop/settings/.")
    if keep and force:
        raise click.UsageError("Give either --keep or --force.")
    name = getattr(file, "name", "<stdin>")
    values = values_in(read_input(file, name, expected="map"), name)
    show_values = show_values or sys.stdout.isatty()  # a deploy's log must not get secrets
    plan = None
    try:
        with calls.client() as client:
            for _ in range(_ATTEMPTS):
                plan = None  # after a failed read, the diff of an earlier attempt would be wrong
                try:
                    plan = _Plan(client, prefix, values, keep=keep)
                except Compacted:
                    continue
                if not force and (conflicts := [each for each in plan.changes if each.is_conflict]):
                    raise _conflict_failure(conflicts, calls, is_first=not plan.record_revision, keep=keep)
                if not (prune or dry_run) and (deletes := sum(each.new is None for each in plan.changes)):
                    problem = f"the file lacks {counted(deletes, 'key')} of the last apply, so nothing was written"
                    advice = "use --prune to delete such keys; a prefix has one file, so merge several files first"
                    raise Failure(problem, "not_confirmed", exit_code=CONDITION_STATUS, advice=advice)
                if dry_run or plan.write(client, lock):
                    break
            else:
                problem = f"the keys changed during each of {_ATTEMPTS} attempts, so nothing was written"
                raise Failure(problem, "precondition_failed", exit_code=CONDITION_STATUS, advice="try again")
    except (Failure, RaftKVError) as error:
        failure = error if isinstance(error, Failure) else _client_failure(error, prefix, calls)
        if plan is not None:
            failure.fields |= plan.fields(show_values)
            click.echo("" if calls.as_json else plan.diff(show_values), nl=False)
        raise failure from None
    adopted = f", {counted(plan.adopted, 'key')} adopted" if plan.adopted else ""
    kept = f", {counted(len(plan.kept), 'key')} kept" if plan.kept else ""
    outcome = "dry run" if dry_run else f"revision {plan.revision}"
    document = {**plan.fields(show_values), "revision": plan.revision, "dry_run": dry_run}
    diff = "" if calls.as_json else plan.diff(show_values)
    calls.show(document, f"{diff}{counted(len(plan.changes), 'change')}{adopted}{kept}, {outcome}")


def _words(calls: ClusterCalls, *words: str) -> str:
    """Return arguments for a command that the user can copy, with the namespace."""
    namespace = ["--namespace", calls.settings.namespace] if calls.settings.namespace else []
    return one_line(shlex.join([*words, *namespace]))


def _conflict_failure(conflicts: list[_Change], calls: ClusterCalls, *, is_first: bool, keep: bool) -> Failure:
    when = "before this first apply" if is_first else "since the last apply"
    problem = f"{counted(len(conflicts), 'key')} (!) changed in another way {when}"
    has_lease = any(each.old and each.old.lease for each in conflicts if each.new is not None)
    advice = "only --force removes a key's lease" if has_lease else "edit the file, or use --force"
    if left := [each.key for each in conflicts if each.new is None]:  # --force would also reset the other keys
        command = _words(calls, "raftkv", "delete", left[0], *typed_cluster_options())
        for_others = "" if len(left) == len(conflicts) else f"{advice if has_lease else 'edit the file'}; "
        advice = f"{for_others}for a key that has left the file, run: {command}"
    if keep:  # --force would also reset the kept keys
        advice = "edit the file, since --keep leaves no key for which it has a new value"
    elif all(each.can_be_kept for each in conflicts):
        advice = f"use --keep to apply only the other keys; otherwise, {advice}"
    return Failure(f"{problem}, so nothing was written", "conflict", exit_code=CONDITION_STATUS, advice=advice)


def _limit_failure(error: BadRequest | TooLarge, keys: list[str]) -> Failure:
    """Explain the refusal of a transaction, given the key of each operation."""
    if found := re.match(r"(?:compare|success)\[(\d+)\]\.", str(error)):
        return Failure(f"{one_line(keys[int(found[1])])}: {str(error)[found.end() :]}", error.code)
    if not re.search(r"^body|limits\.maxTransaction", str(error)):  # such as a wrong --lock
        return failure_of(error)
    problem = f"{counted(len(keys) - 1, 'change')} and their record are too much for one transaction ({error})"
    setting = [*re.findall(r"limits\.\w+", str(error)), "limits.maxTransactionOperations"][0]
    advice = f"raise {setting}, or grow the same file in steps, since a prefix has one file"
    return Failure(f"{problem}, so nothing was written", error.code, advice=advice)


def _client_failure(error: RaftKVError, prefix: str, calls: ClusterCalls) -> Failure:
    failure = failure_of(error)
    if error.outcome == "unknown":
        advice = "all changes or none are written, and it is safe to repeat the command"
        return Failure(str(error), error.code, outcome="unknown", advice=advice)
    if isinstance(error, MissingRight) and error.needs and "namespace" in error.needs:
        key, rights = error.needs.get("key", prefix), "lock" if error.needs["right"] == "lock" else "read,write"
        is_prefix = key.startswith(prefix) and rights != "lock"
        grant = ("--grant", f"{rights}:{prefix}") if is_prefix else ("--grant-key", f"{rights}:{key}")
        advice = f"a role of the user needs {_words(calls, *grant)}"
        return Failure(one_line(failure.reason), error.code, advice=advice, **failure.fields)
    return failure
