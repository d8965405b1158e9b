"""Finds the commands in the pages of the manual, with the output that they show."""

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.functional.processes import ROOT

#: Of a script with the commands of a guide.
PRELUDE = """
set -e -o pipefail
curl() { command curl --silent --show-error --max-time 20 "$@"; }
raftkv() {
    case "$*" in
        "user add alice"* | login*) "$PYTHON" -m raftkv.cli "$@" <<< "$TYPED" ;;
        *) "$PYTHON" -m raftkv.cli "$@" ;;
    esac
}
"""


@dataclass
class Command:
    """A command of a page, and its output.

    :ivar first: index of its first line.
    :ivar last: index of the line after its output.
    """

    first: int
    text: str
    last: int = 0
    output: list[str] = field(default_factory=list)


def commands_of(lines: list[str]) -> Iterator[Command]:
    """Yield the commands in the console blocks of a page."""
    command: Command | None = None
    in_transcript = False
    for number, line in enumerate(lines):
        starts = in_transcript and line.startswith("$ ")
        ends = in_transcript and line == "```"
        if command is not None and (starts or ends):
            command.last = number
            yield command
            command = None
        if starts:
            command = Command(number, line[2:])
        elif command is not None:
            command.output.append(line)
        in_transcript = line == "```console" or (in_transcript and not ends)


def blocks(page: str, heading: str, language: str) -> list[str]:
    """Return the blocks of code in the section of a page whose heading begins with a text."""
    section = (ROOT / "docs" / page).read_text().split(f"# {heading}", 1)[1].partition("\n## ")[0]
    return [textwrap.dedent(each) for each in re.findall(rf"(?s)```{language}\n(.*?) *```", section)]


def shop_account() -> list[str]:
    """Return the arguments of the commands that create the role, the user and the token of ``shop``."""
    return re.findall(r"raftkv ([^>\n]*)", blocks("accounts.md", "Applications in one namespace", "sh")[0])


def guide(page: str, *headings: str) -> list[str]:
    """Return the commands in some sections of a page."""
    text = (ROOT / "docs" / page).read_text()
    sections = "".join(text.split(f"## {heading}\n")[1].partition("\n## ")[0] for heading in headings)
    return [command.text for command in commands_of([line.strip() for line in sections.splitlines()])]
