"""Records as a mapping from keys to text values: what a cache shows at one revision."""

from collections.abc import Iterable, Iterator, Mapping

from raftkv.client.results import Record
from raftkv.common.key_text import decode_key, encode_key


def text_key(key: str | bytes) -> str:
    """Return a key as text."""
    if isinstance(key, str):
        return key
    if not isinstance(key, bytes):
        raise TypeError(f"key must be str or bytes, not {type(key).__name__}")
    return decode_key(key)


def _in_order(keys: Iterable[str]) -> list[str]:
    """Return keys in the order of their bytes, which differs from that of strings if some are binary."""
    ordered = sorted(keys)
    return ordered if all(map(str.isascii, ordered)) else sorted(ordered, key=encode_key)


class RecordMapping(Mapping[str, str]):
    """The text values of keys with a common prefix, which the keys of the mapping omit.

    :ivar prefix: the prefix.
    """

    prefix: str

    def get_record(self, key: str | bytes) -> Record | None:
        """Return the record of a key, with its value as bytes and its revisions; ``None`` if it does not exist."""
        raise NotImplementedError

    def __getitem__(self, key: str) -> str:
        record = self.get_record(key)
        if record is not None:
            return record.text
        if self.prefix and isinstance(key, str) and key.startswith(self.prefix):
            raise KeyError(f"{key} (the keys of a cache omit its prefix {self.prefix!r})")
        raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str | bytes) and self.get_record(key) is not None


class CacheSnapshot(RecordMapping):
    """The content of a cache at one revision. It does not change.

    :ivar revision: the revision.
    """

    def __init__(self, prefix: str, records: dict[str, Record], revision: int, edition: object = None) -> None:
        self.prefix = prefix
        self.revision = revision
        self._records = records  # by the whole key
        self._edition = edition  # of its cache, for wait_for_change

    def get_record(self, key: str | bytes) -> Record | None:
        """Return the record of a key; see :meth:`RecordMapping.get_record`."""
        return self._records.get(self.prefix + text_key(key))

    def records(self) -> list[Record]:
        """Return all records, in the order of their keys."""
        return [self._records[key] for key in _in_order(self._records)]

    def __iter__(self) -> Iterator[str]:
        omitted = len(self.prefix)
        return (key[omitted:] for key in _in_order(self._records))

    def __len__(self) -> int:
        return len(self._records)
