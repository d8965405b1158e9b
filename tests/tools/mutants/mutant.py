"""One deliberate violation: what it changes in the source, which rule that breaks, and where tests should notice.

Knows text and files; not Raft, and not how tests are run.
"""

import hashlib
import re
from dataclasses import dataclass
from pathlib import Path


def _words(text: str) -> set[str]:
    return set(re.findall(r"\w+", text))


class StaleMutant(Exception):
    """The source has moved on: what a mutant would replace is not there any more, or not only once."""


@dataclass(frozen=True, slots=True)
class Edit:
    """A change to one file.

    :ivar file: path of the file that is searched first; if the code has moved, the text is found in its new file.
    :ivar old: text that occurs exactly once there.
    :ivar new: the text that replaces it.
    """

    file: str
    old: str
    new: str

    def find(self, root: Path) -> str:
        """Return the path of the file that has the old text.

        :raises StaleMutant: the old text does not occur exactly once, neither in the file nor in the package.
        """
        if (root / self.file).is_file() and (root / self.file).read_text().count(self.old) == 1:
            return self.file
        found = {path: path.read_text().count(self.old) for path in (root / "raftkv").rglob("*.py")}
        if sum(found.values()) != 1:
            raise StaleMutant(f"this occurs {sum(found.values())} times in raftkv/ instead of once:\n{self.old}")
        return max(found, key=lambda path: found[path]).relative_to(root).as_posix()


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """A rule that is broken on purpose.

    :ivar name: short, unique.
    :ivar rule: the rule that holds without it, as a sentence.
    :ivar reference: where the rule comes from: a section of the Raft paper or thesis, a B number, or our own design.
    :ivar edits: made together; more than one where a second line of defence would hide that the first is gone.
    :ivar hints: test modules that should notice, tried first.
    :ivar survives_because: why no test can notice; empty for all but those that were found to change nothing that
        anybody is promised.
    """

    name: str
    rule: str
    reference: str
    edits: tuple[Edit, ...]
    hints: tuple[str, ...]
    survives_because: str = ""

    @property
    def fingerprint(self) -> str:
        """A short text that differs between any two changes."""
        parts = [part for edit in self.edits for part in (edit.old, edit.new)]
        return hashlib.blake2b("\0".join(parts).encode(), digest_size=8).hexdigest()

    @property
    def new_names(self) -> set[str]:
        """The words that its edits add. Unlike the replaced text, they can be gone from the source unnoticed."""
        return {name for edit in self.edits for name in _words(edit.new) - _words(edit.old)}

    @property
    def part(self) -> str:
        """The part of the package that it changes, such as ``raft``."""
        return self.edits[0].file.split("/")[1]

    def definition(self) -> str:
        """Return the path of the file that defines it, or of the mutants' folder if its name is computed."""
        files = (path.name for path in Path(__file__).parent.glob("*.py") if f'"{self.name}"' in path.read_text())
        return f"tests/tools/mutants/{next(files, '')}"

    def mutated(self, root: Path) -> dict[str, str]:
        """Return the changed source of each file that changes.

        :param root: of a tree without mutants.
        :raises StaleMutant: an old text does not occur exactly once.
        """
        sources: dict[str, str] = {}
        for edit in self.edits:
            try:
                file = edit.find(root)
            except StaleMutant as stale:
                raise StaleMutant(f"adapt {self.name} in {self.definition()} to the new source; {stale}") from None
            source = sources.get(file) or (root / file).read_text()
            sources[file] = source.replace(edit.old, edit.new)
        return sources

    def apply(self, root: Path) -> tuple[str, ...]:
        """Change the files of a copy in place; return their paths.

        :raises StaleMutant: an old text does not occur exactly once; nothing has been changed then.
        """
        sources = self.mutated(root)
        for file, source in sources.items():
            (root / file).unlink()  # it may be a hard link to the original
            (root / file).write_text(source)
        return tuple(sources)
