"""Marks that move tests to a later tier. ``tests/tiers.py`` selects tests by them.

A mark decorates a test or a class, and subclasses inherit it. A module has ``TIER = marks.long``. The mark of a test
overrides that of its class, which overrides that of its module.
"""

import sys
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Mark:
    """A decorator for a test or a class."""

    name: str
    classes: tuple[str, ...] = field(default=("",), compare=False)

    def __call__[Marked](self, marked: Marked) -> Marked:
        marked.TIER = self
        return marked

    def only_in(self, *classes: str) -> Mark:
        """Return a mark for inherited tests, which applies if the class's dotted name contains one of these strings."""
        return Mark(self.name, classes)


def mark_of(test: Any) -> Mark | None:
    """Return the mark that applies to a loaded test."""
    class_name, _, method = test.id().rpartition(".")
    for holder in (getattr(test, method, None), test, sys.modules[type(test).__module__]):
        mark = getattr(holder, "TIER", None)
        if isinstance(mark, Mark) and any(part in class_name for part in mark.classes):
            return mark
    return None


#: ``make long``: unit tests above a quarter of a CPU-second, and classes above a tenth on average.
long = Mark("long")

#: ``make planted``: like the mutants, these test the simulator. Almost any change of a node changes their duration.
planted_bug = Mark("planted_bug")

# ``make acceptance`` has a module for each of the following marks.

#: Simulations of every case of a kind, and repeated runs of a seed.
sweep = Mark("sweep")
#: Further cases with earlier releases. ``make long`` opens the oldest and the newest data, and upgrades the newest.
more_releases = Mark("more_releases")
#: Further cases with browsers, other stores, other libraries and the benchmarks.
more_programs = Mark("more_programs")
#: Further cases of a fault or an operation with real nodes.
more_variants = Mark("more_variants")
#: Further cases of the commands and the clients.
more_commands = Mark("more_commands")
