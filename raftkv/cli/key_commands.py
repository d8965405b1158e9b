"""``raftkv set``, ``delete``, ``incr`` and ``ls``."""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.argument_parsing import DashedArguments, Duration, GivenPath, read_standard_input
from raftkv.cli.client_calls import ClusterCalls, cluster_command, lock_option
from raftkv.cli.completion_command import complete_key
from raftkv.cli.failures import Failure
from raftkv.cli.printing import counted, fields_of_key, json_line, one_line, progress_bar, record_fields
from raftkv.common.key_text import encode_key

if TYPE_CHECKING:
    from raftkv.client import AnyRevision, Deleted, DeletedRange, Fence, Page, Record
    from raftkv.client.sync import KVClient

_PAGE_SIZE = 1000
_SMALL_PART_SIZE = 50  # a delete of so few keys does not wait for a slow voter
_LONG = "{:>10}  {:>7}  {:>6}  "


def _revision_or_any(if_revision: int | None) -> int | AnyRevision:
    from raftkv.client import ANY_REVISION

    return ANY_REVISION if if_revision is None else if_revision


def _condition_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the conditions of writes of one key."""
    exists = click.option("--if-exists", is_flag=True, help="Only if the key exists.")
    revision = click.option(
        "--if-revision", type=click.IntRange(0), metavar="N", help="Only if the key was last changed at revision N."
    )
    return revision(exists(command))


@click.command("set", cls=DashedArguments)
@click.argument("key", shell_complete=complete_key)
@click.argument("value", required=False)
@click.option("--file", type=GivenPath(dir_okay=False), help="Read the value from this file.")
@click.option(
    "--ttl",
    type=Duration(),
    metavar="TIME",
    help="Delete the key after this time, such as 30 (seconds) or 10m.",
)
@click.option("--lease", type=click.IntRange(1), metavar="ID", help="Delete the key when this lease ends.")
@_condition_options
@click.option("--if-absent", is_flag=True, help="Only if the key does not exist.")
@lock_option
@cluster_command
def set_(
    calls: ClusterCalls,
    key: str,
    value: str | None,
    file: str | None,
    ttl: float | None,
    lease: int | None,
    if_exists: bool,
    if_absent: bool,
    if_revision: int | None,
    lock: Fence | None,
) -> None:
    """Set KEY to VALUE. Without VALUE, the value is read from standard input, byte by byte as it is.

    The exit status is 3 if a condition does not hold.
    """
    data = _value(value, file)
    with calls.client() as client:
        written = client.set(
            key,
            data,
            ttl=ttl,
            lease=lease,
            if_exists=if_exists,
            if_absent=if_absent,
            if_mod_revision=_revision_or_any(if_revision),
            lock=lock,
        )
    document = {**fields_of_key(key), "revision": written.revision}
    if written.lease is not None:
        document["lease"] = written.lease
    calls.show(document, f"revision {written.revision}")


def _value(value: str | None, file: str | None) -> bytes:
    if value is not None and file is not None:
        raise click.UsageError("Give either VALUE or --file, not both.")
    if value == "-":
        raise click.UsageError("VALUE is a dash. To read standard input, omit VALUE; that can also store a dash.")
    if value is not None:
        return os.fsencode(value)  # the bytes that the shell passed
    if file is not None and file != "-":
        from raftkv.common.file_kinds import read_file

        try:
            return read_file(file)
        except OSError as error:
            raise click.ClickException(f"cannot read {file}: {error.strerror}") from None
    if sys.stdin.isatty():
        click.echo("Type the value, and end it with Ctrl-D at the beginning of a line.", err=True)
    if not (data := read_standard_input()):  # as with an unset variable in a job of cron
        raise click.UsageError("There is no VALUE, and standard input is empty. For an empty value, give '' as VALUE.")
    return data


@click.command(cls=DashedArguments)
@click.argument("key", shell_complete=complete_key)
@click.option("--prefix", is_flag=True, help="Delete all keys that begin with KEY, in one revision.")
@click.option(
    "--in-parts",
    is_flag=True,
    help="With --prefix: delete the keys in many revisions, so that any number passes. Needs the right to read.",
)
@click.option("--yes", is_flag=True, help="With --prefix and an empty KEY: delete all keys without a question.")
@_condition_options
@lock_option
@cluster_command
def delete(
    calls: ClusterCalls,
    key: str,
    prefix: bool,
    in_parts: bool,
    yes: bool,
    if_exists: bool,
    if_revision: int | None,
    lock: Fence | None,
) -> None:
    """Delete KEY. It is not an error if the key does not exist.

    The exit status is 3 if a condition does not hold.
    """
    if prefix:
        if if_exists or if_revision is not None:
            raise click.UsageError("--if-exists and --if-revision are for one KEY.")
        _delete_prefix(calls, key, lock, yes=yes, in_parts=in_parts)
        return
    if in_parts:
        raise click.UsageError("--in-parts needs --prefix.")
    with calls.client() as client:
        result = client.delete(key, if_exists=if_exists, if_mod_revision=_revision_or_any(if_revision), lock=lock)
    calls.show(
        {**fields_of_key(key), "deleted": result.deleted, "revision": result.revision},
        f"{'deleted' if result.deleted else 'not there'}, revision {result.revision}",
    )


def _delete_prefix(calls: ClusterCalls, prefix: str, lock: Fence | None, *, yes: bool, in_parts: bool) -> None:
    with calls.client() as client:
        if not prefix and not yes:
            where = f"namespace {calls.settings.namespace} of the cluster" if calls.settings.namespace else "cluster"
            keys = f"{counted(client.count(), 'key')} of the {where} at {calls.reached_url}"
            if not sys.stdin.isatty():
                raise Failure(f"add --yes to delete all {keys}", "not_confirmed")
            click.confirm(f"Delete all {keys}?", abort=True, err=True)
        if in_parts:
            result = _delete_in_parts(client, prefix, lock)
        else:
            result = (
                client.delete_prefix(prefix, lock=lock) if prefix else client.delete_range(all_keys=True, lock=lock)
            )
    calls.show(
        {"deleted": result.deleted, "revision": result.revision},
        f"{counted(result.deleted, 'key')} deleted, revision {result.revision}",
    )


def _delete_in_parts(client: KVClient, prefix: str, lock: Fence | None) -> DeletedRange:
    """Delete the first page of a prefix until none is left. The cluster compacts the deleted keys when it has to."""
    from raftkv.client import Compacted, DeletedRange, Overloaded

    deleted, limit = 0, _PAGE_SIZE
    with progress_bar("deleting") as show:
        while True:
            try:
                page = client.page(prefix=prefix, limit=limit, keys_only=True)
                if not (keys := page.keys):
                    return DeletedRange(deleted=deleted, revision=page.revision)
                show(deleted, deleted + page.count)
                for part in _delete_page(client, keys, lock):
                    deleted += part.deleted
            except Compacted:
                continue  # while the page was read
            except Overloaded:
                if limit == _SMALL_PART_SIZE:
                    raise
                limit = _SMALL_PART_SIZE
                continue
            if page.next is None:
                return DeletedRange(deleted=deleted, revision=part.revision)


def _delete_page(client: KVClient, keys: Sequence[str], lock: Fence | None) -> Iterator[Deleted | DeletedRange]:
    """Delete the range from the first to the last of these keys, and yield the result of each request."""
    from raftkv.client import TooLarge

    try:
        yield client.delete_range(start=keys[0], end=f"{keys[-1]}\0", lock=lock)
    except TooLarge:  # the last key may have the maximum size, which also applies to the end of a range
        if len(keys) > 1:
            yield client.delete_range(start=keys[0], end=keys[-1], lock=lock)
        yield client.delete(keys[-1], lock=lock)


@click.command(cls=DashedArguments)
@click.argument("key", shell_complete=complete_key)
@click.argument("by", type=int, default=1)
@click.option("--ttl", type=Duration(), metavar="TIME", help="If this creates the key: delete it after this time.")
@lock_option
@cluster_command
def incr(calls: ClusterCalls, key: str, by: int, ttl: float | None, lock: Fence | None) -> None:
    """Add BY, or 1, to the number in KEY, and print the sum. BY can be negative. A missing key counts as 0."""
    with calls.client() as client:
        counter = client.increment(key, by, ttl=ttl, lock=lock)
    calls.show({**fields_of_key(key), "value": counter.value, "revision": counter.revision}, str(counter.value))


@click.command()
@click.argument("folder", shell_complete=complete_key, default="")
@click.option("-r", "--recursive", is_flag=True, help="List all keys below, not only one level.")
@click.option("--prefix", is_flag=True, help="List all names that begin with FOLDER, which need not end at a slash.")
@click.option("-l", "--long", is_flag=True, help="Show the revision and version of each key, and its lease.")
@click.option("--values", is_flag=True, help="Show the values, each in one line after its key and a tab.")
@click.option("--reverse", is_flag=True, help="List from the last key to the first.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="List at most N keys and folders.")
@click.option("--count", is_flag=True, help="Print only the number of keys below.")
@click.option("--revision", type=click.IntRange(1), metavar="N", help="List the keys as of this revision.")
@cluster_command
def ls(
    calls: ClusterCalls,
    folder: str,
    recursive: bool,
    prefix: bool,
    long: bool,
    values: bool,
    reverse: bool,
    limit: int | None,
    count: bool,
    revision: int | None,
) -> None:
    """List the keys in FOLDER, with their whole names. Without FOLDER, list the top level.

    Slashes divide keys into folders.

    With --json, each line is an object with the fields of the HTTP API; a folder has only "folder".
    """
    below = folder if prefix or not folder else f"{folder.removesuffix('/')}/"
    with calls.client() as client:
        if "\\" in folder and folder.endswith("/"):
            below = folder = _printed_folder(client, folder, revision)
        if count:
            number = client.count(prefix=below, revision=revision)
            calls.show({"count": number}, str(number))
            return
        listing = Listing(as_json=calls.as_json, long=long, values=values, reverse=reverse)
        pages = client._sized_pages(
            min(limit or _PAGE_SIZE, _PAGE_SIZE),
            grows=recursive and not limit,
            prefix=below,
            delimiter=None if recursive else "/",
            keys_only=not values,
            reverse=reverse,
            revision=revision,
        )
        listing.show(pages, limit)
        if listing.is_empty and below != folder:
            # It may be a key, or a prefix that does not end at a slash.
            listing.show([client.page(start=folder, end=f"{folder}\0", keys_only=not values, revision=revision)])
            if listing.is_empty and client.count(prefix=folder, revision=revision):
                click.echo(
                    f"There are no keys below '{below}', but some begin with '{folder}': add --prefix.", err=True
                )


def _printed_folder(client: KVClient, text: str, revision: int | None) -> str:
    """Return the folder that ``ls`` prints as a text with escapes; the text itself if it is a folder, or none is."""
    from raftkv.errors import Forbidden

    if client.page(prefix=text, limit=1, keys_only=True, revision=revision).records:
        return text
    found = text.partition("\\")[0]
    with suppress(Forbidden):  # the user may read only below the text
        while found != text and one_line(found) != text:
            pages = client.pages(prefix=found, delimiter="/", keys_only=True, revision=revision)
            found = next((each for page in pages for each in page.folders if text.startswith(one_line(each))), text)
        return found
    return text


class Listing:
    """Prints keys and folders.

    :ivar is_empty: whether there was none yet.
    """

    def __init__(
        self, *, as_json: bool = False, long: bool = False, values: bool = False, reverse: bool = False
    ) -> None:
        self.is_empty = True
        self._as_json = as_json
        self._is_long = long
        self._has_values = values
        self._is_reverse = reverse

    def show(self, pages: Iterable[Page], limit: int | None = None) -> None:
        """Print the keys and folders of pages, in the order of their names.

        :param limit: their maximum number.
        """
        for page in pages:
            entries: dict[str, Record | None] = {record.key: record for record in page.records}
            names = list(entries)
            if page.folders:
                entries |= dict.fromkeys(page.folders)
                names = sorted(entries, key=encode_key, reverse=self._is_reverse)
            if names and self.is_empty:
                self.is_empty = False
                if self._is_long and not self._as_json and sys.stdout.isatty():
                    click.secho(_LONG.format("revision", "version", "lease") + "key", bold=True)
            click.echo(b"".join(self._line(name, entries[name]) for name in names[:limit]), nl=False)
            if limit is not None:
                limit -= len(names)
                if limit <= 0:
                    return

    def _line(self, name: str, record: Record | None) -> bytes:
        if self._as_json:
            return json_line(
                fields_of_key(name, "folder") if record is None else record_fields(record, with_value=self._has_values)
            )
        line = one_line(name)
        if record is not None and self._has_values:
            line += "\t" + one_line(record.value)
        if self._is_long:
            numbers = ("-", "-", "-") if record is None else (record.mod_revision, record.version, record.lease or "-")
            line = _LONG.format(*numbers) + line
        return line.encode() + b"\n"
