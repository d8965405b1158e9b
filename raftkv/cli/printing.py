"""The output of commands: tables, JSON with the fields of the HTTP API, progress bars, and files.

Keys, values and names come from other users, so control characters in them are escaped for the terminal.
"""

import io
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import IO, TYPE_CHECKING, Any, TextIO

import click

from raftkv.common.key_text import encode_key, escaped_key, key_fields

if TYPE_CHECKING:
    from raftkv.client import Record

STANDARD_OUTPUT = "standard output"  #: the file's name in an ``OSError``


class _CompleteWrites(io.FileIO):
    """Writes all data or raises an error. A plain raw file may write only a part, and its callers ignore the count."""

    def write(self, data: Any) -> int:
        rest = memoryview(data)
        try:
            while rest:
                if (count := super().write(rest)) is None:  # non-blocking; other processes share that flag
                    import select

                    select.select([], [self], [])
                else:
                    rest = rest[count:]
        except OSError as error:
            error.filename = self.name
            raise
        return len(data)


def with_complete_writes(stream: TextIO, name: str) -> TextIO:
    """Return a replacement for a standard stream that loses no output, with or without ``PYTHONUNBUFFERED``."""
    stream.flush()
    if sys.platform == "win32":  # a console needs its own kind of file, and select() takes only sockets
        return open(stream.fileno(), "w", 1, stream.encoding, stream.errors, closefd=False)
    # Without a buffer, no write is left to fail at the exit, where Python would replace the status by 120.
    file = _CompleteWrites(stream.fileno(), "w", closefd=False)
    file.name = name
    return io.TextIOWrapper(file, stream.encoding, stream.errors, write_through=True)


def record_fields(record: Record, *, with_value: bool = True) -> dict[str, Any]:
    """Return the fields of a record. A value that is not UTF-8 is in ``value_base64``."""
    fields = key_fields(record.key_bytes)
    if with_value:
        fields |= value_fields(record.value)
    fields |= {
        "create_revision": record.create_revision,
        "mod_revision": record.mod_revision,
        "version": record.version,
    }
    return fields | ({"lease": record.lease} if record.lease else {})


def fields_of_key(key: str, name: str = "key") -> dict[str, Any]:
    """Return the fields for a key of the client library or of the command line."""
    return key_fields(encode_key(key), name)


def value_fields(value: bytes) -> dict[str, str]:
    """Return the field for a value."""
    from raftkv.client.operations.operation import value_fields

    return value_fields(value)


def value_of(fields: Mapping[str, Any], name: str = "value") -> bytes:
    """Return a field of a document that is text or base64; empty if it is missing."""
    import base64

    encoded = fields.get(f"{name}_base64")
    return str(fields.get(name, "")).encode() if encoded is None else base64.b64decode(encoded)


def json_line(document: object) -> bytes:
    """Return one line of JSON, with escapes for all characters that are not printable."""
    import json

    text = json.dumps(document, ensure_ascii=False, separators=(",", ":"))
    if not text.isprintable():
        text = text.translate({ord(each): json.dumps(each)[1:-1] for each in set(text) if not each.isprintable()})
    return text.encode() + b"\n"


def one_line(text: str | bytes) -> str:
    """Return a key or value as one line: control characters and bytes that are not UTF-8 are escaped."""
    shown = text if isinstance(text, str) else escaped_key(text)
    if shown.isprintable():
        return shown
    return "".join(character if character.isprintable() else _escape(character) for character in shown)


def _escape(character: str) -> str:
    is_byte = "\udc80" <= character <= "\udcff"  # of a binary key
    return escaped_key(encode_key(character)) if is_byte else character.encode("unicode_escape").decode()


def cell_text(value: object) -> str:
    """Return a value of a JSON document for a table."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.10g}"
    if isinstance(value, list | tuple):
        value = ",".join(map(str, value))
    return "-" if value is None or value == "" else one_line(str(value))


def print_table(titles: Sequence[str], rows: Iterable[Sequence[object]], *, right: Sequence[str] = ()) -> None:
    """Print plain columns, which are never folded or cut, so that scripts can read them.

    :param right: the titles of the columns with numbers, which are aligned to the right.
    """
    table = [titles, *(list(map(cell_text, row)) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = []
    for row in table:
        cells = (
            cell.rjust(width) if title in right else cell.ljust(width)
            for title, cell, width in zip(titles, row, widths, strict=True)
        )
        lines.append("  ".join(cells).rstrip())
    lines[0] = click.style(lines[0], bold=True)
    click.echo("\n".join(lines))  # once, since each call flushes


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, such as ``1 key`` or ``1,000 keys``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


@contextmanager
def progress_stages(*, in_bytes: bool = True) -> Iterator[Callable[[str, int, int | None], None]]:
    """Show one progress bar after another."""
    bars: dict[str, Callable[[int, int | None], None]] = {}
    with ExitStack() as stack:

        def show(stage: str, done: int, total: int | None) -> None:
            if stage not in bars:
                stack.close()
                bars.clear()
                bars[stage] = stack.enter_context(progress_bar(stage, in_bytes=in_bytes))
            bars[stage](done, total)

        yield show


@contextmanager
def progress_bar(what: str, *, in_bytes: bool = False) -> Iterator[Callable[[int, int | None], None]]:
    """Show a progress bar in a terminal; yield a function that takes the amount done and the total, if known."""
    if not sys.stderr.isatty():
        yield lambda done, total: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn

    columns = (DownloadColumn(), TransferSpeedColumn()) if in_bytes else (TextColumn("{task.percentage:>3.0f} %"),)
    console = Console(stderr=True)
    with Progress(
        TextColumn(what), BarColumn(), *columns, console=console, transient=True, redirect_stdout=False
    ) as shown:
        task = shown.add_task(what, total=None)
        yield lambda done, total: shown.update(task, completed=done, total=total)


@contextmanager
def cleanup_at_sigterm(names: Collection[str] = ("SIGTERM", "SIGHUP")) -> Iterator[None]:
    """Let these signals end the program by an exception, so that its incomplete files are removed."""
    import signal
    import threading

    with ExitStack() as stack:
        for number in signal.Signals if threading.current_thread() is threading.main_thread() else ():
            if number.name in names and signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, lambda received, frame: sys.exit(128 + received))
                stack.callback(signal.signal, number, signal.SIG_DFL)
        yield


@contextmanager
def replacing_file(path: str) -> Iterator[IO[bytes]]:
    """Yield a command's output: a :func:`~raftkv.common.private_files.private_file`, or an existing pipe or device."""
    from raftkv.common.private_files import private_file

    if os.path.exists(path) and not os.path.isfile(path):
        with open(path, "wb") as stream:
            yield stream
        return
    with cleanup_at_sigterm(), ExitStack() as stack:
        try:
            file = stack.enter_context(private_file(os.path.realpath(path)))
        except OSError as error:
            raise click.ClickException(f"cannot write {path}: {error.strerror}") from None
        yield file
