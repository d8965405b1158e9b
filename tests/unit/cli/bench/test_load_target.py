"""Deleting the keys of a load: all of them, no others, and only a few at once."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.bench.load import Load
from raftkv.cli.bench.load_target import PAGE_KEYS, delete_load_keys, load_key_ranges
from raftkv.client import DeletedRange, Page, Record


class Shelf:
    """A store of keys that records each deletion."""

    def __init__(self, keys: list[str]) -> None:
        self.keys = sorted(keys)
        self.steps: list[int] = []

    def page(self, *, start: str, end: str, limit: int, keys_only: bool) -> Page:
        """Read a page."""
        found = [key for key in self.keys if start <= key < end]
        records = [Record(key=key, value=b"", create_revision=1, mod_revision=1, version=1) for key in found[:limit]]
        more = "more" if len(found) > limit else None
        return Page(records=tuple(records), count=len(found), revision=1, next=more)

    def delete_range(self, *, start: str, end: str) -> DeletedRange:
        """Delete a range, and record how many keys it had."""
        gone = [key for key in self.keys if start <= key < end]
        self.keys = [key for key in self.keys if key not in set(gone)]
        self.steps.append(len(gone))
        return DeletedRange(deleted=len(gone), revision=1)


def names(count: int, prefix: str = "p/") -> list[str]:
    """Return the keys of a load."""
    load = Load(generator="closed", protocol="rpc", addresses=(), keys=count, prefix=prefix)
    return [load.key(number).decode() for number in range(count)]


class DeletionTests(SynchronousTestCase):
    """:func:`~raftkv.cli.bench.load_target.delete_load_keys`."""

    def test_pages(self) -> None:
        """All keys of a load are deleted, at most one page at a time, and each step is reported."""
        shelf, told = Shelf(names(2 * PAGE_KEYS + 1)), list[int]()
        self.assertEqual(delete_load_keys(shelf, "p/", told.append), 2 * PAGE_KEYS + 1)
        self.assertEqual((shelf.keys, shelf.steps), ([], [PAGE_KEYS, PAGE_KEYS, 1]))
        self.assertEqual(told, [PAGE_KEYS, 2 * PAGE_KEYS, 2 * PAGE_KEYS + 1])

    def test_a_whole_page(self) -> None:
        """A full page is deleted in one step; without keys there is none."""
        for count, steps in ((PAGE_KEYS, [PAGE_KEYS]), (0, [])):
            shelf = Shelf(names(count))
            self.assertEqual((delete_load_keys(shelf, "p/"), shelf.steps), (count, steps))

    def test_others_are_left(self) -> None:
        """Other keys before, after and between those of the load are kept."""
        theirs = ["a", "p/", "p/key", "p/key0000001x", "p/key00000020", "p/kez", "p/notes", "p0", "z"]
        shelf = Shelf(names(2500) + theirs)
        self.assertEqual(delete_load_keys(shelf, "p/"), 2500)
        self.assertEqual(shelf.keys, sorted(theirs))

    def test_runs(self) -> None:
        """A range ends after the last key of the load before another one."""
        keys = ["p/key0000000", "p/key0000001", "p/key0000001x", "p/key0000002"]
        expected = [("p/key0000000", "p/key0000001\0"), ("p/key0000002", "p/key0000002\0")]
        self.assertEqual(list(load_key_ranges(keys, "p/")), expected)
