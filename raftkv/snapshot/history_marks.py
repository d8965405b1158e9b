"""Decides whether backups and archive files with one cluster id are from one history.

A cluster that is founded again from the same ``raft.peers`` has the same cluster id, indexes and terms. The history id
differs, but one history can have several ids (``docs/decisions/founding.md``). So the *marks* of a file are the id and
the incarnations of the members. All are random, and files with a common mark are from one history.
"""

from collections.abc import Iterable

Marks = frozenset[str]  #: empty if the history is unknown


def marks_of(history_id: str, incarnations: Iterable[str]) -> Marks:
    """Return the marks of a file or a node; none without an id."""
    return frozenset((history_id, *incarnations) if history_id else ()) - {""}


def linked_marks(marks: Marks, files: Iterable[Marks]) -> Marks:
    """Return these marks together with those of all files of the same history, also through other files."""
    rest = set(files)
    while linked := {each for each in rest if each & marks}:
        marks, rest = marks.union(*linked), rest - linked
    return marks
