"""Writes small databases in the format of etcd, for the tests of their reader."""

import hashlib
import struct

from raftkv.offline.bolt_file import fnv1a
from raftkv.offline.etcd_snapshot import REVISION, STORED

PAGE_BYTES = 512
_FAN_OUT = 4  # small, so that a few keys need branches


def _page(number, items):
    """Return a leaf for (key, value, is a bucket), or a branch for (key, page)."""
    is_branch = bool(items) and len(items[0]) == 2
    table = data = b""
    for place, (key, *rest) in enumerate(items):
        distance = 16 * (len(items) - place) + len(data)
        if is_branch:
            table += struct.pack("<IIQ", distance, len(key), rest[0])
        else:
            table += struct.pack("<IIII", rest[1], distance, len(key), len(rest[0]))
        data += key if is_branch else key + rest[0]
    further = (15 + len(table + data)) // PAGE_BYTES if number else 0
    return struct.pack("<QHHI", number, 1 if is_branch else 2, len(items), further) + table + data


def meta_page(number, *, root, pages, transaction=1):
    fields = struct.pack("<IIIIQQQQQ", 0xED0CDAED, 2, PAGE_BYTES, 0, root, 0, 2**64 - 1, pages, transaction)
    return (struct.pack("<QHHI", number, 4, 0, 0) + fields + struct.pack("<Q", fnv1a(fields))).ljust(PAGE_BYTES, b"\0")


def bolt_image(buckets):
    """Return a file of bbolt. Buckets with one key are inline, and the second meta page is the newer one."""
    image = bytearray(2 * PAGE_BYTES)

    def tree(items):
        children = []
        for first in range(0, len(items), _FAN_OUT):
            children.append((items[first][0], len(image) // PAGE_BYTES))
            image.extend(_page(children[-1][1], items[first : first + _FAN_OUT]))
            image.extend(bytes(-len(image) % PAGE_BYTES))
        return children[0][1] if len(children) == 1 else tree(children)

    def bucket(content):
        items = [(key, value, False) for key, value in sorted(content.items())]
        return struct.pack("<QQ", tree(items), 0) if len(items) > 1 else bytes(16) + _page(0, items)

    root = tree([(name, bucket(content), True) for name, content in sorted(buckets.items())])
    pages = len(image) // PAGE_BYTES
    metas = meta_page(0, root=0, pages=2, transaction=0) + meta_page(1, root=root, pages=pages)
    return metas + bytes(image[2 * PAGE_BYTES :])


def with_checksum(image):
    return image + hashlib.sha256(image).digest()


class EtcdDatabase:
    """The buckets of an etcd, changed as its calls would.

    :ivar records: the current ones by key, in the form of raftkv's store.
    """

    def __init__(self):
        self.buckets = {name: {} for name in (b"auth", b"authRoles", b"authUsers", b"key", b"lease", b"meta")}
        self.records = {}
        self.revision = 1

    def put(self, key, value=b"value", lease=0):
        self.revision += 1
        _, created, _, version, _ = self.records.get(key, (b"", self.revision, 0, 0, 0))
        self.records[key] = record = (value, created, self.revision, version + 1, lease)
        fields = dict(zip(("value", "create_revision", "mod_revision", "version", "lease"), record, strict=True))
        self.buckets[b"key"][REVISION.pack(self.revision, b"_", 0)] = STORED["KeyValue"].encode({"key": key, **fields})

    def delete(self, key):
        self.revision += 1
        del self.records[key]
        self.buckets[b"key"][REVISION.pack(self.revision, b"_", 0) + b"t"] = STORED["KeyValue"].encode({"key": key})

    def compact(self):
        kept = {REVISION.pack(record[2], b"_", 0) for record in self.records.values()}
        self.buckets[b"key"] = {name: value for name, value in self.buckets[b"key"].items() if name in kept}
        self.buckets[b"meta"][b"finishedCompactRev"] = REVISION.pack(self.revision, b"_", 0)

    def grant(self, lease, ttl_seconds):
        self.buckets[b"lease"][lease.to_bytes(8, signed=True)] = STORED["Lease"].encode(
            {"ID": lease, "TTL": ttl_seconds}
        )

    def add_role(self, name, *permissions):
        fields = [dict(zip(("permType", "key", "range_end"), each, strict=True)) for each in permissions]
        self.buckets[b"authRoles"][name] = STORED["Role"].encode({"name": name, "permissions": fields})

    def add_user(self, name, *roles):
        self.buckets[b"authUsers"][name] = STORED["User"].encode({"name": name, "password": b"$2a$", "roles": roles})

    def enable_authentication(self):
        self.add_user(b"root", b"root")
        self.buckets[b"auth"] |= {b"authEnabled": b"\1", b"authRevision": bytes(8)}

    def image(self):
        """Return the file of a member."""
        return bolt_image(self.buckets)
