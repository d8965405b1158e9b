"""Arguments as people type them: durations, text, passwords, files, and values that begin with a dash."""

import io
import math
import os
import re
import sys
from itertools import islice
from typing import Any

import click

from raftkv.common.file_kinds import NOT_CONTENT, is_content, read_input

_LONG_OPTION = re.compile(r"--[A-Za-z]")


class DashedArguments(click.Command):
    """A command that takes a word with a dash as an argument, unless it is, or looks like, an option.

    A misspelt ``--option`` stays an error, because it would be stored as a value otherwise.

    :cvar options_end_after: the number of arguments after which everything else is an argument.
    """

    options_end_after: float = math.inf

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move all arguments after a ``--``, so that click does not take them for options."""
        takes_value = {
            name: not parameter.is_flag and not parameter.count
            for parameter in self.get_params(ctx)
            if isinstance(parameter, click.Option)
            for name in (*parameter.opts, *parameter.secondary_opts)
        }
        options: list[str] = []
        arguments: list[str] = []
        rest = iter(args)
        for word in rest:
            if word == "--":
                arguments += rest
            elif _LONG_OPTION.match(word) or word[:2] in takes_value:
                options.append(word)
                if takes_value.get(word):
                    found = list(islice(rest, 1))
                    if not found:
                        return super().parse_args(ctx, options)  # reports that the option needs a value
                    options += found
            else:
                arguments.append(word)
                if len(arguments) > self.options_end_after:
                    arguments += rest
        try:
            return super().parse_args(ctx, [*options, "--", *arguments])
        except click.NoSuchOption as error:
            if error.possibilities:
                raise
            message = f"No such option {error.option_name!r}. If it is a value, write '--' before it."
            raise click.NoSuchOption(error.option_name, message, ctx=ctx) from None


class ProgramArguments(DashedArguments):
    """A command whose arguments are a name and the command line of a program, with its options."""

    options_end_after = 1


class Duration(click.ParamType):  # type: ignore[type-arg]  # it is not generic in click 8.2
    """A time in seconds, or with units, such as ``10m`` or ``1h30m``.

    :param lowest: in seconds; likewise ``highest``.
    """

    name = "duration"

    def __init__(self, lowest: float = 0, highest: float = math.inf) -> None:
        self._lowest = lowest
        self._highest = highest

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the number of seconds."""
        if isinstance(value, float):
            return value  # the default
        from raftkv.common.quantities import TIME_UNITS, quantity  # with decimal, which most commands do not need

        seconds = math.nan if (exact := quantity(value, TIME_UNITS)) is None else float(exact)
        if not math.isfinite(seconds):
            self.fail(f"{value!r} is not a duration, such as 30 (seconds), 10m or 2h.", param, ctx)
        if not self._lowest <= seconds <= self._highest:
            limits = (
                f"at least {self._lowest:g}" if self._highest == math.inf else f"{self._lowest:g} to {self._highest:g}"
            )
            self.fail(f"{value!r} is out of range: expected {limits} seconds.", param, ctx)
        return seconds


class _NoContent(click.ParamType):  # type: ignore[type-arg]  # likewise
    """Refuses the content of a file in the place of its path, since later errors would print that secret."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and is_content(value):
            self.fail(f"expected {NOT_CONTENT}", param, ctx)
        return super().convert(value, param, ctx)


class GivenPath(_NoContent, click.Path):
    """The path of any file or folder."""


class OpenedFile(_NoContent, click.File):
    """A file that click opens."""


class InputFile(GivenPath):
    """The path of a file that a command reads; see :func:`input_path`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path."""
        if ctx is not None and not ctx.resilient_parsing:
            value = input_path(value)
        return super().convert(value, param, ctx)


class SecretPath(GivenPath):
    """The path of an existing file with a secret. If there is no such file, the text may be the secret itself."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path; an error does not quote it."""
        if value != "-":
            try:
                os.stat(value)
            except OSError as error:
                self.fail(f"{error.strerror}; expected {NOT_CONTENT}", param, ctx)
        return super().convert(value, param, ctx)


class _SecretFile(SecretPath, InputFile):
    """Such a file that a command only reads."""


SECRET_FILE = _SecretFile(dir_okay=False)


def read_standard_input(*, one_line: bool = False) -> bytes:
    """Return all of standard input, or its next line.

    :raises OSError: it is far too large.
    """
    return read_input(sys.stdin.buffer, "standard input", one_line=one_line)


def input_path(path: str) -> str:
    """Return a path as it is; for ``-``, that of a private copy of standard input, until the command ends."""
    if is_content(path):
        raise click.BadParameter(f"expected {NOT_CONTENT}")
    if path != "-":
        return path
    from tempfile import TemporaryFile

    copy = click.get_current_context().with_resource(TemporaryFile())  # noqa: SIM115 # the context closes it
    copy.write(read_standard_input())
    copy.seek(0)
    # Otherwise a command that also reads a value or a password there would take it for empty.
    refuse_standard_input("Standard input is needed twice; give a file instead of '-'.")
    return f"/dev/fd/{copy.fileno()}"


def refuse_standard_input(message: str) -> None:
    """Let each later read of standard input end the command with this message."""
    sys.stdin = io.TextIOWrapper(io.BufferedReader(_RefusedInput(message)))


class _RefusedInput(io.RawIOBase):
    name = "<stdin>"

    def __init__(self, message: str) -> None:
        self._message = message

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        raise click.UsageError(self._message)


def check_text(context: click.Context, parameter: click.Parameter, given: Any) -> Any:
    """Refuse an argument that is not UTF-8, since the shell may pass any bytes; a callback for click."""
    for text in given if isinstance(given, tuple) else (given or "",):
        try:
            text.encode()
        except UnicodeEncodeError:
            name = parameter.get_error_hint(context)
            raise click.ClickException(f"{name}: {os.fsencode(text)!r} is not UTF-8 text") from None
    return given


def read_password(*, is_new: bool = False) -> str:
    """Ask for a password at a terminal, twice if it is new; else read a line of standard input."""
    if sys.stdin.isatty():
        return str(click.prompt("Password", hide_input=True, confirmation_prompt=is_new, err=True))
    try:
        password = read_standard_input(one_line=True).decode("utf-8-sig").rstrip("\r\n")
    except UnicodeDecodeError:
        raise click.UsageError("The password is not UTF-8 text.") from None
    if not password:
        raise click.UsageError("Expected a password on standard input.")
    return password
