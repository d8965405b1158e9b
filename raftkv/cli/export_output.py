"""Writes the lines of ``raftkv export`` so that ``import`` refuses them until the export has completed.

A killed process cannot mark its output, and a closing line would break the programs that read one record from each
line. So an unfinished output never ends at the end of a record.
"""

import select
from contextlib import ExitStack, suppress
from typing import IO, Final, Self

from raftkv.cli.import_dumps import INCOMPLETE_MARK
from raftkv.cli.printing import cleanup_at_sigterm

_ATOMIC_BYTES: Final = getattr(select, "PIPE_BUF", 4096)  # a signal could cut a longer write to a pipe anywhere
_RECORD_END: Final = b"}\n"


class ExportOutput:
    """A context manager that writes the end of the last line only if its block ends without an exception."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._held = bytearray()
        self._has_begun = False
        self._until_begun = ExitStack()

    def __enter__(self) -> Self:
        # No output at all is a valid export of no keys, so until the first line only a mark can show a failure.
        self._until_begun.enter_context(cleanup_at_sigterm())
        return self

    def write(self, line: bytes) -> None:
        """Append a record with its newline."""
        held = self._held
        held += line
        if not self._has_begun:
            self._send(1)
            self._has_begun = True
            self._until_begun.close()
        while len(held) > _ATOMIC_BYTES:
            record_end = held.find(_RECORD_END, _ATOMIC_BYTES - len(_RECORD_END), _ATOMIC_BYTES + 1)
            self._send(_ATOMIC_BYTES if record_end < 0 else record_end)

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        with self._until_begun:
            if kind is None:
                self._send(len(self._held))
            elif not self._has_begun and not self._file.isatty():
                self._held += INCOMPLETE_MARK
                with suppress(OSError):  # the error that has ended the export is reported; Ctrl-C also ends a reader
                    self._send(len(self._held))

    def _send(self, size_bytes: int) -> None:
        self._file.write(self._held[:size_bytes])
        self._file.flush()
        del self._held[:size_bytes]
