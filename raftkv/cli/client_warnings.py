"""Prints the warnings of the client library, such as a refused keepalive, and those of a command itself."""

import logging
from contextlib import suppress

import click

from raftkv.cli.printing import json_line, one_line


class _StandardError(logging.Handler):
    def __init__(self, *, as_json: bool) -> None:
        super().__init__(logging.WARNING)
        self._as_json = as_json

    def emit(self, record: logging.LogRecord) -> None:
        print_warning(self.format(record), as_json=self._as_json)


def print_warning(text: str, *, as_json: bool) -> None:
    """Print one line on standard error."""
    line = json_line({"warning": text}) if as_json else f"warning: {one_line(text)}\n"
    with suppress(OSError):  # the terminal is gone, and the keepalives have to continue
        click.echo(line, nl=False, err=True)


def print_client_warnings(*, as_json: bool) -> None:
    """Print them on standard error."""
    logging.getLogger("raftkv.client").handlers = [_StandardError(as_json=as_json)]
